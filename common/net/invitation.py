"""An invitation: one secret string with everything that a machine needs to join a run.

The format is `dd1_` followed by the Base32 of a msgpack list and its CRC-32. The checksum detects a string that was
copied incompletely. Base32 has no punctuation, so shells, chat programs and double clicks leave the string intact.
"""

from __future__ import annotations

import base64
import os
import re
import zlib
from dataclasses import dataclass, field

import msgpack
import zmq
from typing_extensions import Self
from zmq.utils import z85

from ..config import NAME_PATTERN
from ..errors import SettingError
from ..redaction import KeyText, is_invitation

PREFIX = "dd1_"
_CHECKSUM_BYTES = 4
_KEY_BYTES = 32
_MAX_CHARACTERS = 4096
_COPY_AGAIN = "run `diloco invite` on the hub, and copy the whole string"


@dataclass(frozen=True, kw_only=True)
class Invitation:
    """The addresses of a hub, and a learner key for one of its runs.

    Attributes:
        brokers: Comma-separated addresses, tcp://HOST:PORT. They are alternative routes to one broker.
        run: The run's name.
        name: The key's name, with which the names of its learners begin.
        secret: The secret half of the key, in Z85.
        broker_key: The broker's public key, in Z85. It authenticates the hub at any address.
    """

    brokers: str
    run: str
    name: str
    secret: str = field(repr=False)
    broker_key: str

    @property
    def public(self) -> str:
        """The public half of the key, in Z85."""
        return zmq.curve_public(self.secret.encode()).decode()

    @property
    def key(self) -> KeyText:
        """The invitation in the form that any `key` setting accepts."""
        return KeyText(self.text().encode())

    def text(self) -> str:
        """Encode the invitation as the secret string that users copy."""
        keys = [z85.decode(key.encode()) for key in (self.secret, self.broker_key)]
        body = msgpack.packb([*keys, self.brokers.replace("tcp://", ""), self.run, self.name])
        return PREFIX + base64.b32encode(body + _checksum(body)).decode().rstrip("=").lower()

    @classmethod
    def parse(cls, text: str | bytes) -> Self:
        """Parse an invitation, ignoring the quotes and line breaks that copying may have added.

        Raises:
            SettingError: The text is not a complete invitation in this version's format. The error never quotes it.
        """
        text = re.sub(r"[\s'\"]", "", os.fsdecode(text))
        if not is_invitation(text):
            raise SettingError(f"this is not an invitation, which begins with {PREFIX}; {_COPY_AGAIN}")
        if not text.startswith(PREFIX):
            raise SettingError(
                "this invitation is from a different version of decoupled-diloco; install the hub's version here"
            )
        match _unpack(text[len(PREFIX) : _MAX_CHARACTERS]):
            case [bytes(secret), bytes(broker_key), str(places), str(run), str(name)]:
                has_keys = len(secret) == len(broker_key) == _KEY_BYTES
                if has_keys and NAME_PATTERN.fullmatch(run) and NAME_PATTERN.fullmatch(name):
                    brokers = ",".join(f"tcp://{place}" for place in places.split(","))
                    return cls(brokers=brokers, run=run, name=name, secret=_z85(secret), broker_key=_z85(broker_key))
        raise SettingError(f"the invitation is incomplete or damaged ({len(text)} characters); {_COPY_AGAIN}")


def _unpack(encoded: str) -> object:
    """Return the decoded content, or None if the encoding or the checksum is wrong."""
    try:
        octets = base64.b32decode(encoded + "=" * (-len(encoded) % 8), casefold=True)
        body, checksum = octets[:-_CHECKSUM_BYTES], octets[-_CHECKSUM_BYTES:]
        return msgpack.unpackb(body) if checksum == _checksum(body) else None
    except (ValueError, msgpack.UnpackException):
        return None


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES, "big")


def _z85(key: bytes) -> str:
    return str(z85.encode(key), "ascii")
