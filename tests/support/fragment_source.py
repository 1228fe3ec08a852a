"""A source of fragments, and a learner's public model that follows it."""

from __future__ import annotations

import torch
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import Keyframe, Update
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import digest, version_digest
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, Plan, TensorSpec
from decoupled_diloco.learner.protocol.public_model import PublicModel, Request
from torch import Tensor

CHUNK = 2**20 // 4
"""Elements of a chunk of a keyframe."""


def plan_of(*sizes: int) -> Plan:
    layout = Layout(tuple(TensorSpec(name=f"t{i}", shape=(n,), dtype="float32") for i, n in enumerate(sizes)))
    return balanced_plan(layout, len(sizes))


class Source:
    """The syncer's side of one fragment: its versions, and the messages that carry them."""

    def __init__(self, plan: Plan, fragment: int = 0, *, codec: str = "f32", version: int = 5) -> None:
        self.codec, self.fragment, self.version = codec, fragment, version
        self.public = torch.randn(plan.fragments[fragment].length)
        self.digest = digest(self.public)

    def keyframe(self, version: int | None = None, *, term: int = 1) -> list[Keyframe]:
        content = self.public.numpy().data.cast("B")
        return [
            Keyframe(
                name="a",
                run="r",
                term=term,
                t=0,
                fragment=self.fragment,
                digest=digest(content),
                version_digest=self.digest,
                version=self.version if version is None else version,
                **part,
            )
            for part in split(content)
        ]

    def update(self) -> list[Update]:
        payload, self.public = CODECS[self.codec].encode_step(self.public, self.public + torch.randn(len(self.public)))
        self.version += 1
        self.digest = version_digest(self.version, self.digest, payload, self.public)
        return [
            Update(
                run="r",
                term=1,
                round_id=0,
                t=0,
                fragment=self.fragment,
                version=self.version,
                base_version=self.version - 1,
                codec=self.codec,
                digest=self.digest,
                contributors=(("a", 1, 2, 3),),
                **part,
            )
            for part in split(payload.numpy().data)
        ]


def follower_of(plan: Plan, codec: str = "f32") -> PublicModel:
    return PublicModel(plan, codec, term=1)


def held(follower: PublicModel, fragment: int = 0) -> tuple[int, Tensor]:
    public = follower.fragments()[fragment]
    return public.version, public.vector


def asked(follower: PublicModel, now: float) -> list[Request]:
    return list(follower.requests(now))
