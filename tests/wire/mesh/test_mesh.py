"""A learner that is a mesh of two processes (gloo, CPU): the scenarios of mesh_training.py."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import mesh_training
import pytest
import torch
from facts import assert_mentions
from mesh_models import Model
from old_torch import needs_fsdp_on_cpus
from ranks import SIZE, results, run_ranks

pytestmark = needs_fsdp_on_cpus  # all scenarios share one pair of processes

Found = Callable[[str], list[Any]]
ODD = ("odd-ddp", "odd-fsdp")
"""The most expensive scenarios, which only slow tests use."""


def run_scenarios(folder: Path, names: Iterable[str]) -> Found:
    """Run scenarios in one pair of processes. The result looks up what a scenario returned in each process."""
    run_ranks(mesh_training, folder, *names)
    return lambda name: results(folder, name)


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> Found:
    return run_scenarios(tmp_path_factory.mktemp("mesh"), (n for n in mesh_training.SCENARIOS if n not in ODD))


@pytest.fixture(scope="module")
def found_odd(tmp_path_factory: pytest.TempPathFactory) -> Found:
    return run_scenarios(tmp_path_factory.mktemp("odd"), ODD)


@pytest.fixture(scope="module")
def alone() -> dict[str, Any]:
    """The same training in one process."""
    return mesh_training.train("alone")


@pytest.mark.parametrize("how", ["ddp", "fsdp", "hsdp"])
def test_a_mesh_trains_as_one_process_does(found: Found, alone: dict[str, Any], how: str) -> None:
    for rank, part in enumerate(found(how)):
        for fact in ("steps", "tokens", "versions"):
            assert part[fact] == alone[fact], (rank, fact)
        for name, values in alone["model"].items():
            torch.testing.assert_close(part["model"][name], values, rtol=0, atol=1e-6)


def test_a_sharded_mesh_reports_the_weight_decay_that_one_process_does(found: Found) -> None:
    alone = mesh_training.train("alone", 4, **mesh_training.SEPARATES_DECAY)
    sharded = found("decay")[0]
    assert all(map(any, alone["decay_shares"]))
    assert sharded["decay_shares"] == alone["decay_shares"]
    for name, values in alone["model"].items():
        torch.testing.assert_close(sharded["model"][name], values, rtol=0, atol=1e-6)


@pytest.mark.parametrize("how", ["ddp", "fsdp", "hsdp"])
def test_captures_and_adoptions_of_a_mesh_are_those_of_the_whole_model_bit_for_bit(found: Found, how: str) -> None:
    captures, adoptions = found(how)[0]["exact"]
    assert captures == adoptions == [True] * (mesh_training.STEPS // 2)


def test_every_rank_keeps_its_latest_step_as_one_process_does(found: Found) -> None:
    expected = mesh_training.train("alone", 6, adopt="rebase")
    assert not any(expected["exact"][1]), "no adoption has overwritten the fragment"
    for part in (*found("ddp-rebase"), *found("fsdp-rebase")):
        torch.testing.assert_close(part["model"], expected["model"], rtol=0, atol=1e-6)


def test_a_model_that_was_sharded_before_it_had_values_is_trained_as_well(found: Found) -> None:
    first, second = found("meta")
    assert first["exact"] == ([True] * 3, [True] * 3)
    assert all(torch.equal(values, second["model"][name]) for name, values in first["model"].items())


def test_a_mesh_reports_the_metrics_of_its_first_rank(found: Found) -> None:
    assert found("logged-metrics")[0] == [("rank", 0)]


def test_the_first_rank_counts_the_rows_of_each_batch_once(found: Found) -> None:
    assert found("counted-rows")[0] == [[1] * 10, [1] * 5]


def test_tensor_parallel_ranks_count_their_shared_batch_once(found: Found) -> None:
    """tests/extras/test_mesh_layouts.py has the layouts that need more ranks."""
    first, second = found("tp")
    assert first["exact"] == ([True] * 2, [True] * 2)
    assert first["tokens"] == second["tokens"] == 5 * next(mesh_training.batches()).numel()


@pytest.mark.parametrize("short", [0, 1])
def test_ranks_with_uneven_data_train_under_the_join_context_of_ddp(found: Found, short: int) -> None:
    first, second = found(f"rank-{short}-exhausted")
    expected = [(3, 40, (0, 0), False), (6, 80, (0, 0), False), (9, 120, (1, 0), False), (10, 140, (1, 0), True)]
    for part in (first, second):
        assert [part[f"epoch {epoch}"] for epoch in range(4)] == expected
    assert first["exact"], "the delta includes the steps that one rank took alone"
    assert all(torch.equal(values, second["model"][name]) for name, values in first["model"].items())
    assert_mentions(first["warnings"][0], f"rank {short}", "2 steps", "model.join()")


def test_distributed_checkpoint_restores_and_reshards_a_session(found: Found) -> None:
    for saved, *restored in found("restored-state"):
        assert saved["moments"][0]["exp_avg"].any()
        torch.testing.assert_close(restored, [saved, saved], rtol=0, atol=0)


def test_all_processes_read_the_same_progress_at_the_same_step(found: Found) -> None:
    first, second = (part["progress"] for part in found("fsdp"))
    assert first == second
    assert len(set(first)) > mesh_training.STEPS // 4, "it advances"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["ddp", "fsdp"])
def test_unusual_tensors_survive_in_a_mesh(found_odd: Found, how: str) -> None:
    """Tied, frozen, bf16, scalar and empty ones, a prime length, compiled names, and rows that no token uses."""
    first, second = found_odd(f"odd-{how}")
    assert {spec.partition(".")[0] for spec in first["names"]} == {
        "bias",
        "block",
        "embedding",
        "frozen",
        "low",
        "none",
        "one",
        "prime",
        "seen",
        "seen_mask",
    }
    assert not any("_orig_mod" in name for name in first["names"])
    for name, values in first["after"].items():
        assert torch.equal(values, second["after"][name]), name
        assert values.dtype == first["before"][name].dtype, name
        assert values.shape == first["before"][name].shape, name
        assert torch.isfinite(values).all(), name
        is_trained = values.numel() > 0 and not name.startswith(("frozen", "seen"))
        assert torch.equal(values, first["before"][name]) is not is_trained, name
    assert torch.equal(first["after"]["head.weight"], first["after"]["embedding.weight"])
    assert not first["after"]["bias.weight"][33:].any(), "rows without a gradient stay zero"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["ddp", "fsdp"])
def test_global_weights_are_shown_in_all_processes_and_taken_back(found_odd: Found, how: str) -> None:
    first, second = found_odd(f"odd-{how}")
    assert first["same"]
    assert second["same"]
    assert all(torch.equal(values, second["shown"][name]) for name, values in first["shown"].items())


@pytest.mark.parametrize(
    ("scenario", "message"),
    [
        ("another-address", "rank 1 of this learner calls join() with address='tcp://127.0.0.1:9' and rank 0 with"),
        ("another-run", "rank 1 of this learner calls join() with run='r1' and rank 0 with 'r0'; all processes of"),
        ("another-order", "rank 1 of this learner has a different model than rank 0 (rank 1 lacks embedding.weight"),
        ("another-optimizer", "rank 1 of this learner: embedding.weight is trainable, but no optimizer group"),
        ("partial-sums", "block.0.bias has unsupported placements (P(sum)); use only Shard and Replicate"),
        ("without-values", "embedding.weight has no values yet; initialize the model before it joins"),
        ("fsdp1", "the model is sharded by FullyShardedDataParallel (FSDP1), which is not supported; shard it with"),
        ("unreachable", "rank 1 of this learner cannot connect to rank 0 at 255.255.255.255:"),
        ("another-option", "rank 1 of this learner: --orphan-timeout must be above 0, not -1"),
        ("finishes-alone", "rank 1 of this learner has called finish() or stop_run() and others have not"),
        ("bad-tokens", "rank 1 of this learner: tokens must be a non-negative integer"),
        ("another-thread", "rank 1 of this learner: session of me: step() in thread"),
    ],
)
def test_a_mistake_of_one_process_is_the_same_message_in_all(found: Found, scenario: str, message: str) -> None:
    for error in found(scenario):
        assert re.fullmatch(rf"\w+: {re.escape(message)}[^\n]*", error)


def test_processes_of_several_hosts_reach_one_another(found: Found) -> None:
    assert found("several-hosts") == ["no error"] * SIZE


@pytest.mark.parametrize("missing", [0, 1])
def test_a_process_that_never_joins_is_named(found: Found, missing: int) -> None:
    waiting = found(f"rank-{missing}-missing")[1 - missing]
    assert_mentions(waiting, "PeerLost", 2, f"rank {missing}", "join()")


def test_a_process_that_stops_earlier_than_the_others_is_named(found: Found) -> None:
    assert_mentions(found("left")[0], "SettingError", "rank 1", "training loop")


def test_sigterm_in_one_process_makes_all_upload_their_last_deltas(found: Found) -> None:
    assert found("preempted") == [(True, [True, True]), (True, [])]


def test_ctrl_c_in_one_process_ends_the_others(found: Found) -> None:
    waiting, interrupted = found("interrupted")
    assert interrupted == "no error"
    assert_mentions(waiting, "PeerLost", "rank 1", "exited", "--max-restarts")


def test_a_loss_that_is_not_finite_in_one_process_resets_all(found: Found) -> None:
    assert found("nonfinite") == ["DilocoError: resetting: True"] * SIZE


def test_a_base_is_compared_as_a_whole_however_it_is_sharded(found: Found) -> None:
    for *accepted, changed, uneven in found("frozen-base"):
        assert accepted == ["no error"] * 3
        assert_mentions(changed, "Refused", "frozen.weight", "send_frozen=True")
        assert_mentions(uneven, "SettingError", "rank 1", "rank 0", "frozen.weight")


def test_a_mesh_keeps_the_fragments_on_which_a_new_syncer_agrees(found: Found) -> None:
    assert found("another-epoch") == [[True] * 3, []]


def test_a_mesh_that_joins_a_finished_run_gets_the_final_model(found: Found) -> None:
    before = Model().state_dict()
    for ends, model in found("finished-run"):
        assert ends
        assert torch.equal(model["embedding.weight"], before["embedding.weight"] * 2)
        assert torch.equal(model["frozen.weight"], before["frozen.weight"])


def test_a_mesh_without_a_syncer_saves_its_model_together(found: Found) -> None:
    for error, same in found("orphaned"):
        assert re.fullmatch(r"Orphaned: [^\n]* --init .*/r-me-orphan.safetensors.*", error)
        assert same
    for error in found("orphaned-without-disk"):
        assert re.fullmatch(r"Orphaned: [^\n]*/dev/null/r-me-orphan.safetensors also failed: [^\n]*", error)
