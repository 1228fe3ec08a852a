"""Downloads and caches the data that a run shares with --share-data, for a learner that has no --data."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

from blake3 import blake3

from ..common.config import LearnerConfig, TaskSettings
from ..common.errors import Malformed, SettingError, Unavailable
from ..common.files import create_folder
from ..common.log import get_logger
from ..common.net.messages import DataOffer, SyncerHeartbeat
from ..common.run.folder import display_path
from ..common.tensors.memory_pool import release_unused
from ..common.units import size
from ..learner.net.data_download import download_data
from .data_archive import can_share, check_content, pack, unpack

log = get_logger("learner")


def data_of_run(config: LearnerConfig, heartbeat: SyncerHeartbeat) -> Path | None:
    """Return the folder with the run's shared data, or None if its task has default data.

    Raises:
        SettingError: The run needs data but shares none, or what it shares is invalid.
        Unavailable: The data cannot be stored.
        PeerLost: The download made no progress within the join timeout.
    """
    run = heartbeat.run
    offer = heartbeat.data_offer
    task = TaskSettings.from_map(heartbeat.task) if heartbeat.task else None
    if offer is None or not can_share(task):
        if heartbeat.needs_data:
            raise SettingError(
                f"run {run} does not share its data; pass your own copy as --data, or if its hub is a `diloco up`, "
                f"restart that with `--resume {run} --share-data`"
            )
        return None
    target = (config.directory or Path()).absolute() / f"shared-data-{offer.digest[:12]}"
    for cached in sorted(target.parent.glob(f"{target.name}*")):
        with suppress(OSError, SettingError, Malformed):  # a damaged copy is kept, since the user may have edited it
            if _digest(cached) == offer.digest:
                check_content(cached, task)  # it may have been downloaded for a different task
                log.info("data_cached", message=f"the run's data is already in {display_path(cached)}")
                return cached
    amount = size(offer.size)
    log.info("fetching_data", message=f"downloading the run's data ({amount})")
    try:
        return create_folder(target, partial(_download_into, config, run, offer, task))
    except Malformed as error:
        raise SettingError(
            f"the data that run {run} shares was discarded, because {error.detail}; if you trust the hub, restart it, "
            "or pass your own copy as --data"
        ) from error
    except OSError as error:
        raise Unavailable(
            f"cannot store the run's data ({amount}) in {target.parent}: {error.strerror}; free some space, or choose "
            "a different --dir"
        ) from error
    finally:
        release_unused()


def _download_into(config: LearnerConfig, run: str, offer: DataOffer, task: TaskSettings, folder: Path) -> None:
    folder.chmod(0o700)  # the data may be private, and the machine shared
    if shutil.disk_usage(folder).free < offer.size:  # before a download that may take minutes
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    (folder / ".gitignore").write_text("*\n")  # the working directory is often a repository
    for name, content in unpack(download_data(config, run, offer)).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with (folder / name).open("xb") as file:  # two names may be the same file if the file system ignores case
            file.write(content)
    check_content(folder, task)


def _digest(folder: Path) -> str:
    digest = blake3()
    for piece in pack(folder):
        digest.update(piece)
    return digest.hexdigest()
