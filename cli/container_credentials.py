"""Create the keys and the Redis password for the containers in compose.yaml (`diloco keys init`).

Each folder is a separate volume, so that a container sees only what it needs:

    DIR/broker/               the broker's key pair and the grants of its clients
    DIR/ROLE/key              one client key per role; its holder may be called ROLE or ROLE-*
    DIR/redis/                password, redis.conf with it, `cli` (redis-cli with the password) and `serve`
    DIR/redis-client/         password, for the syncer and the dashboard
    DIR/failures/             why containers have given up (launcher/container.py); emptied here
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from ..common.errors import SettingError
from ..common.files import write_text
from ..common.net.auth_keys import ROLES, Key, KeyRing, Role, new_key, revoke
from ..launcher.container import PAUSED_FILE, forget_failures

Loaded = TypeVar("Loaded")
REDIS_CONF = """\
# Written by `diloco keys init` at each start.
bind * -::*
port 6379
requirepass {password}
dir /data
appendonly yes
appendfsync everysec
save 60 1
"""
REDIS_CLI = """\
#!/bin/sh
# redis-cli with the server's password, which is neither in its arguments nor in the container's environment.
REDISCLI_AUTH="$(cat /keys/redis/password)" exec redis-cli "$@"
"""
REDIS_SERVE = f"""\
#!/bin/sh
# The first process of the Redis container, whose image has no Python. launcher/container.py explains the exit codes.
stop() {{
  kill "$!" 2>/dev/null
  wait
  [ -e {PAUSED_FILE} ] && exit 0
  exit 143
}}
trap stop TERM INT
cd /data || exit
failed_starts=0
while true; do
  redis-server /keys/redis/redis.conf &
  failed_starts=$((failed_starts + 1))
  while [ "$failed_starts" != 0 ] && kill -0 "$!" 2>/dev/null; do
    sleep 0.2
    /keys/redis/cli -e ping >/dev/null 2>&1 && failed_starts=0
  done
  wait "$!" && exit 0 # the syncer has shut it down at the end of the run
  case $failed_starts in
    0)
      echo "Redis died; restarting in 1 s"
      sleep 1
      ;;
    1) # Keep the readable part, with which the syncer can still detect outdated storage.
      backup=$(mktemp -d /data/damaged-XXXXXX) || exit
      echo "Redis did not start; copying its files to $backup, and repairing them"
      cp -R appendonlydir "$backup/original" && echo y | redis-check-aof --fix appendonlydir/*.manifest
      ;;
    2)
      echo "Redis did not start; moving its files to $backup. The syncer will fill it again"
      mv appendonlydir dump.rdb "$backup" 2>/dev/null
      ;;
    *)
      echo "gave up on Redis, which does not start even without data; training does not need it"
      exit 1
      ;;
  esac
done
"""


def init(directory: Path, run: str) -> list[str]:
    """Create the missing keys and Redis password for `run` under `directory`. Return the names of the new files.

    Raises:
        SettingError: The credentials cannot be read or written.
    """
    file = directory / "redis" / "password"
    try:
        _remove_grants_of_lost_pair(directory / "broker")
        created = [f"{role}/key" for role in ROLES if _ensure_client_key(directory, role, run)]
        if not file.exists() or not file.read_bytes().strip():
            _write(file, secrets.token_urlsafe(32), 0o600)
            created.append("redis/password")
        password = file.read_text(encoding="ascii").strip()
        _write(directory / "redis-client" / "password", password, 0o600)
        _write(directory / "redis" / "redis.conf", REDIS_CONF.format(password=password), 0o600)
        _write(directory / "redis" / "cli", REDIS_CLI, 0o700)
        _write(directory / "redis" / "serve", REDIS_SERVE, 0o700)
        forget_failures(directory / "failures")
    except (OSError, UnicodeError) as error:
        raise SettingError(f"cannot store keys and passwords under {directory}: {error}") from None
    return created


def _remove_grants_of_lost_pair(ring: Path) -> None:
    """Revoke all client keys if the broker's key pair is missing or invalid, since each embeds its public key."""
    pair = ring / "broker.key"
    if pair.exists() and _valid(KeyRing, ring) is None:
        pair.unlink()
    if not pair.exists():
        for path in ring.glob("grants/*.json"):
            path.unlink()


def _valid(load: Callable[[Path], Loaded], path: Path) -> Loaded | None:
    """Return `load(path)`, or None if the key is invalid. Raises SettingError if the file is unreadable."""
    try:
        return load(path)
    except SettingError as error:
        if error.__cause__ is not None:
            raise
        return None


def _ensure_client_key(directory: Path, role: Role, run: str) -> bool:
    """Create the key for `role` if it is missing, incomplete or for a different run. Returns True if created."""
    ring = directory / "broker"
    path = directory / role / "key"
    may_stop = role == "learner"  # only the project's own learners have this key
    if (ring / "broker.key").exists():
        known = KeyRing(ring)
        key = _valid(Key.load, path) if path.exists() else None
        if key is not None and (key.run, key.role, key.may_stop) == (run, role, may_stop):
            is_accepted = key.broker == known.public and key.grant == known.grant_of(key.public)
            if is_accepted:
                return False
        if any((grant.run, grant.role, grant.name) == (run, role, role) for grant in known.grants):
            revoke(ring, role=role, run=run, name=role)  # the key file was lost or replaced by a different run's key
    key = new_key(ring, role=role, run=run, name=role, may_stop=may_stop)
    path.unlink(missing_ok=True)
    key.save(path)
    return True


def _write(path: Path, text: str, mode: int) -> None:
    """Replace the file atomically; its content is never readable by other users."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_text(path, text, mode)
