"""The broker process: runs until a stop signal or, with an idle timeout, until its clients have left."""

from __future__ import annotations

import select
import time
from contextlib import AbstractContextManager, closing, nullcontext

from ..common.config import BrokerConfig
from ..common.log import get_logger
from ..common.net.sockets import Waker
from ..common.process.limits import raise_file_limit
from ..common.process.signals import handle_stop_signals, stop_exit_code
from .broker import Broker

log = get_logger("broker")

POLL_SECONDS = 1.0
STATS_SECONDS = 10.0


def main(config: BrokerConfig) -> int:
    """Forward messages until a stop signal arrives, and return the exit code.

    Raises:
        SettingError: The port is in use.
        LimitReached: The system limit on open files or threads is too low.
    """
    raise_file_limit()
    stop = Waker()  # a signal handler may write to a socket, but must not take the lock inside an Event
    handle_stop_signals(lambda *_: stop.wake())
    broker = Broker(config, on_failure=stop.wake)
    with _serve_metrics(broker):
        return _forward(broker, stop)


def _serve_metrics(broker: Broker) -> AbstractContextManager[object]:
    if not broker.config.metrics_address:
        return nullcontext()
    from ..common.net.metrics_server import MetricsServer  # noqa: PLC0415
    from .prometheus import broker_metrics  # noqa: PLC0415

    return closing(MetricsServer(broker.config.metrics_address, lambda: broker_metrics(broker)))


def _forward(broker: Broker, stop: Waker) -> int:
    config = broker.config
    broker.start()
    log.info(
        "broker_ready", host=config.host, port=config.port, queue_mib=config.queue_mib, keyed=config.keys is not None
    )
    idle = IdleTimeout(config.exit_when_idle_seconds)
    stats_at = time.monotonic() + STATS_SECONDS
    while not select.select([stop], [], [], POLL_SECONDS)[0]:
        now = time.monotonic()
        if now >= stats_at:
            stats_at = now + STATS_SECONDS
            log.debug("broker_stats", **broker.counters())
        if idle.over(now, in_use=broker.in_use()):
            log.info("broker_idle", seconds=config.exit_when_idle_seconds)
            code = 0
            break
    else:
        code = stop_exit_code()
    broker.stop()
    log.info("broker_stopped", **broker.counters())
    return 1 if broker.failure is not None else code


class IdleTimeout:
    """Tracks the time since the last client left. It never expires before the broker has been in use."""

    def __init__(self, seconds: float) -> None:
        """Expire after `seconds` without a client, or never if it is 0."""
        self._seconds = seconds
        self._used_at: float | None = None

    def over(self, now: float, *, in_use: bool) -> bool:
        if in_use:
            self._used_at = now
        return self._seconds > 0 and self._used_at is not None and now - self._used_at >= self._seconds
