"""Observer of a live run: receives the global model without training."""

from __future__ import annotations

import time
from collections.abc import Sequence

from torch import nn
from typing_extensions import Self

from ..common.config import RunSettings, TaskSettings
from ..common.errors import DilocoError
from ..common.net.messages import SyncerHeartbeat
from ..common.redaction import KeySource
from ..common.tensors.fragments import Plan, Provenance
from .arguments import address_and_key, deployment_settings, tensor_options
from .checks.owner import Owner
from .model.base import with_base
from .model.layout import inventory
from .model.local_model import LocalModel, outside_inference_mode
from .model.local_tensors import local_patterns
from .net.connect import connect
from .options import TensorOptions
from .state.timing import Progress

CLOSE_SECONDS = 3.0


class Observer:
    """Follows the global model of a live run without training it.

    The constructor blocks until the global model has arrived. A network thread then keeps it up to date.

    Args:
        address: The broker's address, tcp://HOST:PORT, a list of addresses, or an invitation.
        model: A module with the same layout and base model as the run's. The constructor writes its small frozen
            parameters and its constant buffers; afterwards only `load` modifies it.
        run: The run's name, as in `join`.
        name: The observer's name, as in `join`.
        key: The path or text of a key file with the observer or learner role, if the broker requires one.
        tensors: The options that the run's learners pass to `join`. The `local` tensors of `model` are left unchanged,
            and `masters` is ignored.

    Raises:
        SettingError: An argument or the model is invalid.
        Refused: The syncer or the broker rejected this observer.
        PeerLost: The broker or the syncer did not respond within the join timeout (DILOCO_JOIN_TIMEOUT_SECONDS).
        LimitReached: The process has reached its limit on sockets or threads.

    Examples:
        ```python
        with Observer("tcp://HOST:5550", model) as observer:
            versions = observer.load()  # the model now holds the latest global weights
        ```
    """

    @outside_inference_mode
    def __init__(
        self,
        address: str | Sequence[str],
        model: nn.Module,
        *,
        run: str = "",
        name: str | None = None,
        key: KeySource | str | None = None,
        tensors: TensorOptions | None = None,
    ) -> None:
        tensors = tensor_options(tensors)
        patterns = local_patterns(tensors.local)
        address, key = address_and_key(address, key)
        self._link, joined = connect(
            with_base(model, inventory(model, merge=tensors.merge, local=patterns), send_frozen=tensors.send_frozen),
            address,
            run=run,
            name=name,
            key=key,
            provenance=Provenance(local=", ".join(patterns)),
            join_timeout_seconds=deployment_settings()["join_timeout_seconds"],
        )
        self._mailbox = self._link.mailbox
        self.plan: Plan = joined.plan
        self.settings: RunSettings = joined.settings
        self.task: TaskSettings | None = joined.task
        self.loaded_step: int = self.settings.start_step
        """The global step of the weights that `load` loaded last. `progress` runs ahead of it between merges."""
        self._local_model = LocalModel(model, joined.plan)
        self._local_model.load_static(joined.static)
        self._owner = Owner(f"observer {self._link.me.name}")

    @property
    def heartbeat(self) -> SyncerHeartbeat:
        """The syncer's latest heartbeat."""
        self.check()
        if self._mailbox.heartbeat is None:
            raise DilocoError("no heartbeat has been received from the syncer yet")
        return self._mailbox.heartbeat

    @property
    def progress(self) -> Progress:
        """The run's progress: `.step` of `.steps` global steps, and `.fraction` from 0 to 1."""
        self._owner.check("progress")
        return self._mailbox.progress(time.monotonic())

    @property
    def finished(self) -> bool:
        """Whether the run has finished, in which case `load` loads the final model."""
        return self._mailbox.final is not None

    @property
    def versions(self) -> tuple[int, ...]:
        """The latest received version of each fragment."""
        return tuple(public.version for public in self._mailbox.public)

    def load(self) -> tuple[int, ...]:
        """Load the latest global weights into the model.

        Returns:
            The version of each fragment.

        Raises:
            DilocoError: The network thread failed, or the caller is a forked process.
        """
        self.check()
        public = self._mailbox.public
        self._local_model.load_public([fragment.vector for fragment in public])
        self.loaded_step = max(self.settings.start_step, *(fragment.step for fragment in public))
        return tuple(fragment.version for fragment in public)

    def check(self) -> None:
        """Check that the observer is still usable.

        Raises:
            DilocoError: The network thread failed, or the caller is a forked process.
        """
        self._owner.check("a call of the observer")
        failure = self._mailbox.failure
        if failure is not None:
            raise failure

    def close(self) -> None:
        """Disconnect from the run within 3 s. Closing twice has no effect."""
        if self._owner.here:
            self._link.leave("left", CLOSE_SECONDS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
