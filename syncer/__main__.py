"""The syncer process (`diloco syncer`): builds the components and runs the loop. Exit codes: docs/train/running.md."""

from __future__ import annotations

import gc
import signal
import threading
from contextlib import closing

from ..common.config import SyncerConfig
from ..common.errors import DilocoError, Malformed
from ..common.log import get_logger
from ..common.process.loading import loading
from ..common.process.signals import DISMISS_SIGNAL, handle_stop_signals, stop_exit_code
from ..common.redaction import redact_url
from ..common.registry.client import save_and_shut_down
from ..common.registry.registry import Registry
from .guard import Guard
from .rejections import sender_from_topic
from .status.exporters import Exporters
from .status.telemetry import Telemetry
from .transport import Transport


def main(config: SyncerConfig) -> int:
    """Serve the run until it finishes or a stop signal arrives, and return the exit code. Raises DilocoError."""
    stopping = threading.Event()
    with closing(Guard(get_logger("syncer")).wrap(Exporters(config))) as exporters:
        is_finished = _serve(config, exporters, stopping, results_are_saved=False)
        while is_finished and config.keep_serving and not stopping.is_set():
            handle_stop_signals(lambda *_: stopping.set())  # the previous handler keeps the previous syncer alive
            signal.signal(DISMISS_SIGNAL, lambda *_: stopping.set())
            # Saving the results closes a syncer, so a new one serves them, as after a restart.
            gc.collect()  # never hold two copies of the model
            is_finished = _serve(config, exporters, stopping, results_are_saved=True) or stopping.is_set()
        if is_finished:
            exporters.await_scrape(stopping)
    return 0 if is_finished else stop_exit_code()


def _serve(config: SyncerConfig, exporters: Exporters, stopping: threading.Event, *, results_are_saved: bool) -> bool:
    """Run one syncer, and return whether the run has finished. A stop signal sets `stopping`."""
    log = get_logger("syncer")
    run = config.settings.run
    telemetry = Telemetry(Registry(config.redis, run, log), log, exporters)

    def malformed(topic: bytes, error: Malformed) -> None:
        name, kind = sender_from_topic(topic)
        with telemetry.guard.optional("rejections"):
            telemetry.reject(name, error.reason, message=kind, detail=str(error)[:200])

    def stop(number: int, _frame: object) -> None:
        stopping.set()
        syncer.stop()
        if number == signal.SIGINT:  # a second Ctrl-C kills; a scheduler's repeated SIGTERM must not abort the save
            signal.signal(number, signal.SIG_DFL)

    def dismiss(_number: int, _frame: object) -> None:
        stopping.set()
        syncer.dismiss()

    transport = Transport(config.broker, run, malformed, config.key)
    try:
        # This imports torch. Meanwhile, the transport connects and queues the run's heartbeats.
        with loading():
            from .loop import Syncer  # noqa: PLC0415

        syncer = Syncer(config, transport, telemetry, results_are_saved=results_are_saved)
        handle_stop_signals(stop)
        signal.signal(DISMISS_SIGNAL, dismiss)
        if stopping.is_set():
            syncer.stop()
        syncer.run()
    finally:
        telemetry.registry.close()
        transport.close()
    if config.stop_redis and config.redis is not None and syncer.finished:
        try:
            save_and_shut_down(config.redis)
        except DilocoError as error:  # the run is already saved
            log.warning("redis_not_stopped", reason=str(error))
        else:
            log.info("redis_stopped", redis=redact_url(config.redis))
    if syncer.rerun_error is not None:
        raise syncer.rerun_error
    return syncer.finished or syncer.startup.run_has_finished
