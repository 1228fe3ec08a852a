"""Joins a run as a mesh: the ranks compare their models and arguments, and rank 0 joins on behalf of all."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch

from ...common.config import LearnerConfig, RunSettings, TaskSettings
from ...common.errors import DilocoError, PeerLost, SettingError
from ...common.log import get_logger
from ...common.net.frames import pack_layout, unpack_layout
from ...common.redaction import KeySource
from ...common.tensors.fragments import Plan, Provenance
from ...common.tensors.kernels import load_kernels
from ..model.base import hash_base
from ..model.shards import Shard, Shards, local_plan, shards_of
from ..model.tensors import TensorEntry
from ..net.connect import connect
from ..net.link import SessionLink
from ..state.identity import Identity, Script, identify, layout_to_send
from ..state.mailbox import Joined
from .links import OtherRankLink, RankZeroLink
from .lockstep import MeshLockstep, OtherRankLockstep, RankZeroLockstep
from .mailboxes import OtherRankMailbox, RankZeroMailbox
from .other_shards import LocalModelOf, OtherShards, ShardedInitialModel
from .rendezvous import rendezvous
from .shard_keeper import ShardKeeper
from .shared_errors import common_error, packed, unpacked
from .topology import DataSplit

log = get_logger("learner")


class Mesh:
    """Coordinates the ranks of a multi-process learner during join()."""

    def __init__(self, group: torch.distributed.ProcessGroup, timeout_seconds: float) -> None:
        """Connect the ranks of `group`. Raises PeerLost unless all of them call this within `timeout_seconds`."""
        self.rank = group.rank()
        self._leader = torch.distributed.get_global_rank(group, 0)
        self._group = group
        self._training, self._background = rendezvous(group, timeout_seconds)

    def refuse(self, error: DilocoError) -> DilocoError:
        """Report that this rank cannot join, and return the error that all ranks raise."""
        try:
            self._compare({"error": packed(error)})
        except DilocoError as common:
            return common
        finally:
            self._close()
        return error

    def connect(
        self,
        entries: Sequence[TensorEntry],
        address: str,
        *,
        run: str,
        name: str | None,
        key: KeySource | None,
        initial_model: LocalModelOf,
        data_hash: str,
        script: Script,
        provenance: Provenance,
        **more: Any,
    ) -> tuple[SessionLink, Joined]:
        """Join with the shards in `entries`, and return a plan of this process's shards.

        The arguments and errors are those of the single-process `connect`.
        """
        try:
            # Validate the options here, so that all ranks learn of an invalid one before rank 0 joins.
            config = LearnerConfig(broker=address, run=run, name=name or "learner", **(more | {"tape": None}))
            layout = layout_to_send(entries)
            shards = shards_of(entries, self._leader)
        except DilocoError as error:
            raise self.refuse(error) from None
        same = {"address": address, "run": run, "name": name or "", "data_hash": data_hash}
        options = {
            "run": run,
            "name": name,
            "key": key,
            "data_hash": data_hash,
            "script": script,
            "provenance": provenance,
            **more,
        }
        try:
            reports = self._compare({"same": same, "layout": pack_layout(layout), "shards": shards})
            if layout.base:  # only now, because ranks with different models would hang in the gathers
                hash_base(entries)
                layout = layout_to_send(entries)
                self._compare({"same": same, "layout": pack_layout(layout), "shards": shards})
            if self.rank == 0:
                shards_by_rank = [_shards(report["shards"]) for report in reports]
                return self._lead(entries, address, shards_by_rank, initial_model, options)
            return self._follow(identify("run", "name", entries, layout, script=script), shards, initial_model, config)
        except BaseException:
            self._close()
            raise

    def lockstep(self, link: SessionLink, joined: Joined, split: DataSplit) -> MeshLockstep:
        """Create the object that keeps this rank in step with the others, from the results of `connect`."""
        if self.rank:
            return OtherRankLockstep(cast("OtherRankMailbox", link.mailbox), self._training[0], self._group, split)
        if (ranks_per_batch := self._group.size() // split.size) > 1:
            log.info("tensor_parallel", learner=link.me.name, batches=split.size, ranks_per_batch=ranks_per_batch)
        mailbox = cast("RankZeroMailbox", link.mailbox)
        return RankZeroLockstep(mailbox, self._training, self._group, split, joined.settings.initial_sync_every)

    def _close(self) -> None:
        for stream in (*self._training, *self._background):
            stream.close()

    def _compare(self, report: dict[str, Any]) -> list[dict[str, Any]]:
        """Gather every rank's report on rank 0 and return them there. On a mismatch, all ranks raise the same error."""
        if self.rank:
            self._training[0].send(report)
            answer = self._training[0].receive()
            if answer is not None:
                raise unpacked(answer["error"])
            return []
        reports = [report, *(other.receive() for other in self._training)]
        error = common_error(reports) or _difference(reports)
        self._send_to_all(error and {"error": packed(error)})
        if error is not None:
            raise error
        return reports

    def _send_to_all(self, message: Any) -> None:
        for other in self._training:
            with suppress(PeerLost):
                other.send(message)

    # --- rank 0 ------------------------------------------------------------------------------------------------------
    def _lead(
        self,
        entries: Sequence[TensorEntry],
        address: str,
        shards: list[Shards],
        own: LocalModelOf,
        options: dict[str, Any],
    ) -> tuple[SessionLink, Joined]:
        others = OtherShards(self._background, shards)

        def initial(plan: Plan) -> ShardedInitialModel:
            others.begin(plan)
            return ShardedInitialModel(plan, own(local_plan(plan, shards[0])), others, shards[0])

        try:
            make_link = partial(RankZeroLink, self._training, others)
            link, joined = connect(entries, address, initial_model=initial, make_link=make_link, **options)
        except BaseException as error:
            message = "rank 0 of this learner was interrupted while joining"
            self._send_to_all({"error": packed(error if isinstance(error, DilocoError) else DilocoError(message))})
            raise
        self._send_to_all(
            {
                "me": [link.me.run, link.me.name, link.me.incarnation],
                "may_stop": link.may_stop,
                "term": joined.term,
                "t": joined.t,
                "settings": joined.settings.to_map(),
                "task": joined.task and joined.task.to_map(),
                "public": [[public.version, public.digest] for public in joined.public],
            }
        )
        cast("RankZeroLink", link).all_joined = True
        return link, replace(joined, plan=local_plan(joined.plan, shards[0]))

    # --- the others --------------------------------------------------------------------------------------------------
    def _follow(
        self, me: Identity, shards: Shards, own: LocalModelOf, config: LearnerConfig
    ) -> tuple[SessionLink, Joined]:
        keeper = ShardKeeper(self._background[0], me, shards, own)
        mailbox = OtherRankMailbox(keeper.part, keeper.sends)
        keeper.start(mailbox)
        load_kernels(me.layout.parameters)
        answer = self._training[0].receive()
        if "error" in answer:
            raise unpacked(answer["error"])
        run, name, incarnation = answer["me"]
        joined = Joined(
            plan=local_plan(keeper.plan, shards),
            settings=RunSettings.from_map(answer["settings"]),
            task=answer["task"] and TaskSettings.from_map(answer["task"]),
            term=answer["term"],
            t=answer["t"],
            public=mailbox.shards(answer["public"]),
            static=keeper.take_static(),
        )
        me = replace(me, run=run, name=name, incarnation=incarnation)
        config = replace(config, run=run, name=name)
        return OtherRankLink(config, me, mailbox, answer["may_stop"], keeper, self._training[0]), joined


def _difference(reports: Sequence[Mapping[str, Any]]) -> SettingError | None:
    """Return an error for the first mismatch between ranks, or if their shards do not cover the model."""
    first = reports[0]
    layout = unpack_layout(reports[0]["layout"])
    for rank, report in enumerate(reports):
        for argument, value in report["same"].items():
            if value != first["same"][argument]:
                return SettingError(
                    f"rank {rank} of this learner calls join() with {argument}={value!r} and rank 0 with "
                    f"{first['same'][argument]!r}; all processes of one learner must pass the same value"
                )
        other = unpack_layout(report["layout"])
        if difference := layout.difference(other, "rank 0", f"rank {rank}"):
            return SettingError(
                f"rank {rank} of this learner has a different model than rank 0 ({difference}); all ranks must build "
                "the same model, with its parameters in the same order"
            )
        dtypes = (a.name for a, b in zip(layout.tensors, other.tensors, strict=True) if a.dtype != b.dtype)
        if name := next(dtypes, "") or layout.base_difference(other):
            return SettingError(
                f"rank {rank} of this learner differs from rank 0 in the frozen tensor {name}; load the same base "
                "model, in the same dtype, on all ranks"
            )
    by_rank = [_shards(report["shards"]) for report in reports]
    for spec in layout.tensors:
        parts = [shards.get(spec.name) for shards in by_rank]
        held = sum(math.prod(part.shape) for part in parts if part is not None and part.is_source)
        if any(parts) and (held != spec.numel or None in parts):
            return SettingError(
                f"the processes of this learner together hold {held} elements of {spec.name}, which has {spec.numel}; "
                "shard each tensor over all of them"
            )
    return None


def _shards(rows: Mapping[str, Any]) -> Shards:
    return {name: Shard(*row) for name, row in rows.items()}
