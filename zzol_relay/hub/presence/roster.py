"""A channel's member list, kept in encoded form so that a change re-encodes only the affected member."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from msgspec import Raw

from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.hub.wire.protocol import Codec, Reply, as_json


class Roster:
    def __init__(self) -> None:
        self.clients: dict[str, ClientInfo] = {}
        self._remote: set[str] = set()
        self._users: Counter[str] = Counter()
        self._entries: dict[Codec, dict[str, bytes]] = {}
        self._results: dict[Codec, Raw] = {}

    def put(self, client: str, info: ClientInfo | None) -> None:
        """Add or update a client, or remove it if ``info`` is None."""
        self._results.clear()
        old = self.clients.pop(client, None)
        if old is not None:
            self._users[old.user] -= 1
            if not self._users[old.user]:
                del self._users[old.user]
            for entries in self._entries.values():
                del entries[client]
        if info is not None:
            self.clients[client] = info
            self._users[info.user] += 1
            for codec, entries in self._entries.items():
                entries[client] = codec.presence_entry(info_as_reply(info))

    def replace_remote(self, present: Iterable[ClientInfo]) -> None:
        """Replace the clients connected to other hubs with ``present``, keeping the local ones."""
        remote = {each.client: each for each in present}
        for client in self._remote - remote.keys():
            self.put(client, None)
        for client, info in remote.items():
            if self.clients.get(client) != info:
                self.put(client, info)
        self._remote = set(remote)

    def stats(self) -> Reply:
        """Return the result of the ``presence_stats`` command."""
        return {"num_clients": len(self.clients), "num_users": len(self._users)}

    def result(self, codec: Codec) -> Raw:
        """Return the encoded result of the ``presence`` command."""
        if codec not in self._entries:
            self._entries[codec] = {
                client: codec.presence_entry(info_as_reply(info)) for client, info in self.clients.items()
            }
        if codec not in self._results:
            self._results[codec] = codec.presence(self._entries[codec].values())
        return self._results[codec]


def info_as_reply(info: ClientInfo) -> Reply:
    extras = {"conn_info": info.conn_info, "chan_info": info.chan_info}
    given = {}
    for name, value in extras.items():
        if value is not None:
            try:
                given[name] = Raw(as_json(value))
            except Exception:  # noqa: S112
                # One member's info must not fail the whole list. The member table logs info that it can't encode.
                continue
    return {"client": info.client, "user": info.user, **given}
