"""What a change of a stream's number of shards reads and writes in Redis. Synchronous."""

from __future__ import annotations

import contextlib
import itertools
import re
import secrets
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from redis.exceptions import RedisError

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.errors import BrokerError, BrokerUnavailableError
from zzol_relay.core.shard_state import behind
from zzol_relay.streams import scripts
from zzol_relay.streams.cluster import Servers
from zzol_relay.streams.epochs import epoch_command
from zzol_relay.streams.keys import ShardKeys
from zzol_relay.streams.projection_store import Header
from zzol_relay.streams.redis_client import exchange
from zzol_relay.streams.redis_errors import describe, error_code, is_outage

__all__ = ["Cargo", "Saved", "ShardMover", "ShardView"]

_PROJECTION = ":projection:"
_AT_ONCE = 200
_PART = 1 << 18
"""Characters of the cargo in one command."""


class ShardView(NamedTuple):
    """A shard at one moment. ``groups`` says for each consumer group whether it has acknowledged every entry."""

    epoch: str
    last_id: str
    length: int
    groups: dict[str, bool]


class Saved(NamedTuple):
    """The snapshot of a projection in one shard. ``running``: a process has its lease."""

    header: Header
    running: bool


class Cargo(msgspec.Struct):
    """What moves to the new shards. ``states`` are by projection (``name:version``), and then by the channel's key.

    ``basis`` is above that of every snapshot, so that processes load the moved states and do not save their own.
    """

    change: str
    groups: list[str]
    states: dict[str, dict[str, str]]
    running: list[str]
    basis: int


class ShardMover:
    """Raises ``BrokerUnavailableError`` while Redis is away, and ``BrokerError`` if it refuses a command."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers

    def look(self, keys: Sequence[str]) -> dict[str, ShardView]:
        """If Redis was emptied or restarted, this begins a new epoch."""
        views = {}
        for key in keys:
            state, (epoch, last_id, _) = self._ask(key, ("EVAL", scripts.STREAM_STATE, 1, key), epoch_command(key, ""))
            length, groups = (state[0], self._ask(key, ("XINFO", "GROUPS", key))[0]) if state else (0, ())
            done = {
                group["name"]: not group["pending"]
                and (not length or entry_order(group["last-delivered-id"]) >= entry_order(last_id))
                for group in map(_by_name, groups)
            }
            views[key] = ShardView(epoch, last_id, length, done)
        return views

    def fence(self, key: str) -> str:
        """Begin a new epoch, and return it. Redis refuses recorded events that were prepared in an earlier one."""
        self._ask(key, epoch_command(key, ""))
        epoch = secrets.token_hex(8)
        self._ask(key, ("EVAL", scripts.RESHARD, 2, key, ShardKeys(key).shard, epoch, ""))
        return epoch

    def entries_of(self, key: str, events: Sequence[tuple[str, int]]) -> list[str | None]:
        """The entry that Redis remembers for each event, given as its id and the number of its replay."""
        return self._ask(key, *(("GET", ShardKeys(key).seen(*event)) for event in events))

    def projections(self, keys: Collection[str]) -> set[str]:
        """The projections that have a hash in one of these shards of a stream. This scans all keys of Redis."""
        pattern = re.sub(r"[\\*?\[\]]", r"\\\g<0>", min(keys).rpartition(":")[0]) + f":*}}{_PROJECTION}*"
        with self._errors():
            found = [name for client in self._servers.all() for name in client.scan_iter(pattern, 5000, "hash")]
        parts = (name.partition("}" + _PROJECTION) for name in found)
        return {projection for shard, _, projection in parts if shard + "}" in keys}

    def saved(self, key: str, projection: str) -> Saved:
        (header, ends), now = self._ask(key, ("HMGET", key + _PROJECTION + projection, "snapshot", "ends"), ("TIME",))
        running = ends is not None and int(ends) > int(now[0]) * 1000
        return Saved(msgspec.json.decode(header, type=Header) if header else Header(), running)

    def states(self, key: str, projection: str) -> dict[str, str]:
        """The saved states, by the key of their channel."""
        fields = _by_name(self._ask(key, ("HGETALL", key + _PROJECTION + projection))[0])
        return {name.removeprefix("state:"): state for name, state in fields.items() if name.startswith("state:")}

    def keep(self, key: str, cargo: Cargo) -> None:
        """Store the cargo beside this shard, for the next call if this process dies."""
        text = msgspec.json.encode(cargo).decode()
        parts = [("HSET", f"{key}:cargo", at, text[at : at + _PART]) for at in range(0, len(text), _PART)]
        self._ask(key, ("DEL", f"{key}:cargo"), *parts)

    def kept(self, key: str, change: str) -> Cargo | None:
        """The cargo of this change, if Redis has all of it."""
        parts = _by_name(self._ask(key, ("HGETALL", f"{key}:cargo"))[0])
        try:
            cargo = msgspec.json.decode("".join(parts[at] for at in sorted(parts, key=int)), type=Cargo)
        except msgspec.DecodeError:
            return None
        return cargo if cargo.change == change else None

    def forget(self, key: str) -> None:
        self._ask(key, ("DEL", f"{key}:cargo"))

    def fill(self, key: str, cargo: Cargo, states: Mapping[str, Mapping[str, str] | None]) -> str:
        """Empty a shard, and give it the cargo's groups and these states (None: no snapshot). Returns its new epoch."""
        view = self.look([key])[key]
        # A shard that was out of use may still have groups that have been removed since.
        self._ask(
            key,
            *(("XGROUP", "DESTROY", key, name) for name in view.groups if name not in cargo.groups),
            *(("XGROUP", "CREATE", key, name, "0", "MKSTREAM") for name in cargo.groups if name not in view.groups),
        )
        epoch, hashes = secrets.token_hex(8), []
        now = int(self._ask(key, ("TIME",))[0][0]) * 1000
        header = Header(epoch=epoch, basis=(cargo.basis, 0), position=view.last_id, saved=now)
        for projection, by_key in states.items():
            draft = f"{key}:draft:{projection}"
            commands: list[tuple[Any, ...]] = [("DEL", draft)]
            if by_key is not None:
                fields = itertools.chain.from_iterable((f"state:{name}", state) for name, state in by_key.items())
                commands.append(("HSET", draft, "snapshot", msgspec.json.encode(header)))
                while some := list(itertools.islice(fields, 2 * _AT_ONCE)):
                    commands.append(("HSET", draft, *some))
            self._ask(key, *commands)
            hashes += (key + _PROJECTION + projection, draft)
        keys = (key, ShardKeys(key).shard, *hashes)
        # Drafts that were written before a loss are incomplete.
        if self.look([key])[key].epoch != view.epoch:
            raise BrokerUnavailableError("Redis was emptied or restarted")
        self._ask(key, ("EVAL", scripts.RESHARD, len(keys), *keys, epoch, behind(view.last_id)))
        return epoch

    def _ask(self, key: str, *commands: tuple[Any, ...]) -> list[Any]:
        with self._errors():
            replies = exchange(self._servers.of(key), commands)
            for reply in replies:
                if isinstance(reply, Exception) and error_code(reply) != "BUSYGROUP":
                    raise reply
        return replies

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (RedisError, OSError) as error:
            self._servers.refresh()
            code = error_code(error)
            if not code or is_outage(error) or code in ("MOVED", "ASK", "TRYAGAIN") or "no such key" in str(error):
                raise BrokerUnavailableError(f"Redis is unavailable: {describe(error)}") from error
            raise BrokerError(f"Redis refuses a command: {describe(error)}") from error


def _by_name(reply: Sequence[Any]) -> dict[str, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))
