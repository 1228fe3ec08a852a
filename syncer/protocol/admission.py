"""Admission of learners and observers to a run that has a model: answers Hellos with Welcomes. No I/O.

No learner can replace the model. One with a different layout is refused, and any other fetches the run's weights.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from functools import lru_cache
from typing import Any

from ...common.config import RunSettings
from ...common.data.plan import AHEAD_FRACTION
from ...common.errors import Malformed
from ...common.net.frames import most_learners, unpack_layout
from ...common.net.messages import Hello, LearnerHeartbeat, Who
from ...common.printable import first_names
from ...common.tensors.fragmentation import balanced_plan, default_fragments
from ...common.tensors.fragments import Layout, Plan
from ..model.global_model import GlobalModel
from ..rounds.membership import HASH_SITE, Member, Membership, Process
from ..rounds.rounds import Rounds
from .leader import JoinVerdict, Leader, Reply
from .start_gate import StartGate, site_of

_SAME_DATA = ". If that is not intended, start again with an exact copy of the data on each machine"


def layout_of(hello: Hello) -> Layout:
    """Decode the layout in a Hello. Raises Malformed if it is invalid or does not match the fingerprint."""
    layout = _layout_in(bytes(hello.payload))
    if layout.fingerprint != hello.fingerprint:
        raise Malformed("layout", "the fingerprint does not match the layout")
    if any(spec.digest is None for spec in layout.base):
        raise Malformed("layout", "a base tensor has no digest")
    return replace(layout, provenance=hello.provenance)


@lru_cache(maxsize=2)
def _layout_in(payload: bytes) -> Layout:
    """Decode a layout. The result is cached, because Hellos are repeated and a large layout is slow to decode."""
    return unpack_layout(payload)


def plan_for(layout: Layout, settings: RunSettings) -> Plan:
    """Assign the model's tensors to fragments. Raises SettingError if these settings make that impossible."""
    fragments = settings.fragments or default_fragments(layout, settings)
    if layout.averaged:
        fragments = max(fragments, 2)  # even with --fragments 1, averaged buffers need a fragment of their own
    return balanced_plan(layout, fragments)


def most_members(fragments: int, requests: int) -> int:
    """Return how many live learners a run admits: 90% of the number that its messages can list.

    The rest is reserved for learners that are replaced while a round is open.
    """
    return max(1, most_learners(fragments, requests) * 9 // 10)


class Admission:
    """Decides who may join the run, and adds the admitted learners to its rounds."""

    def __init__(self, leader: Leader, plan: Plan, rounds: Rounds) -> None:
        self._leader = leader
        self._config = leader.config
        self._actions = leader.actions
        self._plan = plan
        self._rounds = rounds
        self.gate = StartGate(leader.config, leader.actions)
        self.rerun_refusal = ""
        """If the run had finished before its hub started, the error for learners that did not take part in it."""

    def hello(self, hello: Hello, now: float, *, finished: bool) -> Reply:
        """Answer a join request. An admitted learner becomes a member, unless it must wait for others to start."""
        reply = self.reply(hello, now, finished=finished)
        if reply.verdict == "refused":
            self._actions.event("refused", learner=hello.name, reason=reply.reason)
        if reply.verdict == "welcome" and hello.role == "learner":
            if not self.gate.is_open:
                # The clock always changes, so no learner times out while the gate holds it.
                return Reply("wait", self.gate.hold(hello, now), countdown=round(1000 * now))
            is_new = self._rounds.members.get(hello.who) is None
            if is_new and hello.name in self._rounds.outage.returning:
                self._rounds.stop_awaiting(hello.name)
            # Nothing is assigned until the previous learners have reported what they read during the outage. Without
            # an assignment, a new learner would repeat rows, in steps that do not count.
            if is_new and self._rounds.outage.returning and self._rounds.division.assigns_work:
                return Reply("wait", "the syncer has restarted, and is waiting for its previous learners")
            self._join(hello, now)
        return reply

    def welcome(self, who: Who, reply: Reply, model: GlobalModel) -> None:
        """Send `reply` as a Welcome, with the model's versions and digests if the receiver may fetch it."""
        is_admitted = reply.verdict in ("welcome", "finished")
        self._leader.welcome(who, reply, self._plan, **(self._describe(model) if is_admitted else {}))

    def _describe(self, model: GlobalModel) -> dict[str, Any]:
        return {
            "versions": tuple(model.versions),
            "digests": tuple(model.version_digest(p)[:16] for p in range(model.plan.P)),
            "static_dtypes": model.plan.layout.static_dtypes,
            "static_digest": model.keyframe(model.plan.static_index).digest[:16],
            "unmerged": tuple((p, version, content[:16]) for p, version, content in model.unmerged()),
            "weights_id": "" if self._config.init else model.plan.layout.provenance.weights_id,
        }

    def notify_former_member(self, heartbeat: LearnerHeartbeat) -> None:
        """Tell a learner that it is no longer a member after a long silence; otherwise it would train in vain."""
        holder = self._rounds.members.by_name.get(heartbeat.name)
        if holder is not None and holder.is_present:
            message = f"another learner took the name {heartbeat.name} while you were silent"
            self._leader.notify(heartbeat.who, "name_taken", message)
        else:
            self._leader.notify(heartbeat.who, "membership_lost", "you were silent for too long; repeat the Hello")

    def reply(self, hello: Hello, now: float, *, finished: bool = False) -> Reply:
        """Decide whether a join request is accepted, refused or must wait. Raises Malformed for an invalid layout."""
        members = self._rounds.members
        if difference := model_difference(self._plan.layout, hello):
            return Reply("refused", difference)
        if self.rerun_refusal and hello.role == "learner" and members.get(hello.who) is None:
            return Reply("refused", self.rerun_refusal)
        if finished:
            return Reply("finished") if hello.role == "observer" else _admit(hello, members, now, "finished")
        if not hello.bulk_connected:
            return Reply("wait", "your bulk uplink is not confirmed yet")
        if hello.role == "observer":
            return Reply("welcome")
        most = most_members(self._plan.P, self._config.settings.resolved_overlap(self._plan.P))
        is_full = len(members.by_name) >= most and len(members.live()) >= most  # the first test takes constant time
        if is_full and members.get(hello.who) is None:
            reason = f"the run has {most} learners, the most that its messages can list; start another run"
            return Reply("refused", reason, occupied=True)
        return _admit(hello, members, now, "welcome")

    def _join(self, hello: Hello, now: float) -> None:
        is_new = (known := self._rounds.members.get(hello.who)) is None or known.is_restored
        shared = self._rounds.shared
        job = hello.job
        member = self._rounds.join(
            hello.name,
            hello.incarnation,
            now,
            site_of(hello),
            job.dataset_size or 0,
            epochs_per_step=shared.job.epochs_per_step(job) if shared else job.epochs_per_step,
        )
        member.process = Process(hello.host, hello.device, hello.pid, hello.hardware)
        if is_new:
            self._actions.event(
                "joined", learner=hello.name, incarnation=hello.incarnation, host=hello.host, device=hello.device
            )
            self._announce_different_data(hello, member)
            self._announce_checkpoint_ahead(hello)

    def _announce_checkpoint_ahead(self, hello: Hello) -> None:
        """Warn if the run repeats work that a new learner's checkpoint has already done."""
        clock = self._rounds.clock
        if self._config.max_time and clock.round_id:
            return  # the run's own checkpoints follow the time limit, so they can be far ahead of its steps
        # Measured against an extended length, the run would seem to be behind its own checkpoints.
        fraction = hello.provenance.start_fraction
        if fraction > (clock.t + 1) / clock.initial_steps + AHEAD_FRACTION:
            message = (
                f"{hello.name} has a checkpoint at {fraction:.0%} of the job, but got the weights of the "
                f"run, which was at {clock.t / clock.settings.steps:.0%}; to continue from that checkpoint, start a "
                "new run whose first learner resumes from it"
            )
            self._leader.warn_about_model("checkpoint_ahead", message, learner=hello.name)

    def _announce_different_data(self, hello: Hello, member: Member) -> None:
        """Warn if a new learner's data is not that of the others, unless it has declared its data private."""
        compares_sites = self._config.task is not None and member.site.startswith(HASH_SITE)
        live = self._rounds.members.live() if compares_sites else []
        peers = [each for each in live if each is not member and each.site.startswith(HASH_SITE)]
        others = [each for each in peers if each.site != member.site]
        shared = self._rounds.shared
        is_outside_epochs = shared is not None and hello.shared_data and not self._rounds.division.has_job_data(member)
        if others:
            message = describe_sites(member, others)
            if is_outside_epochs:
                message += f". The steps of {member.name} do not count toward the run's epochs"
            elif self._config.settings.epochs and shared is None:
                message += ". Sites do not share epochs, so the run takes as long as the largest would alone"
            message += _SAME_DATA
            self._leader.warn_about_model("data_differs", message, learner=hello.name)
            # The learner with the wrong copy may have been the first to join, and got no warning then.
            is_second_site = len({each.site for each in peers}) == 1
            for each in (member, *(others if is_second_site else ())):
                self._leader.notify(each.who, "data_differs", message)
        elif is_outside_epochs:
            message = (
                f"{hello.name} has different data than the learners that set the run's epochs; its work is merged, "
                "but the run may end before it has seen all of its rows. To choose the length, use --steps"
            )
            self._leader.warn_about_model("dataset_size_differs", message, learner=hello.name)
            if self._config.task is not None:
                self._leader.notify(hello.who, "data_differs", message)
        elif self._config.data_hash and hello.data_hash not in ("", self._config.data_hash):
            message = f"{hello.name} has a different text than the one that the run started with; it trains on both"
            self._leader.warn_about_model("data_differs", message, learner=hello.name)


def describe_sites(member: Member, others: Collection[Member]) -> str:
    """Return the warning that a learner's data differs from that of the `others`, with its share of the weight."""
    sizes = {each.site: each.dataset_size for each in (*others, member)}
    return (
        f"the data of {member.name} differs from that of {first_names([each.name for each in others])}, so they are "
        "separate sites. Sites are weighted by the size of their data, not by their steps: that of "
        f"{member.name} gets {member.dataset_size / sum(sizes.values()):.0%} of the weight"
    )


def model_difference(layout: Layout, hello: Hello) -> str:
    """Return why the model in `hello` cannot join a run with `layout`; '' if it can."""
    if hello.fingerprint != layout.fingerprint:
        return _layout_difference(layout, layout_of(hello))
    labels = layout.provenance.labels
    own_labels = hello.provenance.labels
    if labels and own_labels and labels != own_labels:
        return (
            f"your classifier's labels ({own_labels}) differ from the run's ({labels}), so merging would mix up the "
            f"classes; use the same id2label at all sites, or {_keep_local(layout.trainable[-1].name)}"
        )
    ours, theirs = layout.provenance.adapter, hello.provenance.adapter
    for option in ("lora_alpha", "use_rslora", "alpha_pattern"):  # they scale the adapter, but change no shape
        if ours and theirs and (ours.get(option) or None) != (theirs.get(option) or None):
            return f"your adapter differs from the run's; use {option}={ours.get(option)}, not {theirs.get(option)}"
    if layout.base and (name := layout.base_difference(layout_of(hello))):
        return (
            f"your base model differs from the run's, first in the frozen tensor {name}. If your script adds tokens or "
            "layers, set a seed before it does, as with transformers.set_seed(0). Otherwise, load "
            f"{layout.provenance.describe_base()}, or start a new run in which all learners pass "
            "TensorOptions(send_frozen=True) and so receive the first learner's frozen weights (unless quantized)"
        )
    return ""


def _layout_difference(layout: Layout, other: Layout) -> str:
    ours, theirs = layout.provenance.local, other.provenance.local
    if ours != theirs:
        return (
            f"the run keeps {ours or 'nothing'} local, but this learner keeps {theirs or 'nothing'} local; pass the "
            "same patterns to all learners"
        )
    message = f"your model differs from the run's: {layout.difference(other)}; build the same model"
    shapes = {spec.name: spec.shape for spec in other.tensors}
    reshaped = [spec.name for spec in layout.tensors if shapes.get(spec.name, spec.shape) != spec.shape]
    is_one_layer = len({name.rpartition(".")[0] for name in reshaped}) == 1  # most likely a head
    return f"{message}, or {_keep_local(reshaped[0])}" if is_one_layer else message


def _keep_local(tensor: str) -> str:
    """Return a hint for an error message: how to exclude the layer of `tensor` from merging."""
    layer = tensor.rpartition(".")[0].partition(".original_module")[0].partition(".modules_to_save")[0]  # peft's copies
    pattern = f"{layer}.*" if layer else tensor
    return (
        f"to give each site its own layer, start a new run with --private-data --local '{pattern}' (in a script, "
        f"DataOptions(private=True) and TensorOptions(local=['{pattern}']))"
    )


def _admit(hello: Hello, members: Membership, now: float, welcome: JoinVerdict) -> Reply:
    """Return the verdict `welcome`, unless another live learner holds the name."""
    verdict = members.admit(hello.name, hello.incarnation, now)
    if verdict == "refused":
        return Reply(
            "refused", f"the name {hello.name} is in use by a live learner; choose a different --name", occupied=True
        )
    return Reply("wait", "the name's previous holder has not timed out yet") if verdict == "wait" else Reply(welcome)
