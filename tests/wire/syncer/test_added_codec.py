"""The codec that docs/method/extending.md adds from outside the package serves a run in both directions."""

from __future__ import annotations

import runpy
import zlib
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
import torch
from decoupled_diloco.cli.options_from_settings import options_of
from decoupled_diloco.common.config import CODEC_NAMES, RunSettings
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.net.messages import Delta, Keyframe, Update
from decoupled_diloco.common.tensors.codec import CODECS, Codec
from decoupled_diloco.common.tensors.fragments import ALIGN
from decoupled_diloco.learner.protocol.fragment_receiver import GAP_SECONDS
from decoupled_diloco.learner.protocol.public_model import PublicModel, Request
from fragment_source import CHUNK, Source, asked, plan_of
from safetensors.torch import load_file
from syncer_run import syncer_run

PAGE = Path(__file__).parents[3] / "docs" / "method" / "extending.md"


@pytest.fixture
def codec(tmp_path: Path) -> Iterator[Codec]:
    section = PAGE.read_text(encoding="utf-8").partition("\n## Add a codec\n")[2].partition("\n## ")[0]
    lines = section.splitlines()
    program = tmp_path / "codec_of_the_page.py"
    program.write_text("\n".join(line[4:] for line in lines if not line or line.startswith("    ")))
    before = set(CODECS)
    runpy.run_path(str(program))
    (name,) = set(CODECS) - before
    yield CODECS[name]
    del CODECS[name]
    CODEC_NAMES.remove(name)


def test_settings_and_the_command_line_accept_it(codec: Codec) -> None:
    settings = RunSettings(codec_up=codec.name, codec_down=codec.name)
    assert RunSettings.from_map(settings.to_map()) == settings
    command = options_of(RunSettings)(click.Command("run", callback=lambda **options: options["codec_up"]))
    assert command.main(["--codec-up", codec.name], standalone_mode=False) == codec.name


def test_a_syncer_merges_its_deltas_and_a_learner_s_copy_follows_its_updates(tmp_path: Path, codec: Codec) -> None:
    with syncer_run(tmp_path, steps=6, codec_up=codec.name, codec_down=codec.name) as run:
        a = run.learner("a")
        a.wait_finished()
        delta = a.wait_sent(Delta)
        assert delta.codec == codec.name
        assert delta.size < codec.most_bytes(run.store.model.plan.fragments[delta.fragment].length)
        assert {update.codec for update in a.all_heard(Update)} == {codec.name}
        assert not a.all_heard(Keyframe, lambda keyframe: keyframe.version > 0), "its copy needed no repair"
        assert set(run.rejected) <= {"attempt", "late"}  # on a busy machine, a round can end with its delta in flight
    final = load_file(tmp_path / "model.safetensors")
    for name, weights in a.model.state_dict().items():
        assert torch.equal(weights, final[name])
        assert weights.max() < 0


def test_a_lost_update_of_fewer_chunks_than_it_could_have_is_fetched(codec: Codec) -> None:
    plan = plan_of(4 * CHUNK)
    source, held = Source(plan, codec=codec.name), PublicModel(plan, codec.name, term=1)
    for chunk in source.keyframe():
        held.take_keyframe(chunk, 0.0)
    (update,) = source.update()
    held.note_versions((update.version,), 1.0)
    assert asked(held, 1.0 + GAP_SECONDS) == [Request("update", 0, update.version, (0,))]
    assert held.take_update(update, 3.0) is not None
    assert asked(held, 99.0) == []


@pytest.mark.parametrize("fault", ["empty", "cut", "followed", "no zlib", "endless", "short"])
def test_what_it_cannot_have_written_is_malformed(codec: Codec, fault: str) -> None:
    zeros = torch.zeros(ALIGN)
    payload = codec.encode_delta(zeros, torch.ones(ALIGN)).numpy().tobytes()
    wrong = {
        "empty": b"",
        "cut": payload[:-1],
        "followed": payload + b"\0",
        "no zlib": b"\0" * 100,
        "endless": zlib.compress(bytes(10**7)),
        "short": zlib.compress(b""),
    }[fault]
    for receive in (codec.decode_delta, codec.apply_step):
        with pytest.raises(Malformed):
            receive(zeros, wrong)
