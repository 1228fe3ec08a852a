"""A learner fetches the run's data from a real syncer, or is told that its own differs."""

from __future__ import annotations

import random
import resource
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco import DataOptions, Job, join
from decoupled_diloco.common.config import CHUNK_BYTES, LearnerConfig, TaskSettings
from decoupled_diloco.common.errors import SettingError, Unavailable
from decoupled_diloco.learner.net.discovery import discover
from decoupled_diloco.recipes.data_archive import write_archive
from decoupled_diloco.recipes.shared_data import data_of_run
from facts import assert_mentions, raises_with
from logged import logged
from syncer_run import SyncerRun, settings
from torch import nn
from transport import free_port, running_broker
from waiting import wait_for

CONTENT = random.Random(0).randbytes(3 * CHUNK_BYTES)


@contextmanager
def serving(place: Path, archive: Path | None) -> Iterator[LearnerConfig]:
    """A run that no learner has joined yet."""
    run = SyncerRun(place, free_port(), settings(fragments=1, overlap=1))
    with running_broker(run.port):
        run.start(task=TaskSettings(), needs_data=True, data_archive=archive)
        try:
            yield LearnerConfig(broker=run.address, name="a", run=run.settings.run, directory=place / "far")
            assert not run.has_exited
        finally:
            run.close()
    assert not run.failure


def fetch(config: LearnerConfig) -> Path:
    folder = data_of_run(config, discover(config.broker, config.run))
    assert folder is not None
    return folder


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    (tmp_path / "book.txt").write_bytes(CONTENT)
    write_archive(tmp_path / "book.txt", tmp_path / "archive")
    return tmp_path / "archive"


def test_data_is_fetched_before_the_start_and_again_only_if_the_copy_changed(tmp_path: Path, archive: Path) -> None:
    with serving(tmp_path, archive) as config:
        first = fetch(replace(config, broker=f"tcp://127.0.0.1:{free_port()},{config.broker}"))
        assert (first / "book.txt").read_bytes() == CONTENT
        assert fetch(config) == first
        (first / "book.txt").write_bytes(CONTENT[::-1])
        assert (fetch(config) / "book.txt").read_bytes() == CONTENT


def test_a_failed_download_leaves_nothing_behind(tmp_path: Path, archive: Path) -> None:
    with serving(tmp_path, archive) as config:
        with raises_with(SettingError, "--data", "--share-data"):
            data_of_run(config, replace(discover(config.broker, config.run), data_offer=None))
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        with ExitStack() as stack, raises_with(Unavailable, "3.1 MB", "--dir"):
            stack.callback(resource.setrlimit, resource.RLIMIT_FSIZE, limits)
            resource.setrlimit(resource.RLIMIT_FSIZE, (2 * CHUNK_BYTES, limits[1]))
            fetch(config)
        with archive.open("r+b") as file:  # the syncer has announced its hash already
            file.seek(1000)
            file.write(b"changed")
        with raises_with(SettingError, "hash"):
            fetch(config)
    assert list((tmp_path / "far").iterdir()) == []


def test_a_hostile_name_writes_no_file(tmp_path: Path, archive: Path) -> None:
    archive.write_bytes(b'[["good", 1], ["../evil", 1]]\nab')
    with serving(tmp_path, archive) as config, raises_with(SettingError, "'../evil'"):
        fetch(config)
    assert list((tmp_path / "far").iterdir()) == []


def test_a_dataset_card_is_discarded(tmp_path: Path, archive: Path) -> None:
    archive.write_bytes(b'[["README.md", 3]]\n---')
    with serving(tmp_path, archive) as config, raises_with(SettingError, "dataset card"):
        fetch(config)
    assert list((tmp_path / "far").iterdir()) == []


def test_different_data_is_announced_to_the_syncer_and_to_both_sites(tmp_path: Path) -> None:
    with logged(tmp_path) as events, serving(tmp_path, None) as config, ExitStack() as stack:
        for name, size in (("home", 300), ("cloud", 100)):
            model = nn.Linear(4, 4)
            session = join(
                model,
                None,
                address=config.broker,
                run=config.run,
                name=name,
                data=DataOptions(hash=name),
                job=Job(dataset_size=size),
            )
            stack.callback(session.abort)
        wait_for(lambda: len(events("data_differs")) == 3, "the warnings")
        told = {(each["part"], each["learner"]) for each in events("data_differs")}
        assert told == {("syncer", "cloud"), ("learner", "cloud"), ("learner", "home")}
        assert_mentions(events("data_differs")[-1]["message"], "separate sites", "25%", "--share-data")
