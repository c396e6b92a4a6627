"""Judges what a WebSocket client got.

A client of a durable stream loads its room once, and then gets every recorded event, unless the database goes back.
One of an ordinary stream may be told to load it again. Between two such moments it misses nothing, and afterwards it
gets nothing old. The same holds for a player and the taps of its room.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator

from loadtest.chaos.delivery import once_in_order
from loadtest.chaos.facts import Client, Evidence, Finding, Span, during, time_of
from loadtest.chaos.shared import TAPS

__all__ = ["judge_client"]


def judge_client(evidence: Evidence, client: Client) -> Iterator[Finding]:
    """All faults of one client in one channel."""
    if client.channel.startswith(f"{TAPS}:"):
        evidence = dataclasses.replace(evidence, direct=[evidence.taps])
        yield from _judge_player(evidence, client)
    path = "durable_client" if client.durable else "ordinary_client"
    if not client.subscribed:
        yield Finding(path, "stuck", "", f"{client.name} is not subscribed to {client.channel}")
    first_setback = min((one.began for one in evidence.setbacks), default=math.inf)
    if client.durable and any(span.began < first_setback for span in client.spans[1:]):
        yield Finding(path, "lost", "", f"{client.name} had to load {client.channel} {len(client.spans)} times")
    got = [event_id for span in client.spans for event_id, _ in span.events]
    faults = list(once_in_order(evidence, path, client.name, got))
    yield from faults
    reported = {fault.event_id for fault in faults}
    for span in client.spans:
        is_open = client.subscribed and span is client.spans[-1]
        found = [*_wrong(evidence, client, span), *_missed_recorded(evidence, client, span, is_open)]
        if not client.durable:
            found += _missed_direct(evidence, client, span, is_open)
        for kind, event_id, about in found:
            if event_id not in reported:
                loaded = f"it loaded the room at {span.began:.3f}" + f", up to #{span.after}" * (span.after is not None)
                yield Finding(path, kind, event_id, f"{client.name} {about}; {loaded}")


def _judge_player(evidence: Evidence, client: Client) -> Iterator[Finding]:
    """The acknowledged taps of each player keep their order. In the end, presence names exactly who is there."""
    for span in client.spans:
        last: dict[str, int] = {}
        for tap, _ in span.events:
            player, number = tap.split("/")
            if tap in evidence.sent and evidence.sent[tap].outcome == "acknowledged":
                if int(number) < last.get(player, 0):
                    yield Finding("ordinary_client", "out_of_order", tap, f"{client.name} got it after #{last[player]}")
                last[player] = int(number)
    there = sorted(each.id for each in evidence.clients if each.channel == client.channel)
    if sorted(client.present) != there:
        yield Finding("ordinary_client", "stuck", "", f"{client.name} sees {sorted(client.present)}, not {there}")


def _wrong(evidence: Evidence, client: Client, span: Span) -> Iterator[tuple[str, str, str]]:
    for event_id, offset in span.events:
        row = evidence.rows.get(event_id)
        event = row or evidence.sent.get(event_id)
        if event and event.channel != client.channel:
            yield "invented", event_id, f"got an event of {event.channel} in {client.channel}"
        elif client.durable and offset != (row.sequence if row else 0):
            yield "invented", event_id, f"got {row or 'a direct event'} with the offset {offset}"
        elif row is None:
            continue
        elif span.after is not None:
            if row.sequence <= span.after:
                yield "duplicated", event_id, f"got {row} as news"
        elif row.first_entry_id and any(
            time_of(row.first_entry_id) < began and over < span.began for began, over in evidence.lossy
        ):
            yield "duplicated", event_id, f"got the repaired {row} as news"


def _missed_recorded(evidence: Evidence, client: Client, span: Span, is_open: bool) -> Iterator[tuple[str, str, str]]:
    got = {event_id for event_id, _ in span.events}
    rows = {event_id: row for event_id, row in evidence.rows.items() if row.channel == client.channel}
    reached = math.inf if is_open else max((rows[event_id].sequence for event_id in got & rows.keys()), default=0)
    for event_id, row in rows.items():
        is_new = row.created > span.began if span.after is None else row.sequence > span.after
        if is_new and row.sequence < reached and event_id not in got:
            yield "lost", event_id, f"never got {row}"


def _missed_direct(evidence: Evidence, client: Client, span: Span, is_open: bool) -> Iterator[tuple[str, str, str]]:
    """Also those that Redis lost: then the client must be told to load the room before it gets a later event."""
    got = {event_id for event_id, _ in span.events}
    made = [evidence.rows[id_].created for id_ in got & evidence.rows.keys()]
    made += [evidence.sent[id_].sent for id_ in got & evidence.sent.keys()]
    reached = math.inf if is_open else max(made, default=0.0)
    for event_id, event in evidence.sent.items():
        if event.channel != client.channel or event.outcome != "acknowledged" or event_id in got:
            continue
        # No reader can learn what a primary acknowledges after it was replaced.
        is_stray = during(evidence.split, event.sent, event.answered)
        if span.began < event.sent and event.answered < reached and not is_stray:
            yield "lost", event_id, f"never got the direct event {event.entry_id} of {event.channel}"
