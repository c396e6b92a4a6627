"""Delete the Redis keys that tests have made. Most of them never expire."""

from __future__ import annotations

import itertools
from collections.abc import Collection
from contextlib import closing, suppress

from redis.exceptions import RedisError

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.batches import batched
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.gate import Gate, gate_of

_KEYS_PER_COMMAND = 500


def delete_keys(servers: Servers, prefixes: Collection[str]) -> None:
    """Delete every key that has one of these values of ``key_prefix``, in a single scan of each server."""
    starts = tuple(f"{prefix}:" for prefix in prefixes)
    shared = itertools.takewhile(lambda chars: len(set(chars)) == 1, zip(*prefixes, strict=False))
    pattern = "".join(f"\\{chars[0]}" for chars in shared) + "*"
    for client in servers.all():
        ours = [key for key in client.scan_iter(pattern, _KEYS_PER_COMMAND) if key.startswith(starts)]
        for keys in batched(ours, _KEYS_PER_COMMAND):
            with client.pipeline(transaction=False) as pipeline:
                for key in keys:
                    pipeline.delete(key)
                pipeline.execute()


class LeftoverKeys:
    """Remembers relays whose ``key_prefix`` was made up for a test, so that their keys can be deleted afterward."""

    def __init__(self) -> None:
        self._prefixes: dict[tuple[str, float], list[tuple[str, Gate | None]]] = {}

    def add(self, relay: Relay, *, is_shared: bool = False) -> None:
        """With ``is_shared``, another process may write the keys."""
        settings = relay.settings
        gate = None if is_shared else gate_of(process_of(relay).gated_settings.redis_url)
        self._prefixes.setdefault((settings.redis_url, settings.redis_timeout), []).append((settings.key_prefix, gate))

    def delete(self) -> None:
        """Call this once the relays have stopped. It contacts no server that they haven't contacted."""
        while self._prefixes:
            (url, timeout), relays = self._prefixes.popitem()
            if used := {prefix for prefix, gate in relays if gate is None or gate.was_used}:
                # Tests don't need Redis, so it may be unavailable.
                with suppress(RedisError), closing(Servers(url, timeout=timeout)) as servers:
                    delete_keys(servers, used)
