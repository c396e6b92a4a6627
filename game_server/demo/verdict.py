"""Check whether any event was lost, duplicated or delivered out of order.

The check compares three independent sources: the database rows, the stream entries, and what each client received.
Instead of trusting the relay or a game server, it rebuilds each room's state from the entries.

Results are reported for each publishing *path*: ``outbox`` for recorded events and ``direct`` for direct events.
A *welcome* is a room snapshot received on subscribing. After a recovery, the client logs its previous welcome again
with ``recovered`` set to true.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from game_server.demo.bots import UNKNOWN, Request
from game_server.demo.evidence import Row, Rows, StreamEntry
from game_server.rules.effects import Announced
from game_server.rules.entry import entry_order
from game_server.rules.reducer import apply_entry
from game_server.rules.refusals import Refusal
from game_server.rules.state import Room
from game_server.rules.view import public_view
from game_server.storage import OUTBOX_EVENTS

__all__ = ["ClientLog", "PathVerdict", "Verdict", "judge", "judge_clients"]

_EVENT_TYPES = {
    "join": "player.joined",
    "ready": "player.ready",
    "settings": "room.settings_changed",
    "kick": "player.kicked",
    "host": "room.host_given",
    "start": "room.started",
    "next": "room.went_on",
    "pick": "game.pick",
    "tap": "game.tap",
    "emote": "player.emoted",
    "leave": "player.left",
}
"""Maps each request's ``op`` to the type of event that it produces."""
_ALWAYS_ANNOUNCED = frozenset({"pick", "emote"})
_TURNED_AWAY = frozenset({"token", "no_room", "version", "stopped"})
_OUT_OF_ROOM = frozenset({"left", "kicked", "not_in_room"}) | _TURNED_AWAY
"""Reasons why a client is no longer in its room, and so isn't expected to receive later events."""
_REFUSED_BY_RULES = frozenset(refusal.value for refusal in Refusal)
_MAX_PROBLEMS = 20

_Event = tuple[str, str]
"""An event's stream entry ID and type."""


class ClientLog(Protocol):
    """A record of what one client sent and received. ``Bot`` implements this protocol."""

    @property
    def name(self) -> str: ...
    @property
    def code(self) -> str: ...
    @property
    def player(self) -> str: ...
    @property
    def room(self) -> Mapping[str, Any]: ...
    @property
    def events(self) -> Sequence[_Event]: ...
    @property
    def welcomes(self) -> Sequence[Mapping[str, Any]]: ...
    @property
    def requests(self) -> Sequence[Request]: ...
    @property
    def byes(self) -> Sequence[str]: ...


@dataclasses.dataclass(slots=True)
class PathVerdict:
    """Event counts for one publishing path.

    For the outbox path, ``expected`` counts committed rows. For the direct path, it counts client requests that should
    have reached Redis.
    """

    expected: int = 0
    in_stream: int = 0
    delivered: int = 0
    lost: int = 0
    duplicated: int = 0
    out_of_order: int = 0

    @property
    def ok(self) -> bool:
        """Whether nothing went wrong."""
        return not (self.lost or self.duplicated or self.out_of_order)


@dataclasses.dataclass(slots=True)
class Verdict:
    """The results for both publishing paths, plus counts that are reported separately.

    - ``refused``: requests refused because Redis was unavailable. These aren't faults.
    - ``torn``: rooms that have a database row but no outbox event, or vice versa.
    - ``ghosts``: recorded events in the stream whose transaction was never committed.
    - ``unsettled``: outbox rows that aren't marked as published.
    - ``differing``: saved results and clients' room views that don't match the state rebuilt from the stream.
    - ``turned_away``: clients that weren't allowed back into their room.
    - ``problems``: descriptions of the first ``_MAX_PROBLEMS`` faults.
    - ``repaired``: recorded events that were republished after Redis data loss. These aren't faults.
    """

    outbox: PathVerdict
    direct: PathVerdict
    refused: int
    torn: int
    ghosts: int
    unsettled: int
    differing: int
    problems: list[str]
    turned_away: int = 0
    repaired: int = 0

    @property
    def ok(self) -> bool:
        """Whether nothing went wrong."""
        faults = self.torn, self.ghosts, self.unsettled, self.differing, self.turned_away
        return self.outbox.ok and self.direct.ok and not any(faults)


def judge(
    rows: Rows, present: Sequence[StreamEntry], clients: Sequence[ClientLog], erased: Sequence[StreamEntry] = ()
) -> Verdict:
    """Compare the database, the stream and the clients' logs. Call this only when no events are in flight.

    ``present`` is the stream's current contents, and ``erased`` is what it held when Redis lost its data. Every
    recorded event must be in ``present``, even if it was erased. When rebuilding rooms and checking clients, the
    erased entry is used and its republished copy is ignored.
    """
    lost = {entry.event_id for entry in erased if entry.sequence is not None}
    entries = [*erased, *(entry for entry in present if entry.event_id not in lost)]
    problems: list[str] = []
    outbox, direct = PathVerdict(), PathVerdict()
    committed = {row.event_id: row for row in rows.outbox}
    announced, rooms = _replay(entries)

    _judge_outbox(outbox, committed, present, entries, clients, problems)
    refused = _judge_requests(direct, entries, clients, problems)
    for client in clients:
        _judge_client(client, announced, outbox, direct, problems)
    differing = _compare_results(rows, rooms, clients, problems)

    torn = set(rows.codes) ^ {row.room for row in rows.outbox}
    ghosts = [entry for entry in entries if entry.sequence is not None and entry.event_id not in committed]
    unsettled = [row for row in rows.outbox if row.status != "PUBLISHED"]
    problems += [f"room {code} has a database row but no outbox event, or vice versa" for code in sorted(torn)]
    problems += [f"{entry.type} in room {entry.room} was published but never committed" for entry in ghosts]
    problems += [f"an outbox event for room {row.room} is still {row.status}" for row in unsettled]
    turned_away = _turned_away(clients, problems)
    return Verdict(
        outbox,
        direct,
        refused,
        len(torn),
        len(ghosts),
        len(unsettled),
        differing,
        problems[:_MAX_PROBLEMS],
        turned_away,
        len(lost & {entry.event_id for entry in present}),
    )


def judge_clients(clients: Sequence[ClientLog]) -> Verdict:
    """Compare each room's clients with one another. Use this when the database and the stream aren't accessible.

    Each client must have received, exactly once and in order, every event that another client in the room received,
    and every pick or emote that the server acknowledged to any of them.
    """
    problems: list[str] = []
    outbox, direct = PathVerdict(), PathVerdict()
    counts: dict[str, Counter[_Event]] = {}
    for client in clients:
        acknowledged = [
            (request.entry, _EVENT_TYPES[request.op])
            for request in client.requests
            if request.entry and request.op in _ALWAYS_ANNOUNCED
        ]
        known = counts.setdefault(client.code, Counter())
        for event, times in (Counter(client.events) | Counter(acknowledged)).items():
            # If clients received an event different numbers of times, treat the extra copies as duplicates.
            known[event] = min(known.get(event, times), times)
    announced = {
        code: sorted(events.elements(), key=lambda event: entry_order(event[0])) for code, events in counts.items()
    }
    for client in clients:
        _judge_client(client, announced, outbox, direct, problems)
    turned_away = _turned_away(clients, problems)
    return Verdict(outbox, direct, 0, 0, 0, 0, 0, problems[:_MAX_PROBLEMS], turned_away)


def _turned_away(clients: Sequence[ClientLog], problems: list[str]) -> int:
    found = [client for client in clients if _TURNED_AWAY & set(client.byes)]
    problems += [f"{client.name} reconnected but could not rejoin room {client.code}" for client in found]
    return len(found)


def _replay(entries: Iterable[StreamEntry]) -> tuple[dict[str, list[_Event]], Mapping[str, Room]]:
    """Apply all entries. Return the events that clients should receive and the final states, both by join code."""
    rooms: dict[str, Room] = {}
    announced: dict[str, list[_Event]] = {}
    for entry in entries:
        room, effects = apply_entry(rooms.get(entry.room), entry)
        if room is not None:
            rooms[entry.room] = room
        announced.setdefault(entry.room, []).extend(
            (entry.id, effect.type) for effect in effects if isinstance(effect, Announced)
        )
    return announced, rooms


def _judge_outbox(
    outbox: PathVerdict,
    committed: Mapping[str, Row],
    present: Sequence[StreamEntry],
    entries: Sequence[StreamEntry],
    clients: Sequence[ClientLog],
    problems: list[str],
) -> None:
    """Check that every committed event is in the stream exactly once, in order, and reached a client in its room."""
    times = Counter(entry.event_id for entry in present if entry.event_id in committed)
    by_event = {entry.event_id: entry for entry in entries if entry.event_id in times}
    got: dict[str, set[str]] = {}
    welcomed: dict[str, tuple[int, int]] = {}
    for client in clients:
        got.setdefault(client.code, set()).update(entry_id for entry_id, _ in client.events)
        for welcome in client.welcomes:
            code, at = welcome["room"]["code"], entry_order(welcome["id"])
            welcomed[code] = max(at, welcomed.get(code, at))
    attended = {client.code for client in clients if not _OUT_OF_ROOM & set(client.byes)}
    outbox.expected = len(committed)
    outbox.in_stream = len(times)
    for event_id, row in committed.items():
        entry = by_event.get(event_id)
        # An event also counts as delivered if a welcome snapshot covers it, or if the room has no client to receive it.
        # That happens when everyone has left, or when the host never learned the join code because the server was
        # killed right after the commit.
        delivered = entry is not None and (
            entry.id in got.get(row.room, ())
            or entry_order(entry.id) <= welcomed.get(row.room, (0, 0))
            or row.room not in attended
        )
        outbox.delivered += delivered
        if not delivered:
            outbox.lost += 1
            where = "Redis" if entry is None else "a client"
            problems.append(f"lost: recorded event {row.sequence} in room {row.room} never reached {where}")
    outbox.duplicated += sum(times.values()) - len(times)
    by_room: dict[str, list[StreamEntry]] = {}
    for entry in entries:
        by_room.setdefault(entry.room, []).append(entry)
    sequences_of: dict[str, list[int]] = {}
    for entry in present:
        if entry.sequence is not None:
            sequences_of.setdefault(entry.room, []).append(entry.sequence)
    for room, found in by_room.items():
        sequences = sequences_of.get(room, [])
        if sequences != sorted(sequences) or found[0].type != "room.created":
            outbox.out_of_order += 1
            first = [entry.type for entry in found][:5]
            problems.append(
                f"out of order: in Redis, room {room} has sequence numbers {sequences} and begins with {first}"
            )


def _judge_requests(
    direct: PathVerdict, entries: Sequence[StreamEntry], clients: Sequence[ClientLog], problems: list[str]
) -> int:
    """Check that each accepted request is in the stream exactly once.

    Return the number of requests that were refused because Redis was unavailable.
    """
    found: dict[tuple[str, str], list[str]] = {}
    types: dict[tuple[str, int], list[str]] = {}
    for entry in entries:
        if entry.type in OUTBOX_EVENTS:
            continue
        data: dict[str, Any] = msgspec.json.decode(entry.data)
        if "source" in data:
            found.setdefault((data["player"], entry.type), []).append(entry.id)
            types.setdefault((data["source"], data["number"]), []).append(entry.type)
    for (source, number), its_types in types.items():
        if len(its_types) > 1:
            direct.duplicated += len(its_types) - 1
            names = ", ".join(sorted(set(its_types)))
            problems.append(
                f"duplicated: event {number} from connection {source} is in Redis {len(its_types)} times ({names})"
            )
    refused = 0
    for client in clients:
        requests = [request for request in client.requests if request.op in _EVENT_TYPES]
        refused += sum(request.outcome == "unavailable" for request in requests)
        for type_ in {_EVENT_TYPES[request.op] for request in requests}:
            of_type = [request for request in requests if _EVENT_TYPES[request.op] == type_]
            _judge_requests_of_type(direct, client, type_, of_type, found.get((client.player, type_), []), problems)
    return refused


def _judge_requests_of_type(
    direct: PathVerdict,
    client: ClientLog,
    type_: str,
    requests: Sequence[Request],
    found: Sequence[str],
    problems: list[str],
) -> None:
    # If a reply included an entry ID, look for that exact entry. Comparing counts alone would let an entry from an
    # unanswered request hide the loss of an acknowledged one.
    named = [request.entry for request in requests if request.entry]
    named_missing = [entry for entry in named if entry not in found]
    accepted = sum(
        request.outcome == "done"
        # Requests refused by the game rules are in the stream too. Refused joins can't be matched to their entries,
        # though, because the client never learns the player ID.
        or (request.outcome in _REFUSED_BY_RULES and type_ != "player.joined")
        for request in requests
    )
    unanswered = sum(not request.outcome for request in requests)
    uncertain = sum(request.outcome in ("uncertain", UNKNOWN) for request in requests)
    others = len(found) - (len(named) - len(named_missing))
    missing = len(named_missing) + max(0, accepted - len(named) - others)
    direct.expected += accepted + unanswered
    direct.in_stream += accepted - missing
    direct.delivered += accepted
    direct.lost += missing + unanswered
    if missing or unanswered:
        which = f" ({', '.join(named_missing[:3])})" if named_missing else ""
        problems.append(
            f"lost: {missing + unanswered} of the {type_} events that {client.name} sent in room {client.code}{which}"
        )
    too_many = others - (accepted - len(named) + unanswered + uncertain)
    if too_many > 0:
        direct.duplicated += too_many
        problems.append(
            f"duplicated: Redis has too many {type_} events from {client.name} in room {client.code}"
            f" ({len(found)} found, {accepted} confirmed)"
        )


def _judge_client(
    client: ClientLog,
    announced: Mapping[str, Sequence[_Event]],
    outbox: PathVerdict,
    direct: PathVerdict,
    problems: list[str],
) -> None:
    """Check that a client received every event in its room after its first welcome, exactly once and in order."""
    if not client.welcomes:
        return

    def path(type_: str) -> PathVerdict:
        return outbox if type_ in OUTBOX_EVENTS else direct

    begin = entry_order(client.welcomes[0]["id"])
    wanted = [event for event in announced.get(client.code, ()) if entry_order(event[0]) > begin]
    got = client.events
    if _OUT_OF_ROOM & set(client.byes):
        last = entry_order(got[-1][0]) if got else begin
        wanted = [event for event in wanted if entry_order(event[0]) <= last]
    expected, received = Counter(wanted), Counter(got)
    # A later welcome with "recovered: false" is a fresh snapshot, so events missed before it don't count as lost.
    replaced = max((entry_order(one["id"]) for one in client.welcomes[1:] if not one["recovered"]), default=(0, 0))
    for event in expected - received:
        if entry_order(event[0]) > replaced:
            path(event[1]).lost += 1
            problems.append(f"lost: {client.name} in room {client.code} never received {event[1]} (entry {event[0]})")
    for event, count in (received - expected).items():
        path(event[1]).duplicated += count
        problems.append(
            f"duplicated: {client.name} in room {client.code} received an extra {event[1]} (entry {event[0]})"
        )
    order = [entry_order(entry_id) for entry_id, _ in got]
    if order != sorted(order):
        direct.out_of_order += 1
        problems.append(f"out of order: {client.name} in room {client.code} received events in the wrong order")


def _compare_results(rows: Rows, rooms: Mapping[str, Room], clients: Sequence[ClientLog], problems: list[str]) -> int:
    """Compare the saved results and the clients' views with the rebuilt rooms. Return the number of differences."""
    differing = 0
    results: dict[tuple[str, int], Mapping[str, tuple[int, int, int]]] = {
        (room.code, result.number): {
            line.player: (line.score, line.place, line.probability) for line in result.standings
        }
        for room in rooms.values()
        for result in room.results
    }
    payers = {room.code: room.payer for room in rooms.values() if room.payer is not None}
    for what, in_stream, in_database in (
        ("minigame result", results, rows.results),
        ("payer in room", payers, rows.payers),
    ):
        for key in sorted({*in_stream, *in_database}, key=str):
            if in_stream.get(key) != in_database.get(key):
                differing += 1
                problems.append(f"the database and Redis disagree about the {what} {key}")
    for client in clients:
        room = rooms.get(client.code)
        if room is None or not client.room or client.byes:
            continue
        expected = msgspec.json.decode(msgspec.json.encode(public_view(room)))
        if expected | {"game": None, "you": None} != {**client.room, "game": None, "you": None}:
            differing += 1
            problems.append(f"{client.name}'s view of room {client.code} doesn't match the events in Redis")
    return differing
