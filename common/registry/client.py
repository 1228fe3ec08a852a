"""Redis client: a connection to Redis or Valkey from a URL, with timeouts and actionable errors.

    redis://USER:PASSWORD@HOST:PORT/DATABASE      PASSWORD percent-encoded: / is %2F, @ is %40, # is %23, % is %25
    rediss://HOST:PORT/0?ssl_ca_certs=/path/ca.pem          TLS; without ssl_ca_certs the system's authorities are used
    redis://USER@HOST:PORT/0?password_file=/run/secrets/redis     the password from a file, not encoded
    unix:///path/redis.sock?db=3

No error and no log line shows a password: they quote `redact_url` of a valid URL, and no part of an invalid one.
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import redis
from redis.backoff import NoBackoff
from redis.connection import parse_url
from redis.retry import Retry

from ..errors import DilocoError, PeerLost, SettingError
from ..redaction import redact_url
from ..units import size
from .keys import PREFIX, RedisKeys

TIMEOUT_SECONDS = 1.0
"""Timeout for connecting, and for each reply."""
SAVE_SECONDS = 30.0
"""Timeout for shutting Redis down, which saves all its data first."""
FAILURES = (redis.RedisError, OSError, ValueError)
"""All errors that a call may raise because of Redis (ValueError: for a host name of 300 characters)."""
CLUSTER = (
    redis.exceptions.AskError,
    redis.exceptions.ClusterCrossSlotError,
    redis.exceptions.ClusterDownError,
    redis.exceptions.MovedError,
    redis.exceptions.TryAgainError,
)
"""The errors that show that the server is a Redis Cluster, which is not supported."""
_FILES = ("ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile")
_QUERY_OPTIONS = ("db", "password_file", "ssl_cert_reqs", "ssl_check_hostname", *_FILES)
EVICTS_ANY_KEY = "allkeys-"
"""Prefix of eviction policies that may evict a run's keys; these have no expiry, so `volatile-` policies spare them."""


def connect(url: str, answer_seconds: float = TIMEOUT_SECONDS) -> Any:
    """Create a `redis.Redis` client that decodes text. It connects on first use, without retries.

    `answer_seconds` is the timeout for each reply. Raises SettingError if the URL is malformed or names a file that
    cannot be read.
    """
    options = _parse(url)
    if "password_file" in options:
        path = options.pop("password_file")
        try:
            options["password"] = Path(path).read_text(encoding="utf-8").rstrip("\r\n")
        except (OSError, UnicodeError) as error:
            raise SettingError(f"the password file {path} of {redact_url(url)} cannot be read: {error}") from error
    for name in _FILES:
        if name in options and not Path(options[name]).exists():
            raise SettingError(f"{name} of {redact_url(url)} names {options[name]}, which does not exist")
    pool = redis.ConnectionPool(
        **options,
        protocol=2,
        socket_timeout=answer_seconds,
        socket_connect_timeout=TIMEOUT_SECONDS,
        retry=Retry(NoBackoff(), 0),
        decode_responses=True,
        encoding_errors="replace",
    )
    return redis.Redis.from_pool(pool)


@contextmanager
def connected(url: str, answer_seconds: float = TIMEOUT_SECONDS) -> Iterator[Any]:
    """Yield a client from `connect`, close it afterwards, and translate its errors.

    Raises:
        SettingError: The URL, password, database or certificate is wrong.
        PeerLost: Redis does not respond.
        DilocoError: A command failed for a different reason.
    """
    client = connect(url, answer_seconds)
    try:
        yield client
    except FAILURES as error:
        raise explain(url, error) from None
    finally:
        client.close()


def save_and_shut_down(url: str) -> None:
    """Tell Redis to save and shut down. If it cannot save, it keeps running. See `connected` for the errors."""
    with connected(url, SAVE_SECONDS) as client:
        client.ping()  # without a server, SHUTDOWN would take the closed connection for success
        client.shutdown(save=True)


def explain(url: str, error: Exception) -> DilocoError:
    """Translate a Redis error at `url` into a DilocoError that does not contain the password."""
    # redis-py has no exception types for several of Redis's errors, so their messages are all there is to go by.
    place = redact_url(url)
    message = str(error)
    if isinstance(error, redis.AuthenticationError) or re.search(r"\bAUTH\b|NOAUTH|WRONGPASS", message):
        return SettingError(
            f"authentication failed at {place}: {message} Check user and password; "
            "the password must be percent-encoded in the URL, but not in the file of ?password_file=PATH"
        )
    if is_forbidden(error):
        return SettingError(f"the user of {place} lacks a permission: {message}")
    if is_wrong_type(error):
        key = found[0] if (found := re.search(rf"\b{PREFIX}[^\s)]+", message)) else "a key of the run"
        return DilocoError(f"in Redis at {place} {wrong_type_advice(key)}")
    if isinstance(error, CLUSTER):
        return SettingError(
            f"Redis at {place} is a cluster, and all keys of a run must be on one server; set --redis to a server "
            "that is not a cluster (cluster-enabled no), or omit --redis"
        )
    if isinstance(error, redis.exceptions.ReadOnlyError):
        return SettingError(f"Redis at {place} is a replica, which accepts no writes; use the address of its primary")
    if "DB index" in message:
        return SettingError(f"this server does not have the database number of {place}: {message}")
    if "CERTIFICATE_VERIFY_FAILED" in message:
        return SettingError(
            f"the TLS certificate of {place} is not trusted: {message}; pass its certificate authority with "
            "?ssl_ca_certs=/path/ca.pem"
        )
    if any(isinstance(cause, ssl.SSLError) for cause in _causes(error)):
        return SettingError(
            f"no TLS connection to {place}: {message}; for a server without TLS use redis://, not rediss://"
        )
    if isinstance(error, redis.ResponseError):
        return DilocoError(f"Redis at {place} returned an error: {message[:300]}")
    if any(isinstance(cause, socket.gaierror) for cause in _causes(error)):
        return PeerLost(f"no Redis answers at {place}: host name {urlsplit(url).hostname} cannot be resolved")
    tls = " with TLS" if url.startswith("rediss:") else ""
    return PeerLost(f"no Redis answers at {place}: {message.rstrip('.')}; is it running{tls}?")


def is_wrong_type(reply: object) -> bool:
    """Return whether a reply is a WRONGTYPE error. In a pipeline, the error message starts with the command."""
    return isinstance(reply, redis.ResponseError) and "WRONGTYPE" in str(reply)


def wrong_type_advice(key: str) -> str:
    """Return the message for a Redis key of the run that another program has overwritten with a different type."""
    return f"{key} has a type that no run writes; delete it (redis-cli DEL {key}), and the run writes it again"


def is_forbidden(error: Exception) -> bool:
    """Return whether `error` means that the Redis user lacks a permission. EXEC reports that only in its text."""
    return isinstance(error, redis.exceptions.NoPermissionError) or "NOPERM" in str(error)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its chain of causes."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _parse(url: str) -> dict[str, Any]:
    """Return redis-py's connection arguments for `url`. Raises SettingError, even for mistakes that it ignores."""
    invalid = SettingError(
        "the --redis URL is invalid; use redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], rediss:// for TLS, "
        "or unix://PATH. Characters such as / @ # ? % in a password must be percent-encoded, and the supported "
        f"options are {', '.join(_QUERY_OPTIONS)}"
    )
    try:
        options: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]
    except ValueError:
        raise invalid from None  # the cause quotes the part that it could not parse, which may be the password
    parts = urlsplit(url)
    # In redis://ann:123/abc@hub, redis-py would take "ann" for the host and "123" for the port, and its errors would
    # show this start of the password. It also ignores a database that is not a number, and defaults to localhost.
    is_password_split = "@" in url and "@" not in parts.netloc
    has_database = re.fullmatch(r"/?\d{0,9}", parts.path) is not None and options.get("db", 0) >= 0
    is_tcp_address = "host" in options and parts.port != 0 and has_database and not is_password_split
    is_socket_path = parts.scheme == "unix" and not (parts.netloc and is_password_split)
    is_address = is_socket_path or is_tcp_address
    has_unknown_option = not set(parse_qs(parts.query, keep_blank_values=True)) <= set(_QUERY_OPTIONS)
    if not is_address or parts.fragment or has_unknown_option:
        raise invalid
    return options


def check_redis(url: str, run: str) -> None:
    """Check that Redis can serve `run`. Nothing is written: commands are queued in a transaction that is discarded.

    Raises SettingError if Redis rejects the login, is a cluster or a replica, or its user lacks a needed permission;
    PeerLost if no Redis answers; DilocoError if it currently accepts no writes.
    """
    with connected(url) as client:
        client.ping()
        with client.client() as single:
            _check_rights(single.connection, url, RedisKeys(run))


def _check_rights(connection: Any, url: str, keys: RedisKeys) -> None:
    forbidden: dict[str, str] = {}

    def send(*command: object) -> bool:
        connection.send_command(*command)
        try:
            connection.read_response()
        except redis.ResponseError as error:
            if not is_forbidden(error):
                raise
            forbidden[str(command[0])] = str(error)
            return False
        return True

    several = (keys.run, keys.learners, keys.fragments, keys.events, keys.term)
    send("EXISTS", *several)  # a cluster replies that they are not on one node
    send("WATCH", keys.term)
    send("UNWATCH")
    if send("MULTI") and send("EXEC"):
        send("MULTI")
        for command in _commands(keys):
            send(*command)
    if forbidden:
        raise SettingError(
            f"the user of {redact_url(url)} lacks permissions that a run needs: {', '.join(forbidden)} "
            f"({next(iter(forbidden.values()))}); grant it those that `diloco docs redis` lists"
        )


def _commands(keys: RedisKeys) -> list[tuple[object, ...]]:
    """Return a sample of each Redis command that the syncer uses, for checking permissions."""
    learner = keys.learner("a")
    fragment = keys.fragment(0)
    hashes = (keys.run, keys.warnings, keys.metrics, keys.status, learner, keys.learner_metrics("a"), fragment)
    return [
        ("GET", keys.term),
        ("SETNX", keys.term, 0),
        ("SET", keys.term, 0),
        *(("HSET", key, "state", "") for key in hashes),
        ("HGETALL", fragment),
        *(("ZADD", key, 0, "a") for key in (keys.learners, keys.fragments, keys.history)),
        ("ZCOUNT", keys.history, 0, 0),
        ("ZREMRANGEBYRANK", keys.history, 0, 0),
        ("ZRANGE", keys.learners, 0, -1),
        ("ZREM", keys.learners, "a"),
        ("EXISTS", learner),
        ("DEL", learner),
        ("XADD", keys.events, "MAXLEN", "~", 1, "*", "kind", ""),
        ("XREVRANGE", keys.events, "+", "-", "COUNT", 1),
    ]


def redis_advice(url: str) -> list[str]:
    """Return a warning if Redis may evict the run's keys, or [] if it will not or its settings cannot be read."""
    try:
        with connect(url) as client:
            limit, policy = _eviction(client)
    except (*FAILURES, SettingError, KeyError):
        return []
    if not limit or not policy.startswith(EVICTS_ANY_KEY):
        return []
    message = (
        f"Redis at {redact_url(url)} evicts keys, including those of the run, once it holds {size(limit)} "
        f"(maxmemory-policy {policy}), and then `diloco status` is incomplete; set the policy to noeviction, or use "
        "a different Redis"
    )
    return [message]


def _eviction(client: Any) -> tuple[int, str]:
    """Return the server's memory limit in bytes (0 = none) and its eviction policy."""
    try:
        settings = client.info("memory")
        return int(settings["maxmemory"]), str(settings["maxmemory_policy"])
    except (redis.ResponseError, KeyError):
        settings = client.config_get("maxmemory*")
        return int(settings["maxmemory"]), str(settings["maxmemory-policy"])
