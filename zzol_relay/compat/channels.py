"""The channel of what the pre-release called an aggregate, and back.

Never change this: stored events would lose their channel.

======== ============== ============ ======================
stream   aggregate_type aggregate_id channel
======== ============== ============ ======================
``room`` None           None         ``room``
``room`` ``room``       ``A``        ``room:A``
``room`` ``player``     ``A``        ``room:player/A``
``room`` ``room``       ``player/A`` ``room:room/player/A``
======== ============== ============ ======================

A type and an id together can be longer than a key may be. Then pairs of ASCII characters at the end become one
character each, of a part of Unicode that is not assigned and that the pre-release refused in an id. If that is not
enough (a long id with little ASCII), the key ends with a hash, and the id cannot be read back in full.
"""

from __future__ import annotations

import hashlib
import re

from zzol_relay.base.events.event import MAX_KEY

_TYPED = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,63})/(.+)", re.DOTALL)
_ASCII_PAIR = re.compile(r"[ -~]{2}")
_FIRST_PAIR = 0x40000
_PACKED_PAIR = re.compile(r"[\U00040000-\U00043fff]")
_BEFORE_HASH = "\U00044000"


def channel_of(stream: str, aggregate_type: str | None, aggregate_id: str | None) -> str:
    """The channel of an aggregate. No two aggregates have the same. The arguments obey the pre-release's rules."""
    if aggregate_id is None:
        return stream
    if aggregate_type == stream and not _TYPED.fullmatch(aggregate_id):
        return f"{stream}:{aggregate_id}"
    return f"{stream}:" + _fitted(f"{aggregate_type}/{aggregate_id}")


def aggregate_of(channel: str) -> tuple[str, str] | tuple[None, None]:
    """``aggregate_type`` and ``aggregate_id`` of any channel. A room of the pre-release is the id, of any type."""
    stream, _, key = channel.partition(":")
    if not key:
        return None, None
    if typed := _TYPED.fullmatch(key if key.isascii() else _PACKED_PAIR.sub(_unpacked, key)):
        return typed[1], typed[2]
    return stream, key


def _fitted(key: str) -> str:
    if len(key) <= MAX_KEY:
        return key
    # Backwards, so that the beginning stays readable.
    packed = _ASCII_PAIR.sub(_packed, key[::-1], count=len(key) - MAX_KEY)[::-1]
    if len(packed) <= MAX_KEY:
        return packed
    ending = _BEFORE_HASH + hashlib.sha256(key.encode()).hexdigest()[:32]
    return key[: MAX_KEY - len(ending)] + ending


def _packed(backwards: re.Match[str]) -> str:
    second, first = backwards[0].encode()
    return chr(_FIRST_PAIR + first * 128 + second)


def _unpacked(pair: re.Match[str]) -> str:
    return bytes(divmod(ord(pair[0]) - _FIRST_PAIR, 128)).decode()
