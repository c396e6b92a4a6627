"""``zzol-relay find``."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Sequence
from typing import Annotated, Any

import orjson
import typer
from sqlalchemy import Row
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.cli.context import Json, open_relay, options_of
from zzol_relay.cli.dead_letter_hints import advisor_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.output import print_json, print_note, print_pairs, print_table, record_fields, undone_fields
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore
from zzol_relay.operations.event_history import DirectEvent, EventHistory, reached_redis_at
from zzol_relay.operations.find import unquote_id
from zzol_relay.operations.formatting import format_duration, format_time, parse_event_id
from zzol_relay.operations.sql.find_events import EventFinder
from zzol_relay.outbox.records import OutboxRecord

_COLUMNS = ("No", "Event id", "Type", "Stream key", "Channel", "Sequence", "Status", "Attempts", "Recorded", "Took")


def find(
    context: typer.Context,
    text: Annotated[
        str, typer.Argument(metavar="[TEXT]", show_default=False, help="An event ID or a search term.")
    ] = "",
    channel: Annotated[
        str | None, typer.Option(metavar="ROOM:ABCD", help="List this channel's recorded events.")
    ] = None,
    correlation: Annotated[str | None, typer.Option(help="List recorded events with this correlation ID.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=10_000, help="How many of the newest matches to list.")] = 100,
    json: Json = False,
    payload: Annotated[bool, typer.Option("--payload", help="With an event ID, also print the event's data.")] = False,
) -> None:
    """Show an event's history, or search for events.

    TEXT can be an event ID, a channel (room:ABCD), a channel key (ABCD), an event type, a correlation ID, or the entry
    ID logged for a consumer dead letter. Without TEXT, the newest events are listed.

    Recorded events can be found during their retention period (24 hours by default), and direct events while they are
    still in their stream. Open dead letters and scheduled events are found too. The exit code is 1 if nothing
    is found.
    """
    if sum(map(bool, (text, channel, correlation))) > 1:
        raise typer.BadParameter("give only one of TEXT, --channel and --correlation")
    text = unquote_id(text)
    records: Sequence[OutboxRecord | DirectEvent]
    with open_relay(options_of(context)) as relay:
        event_id = parse_event_id(text)
        if event_id is not None and (history := relay.events.history(event_id)) is not None:
            _print_history(history, json, payload)
            unapplied = {each.consumer for each in history.failures if each.status != "APPLIED"}
            if not json and (caution := advisor_of(relay).caution(unapplied, event_id)):
                print_note(caution)
            return
        if channel:
            records = relay.events.of_channel(channel, limit=limit)
        elif correlation:
            records = relay.events.of_correlation(correlation, limit=limit)
        else:
            letters = _find_dead_letters(relay, text, limit)
            timers = process_of(relay).tools.scheduled.search(text, 0, limit) if text else ()
            # Search even if dead letters matched, because a channel key or correlation ID can look like an entry ID.
            records = _search(relay, text, limit)
            # A script that looks up an event ID takes exit code 0 to mean that the JSON is an event history. In that
            # case, dead letters are only mentioned on stderr.
            expects_history = json and event_id is not None
            for timer in timers if json or letters or records else ():
                print_note(f"{timer.event_type} in {timer.channel} is scheduled for {format_time(timer.due_at)}.")
            if letters and not records and not expects_history:
                _print_dead_letters(relay, letters, json, payload)
                return
            if timers and not records and not json:
                _print_timers(timers)
                return
        states = process_of(relay).tools.consumer_states(records)
    if json:
        consumers = {id_: [state._asdict() for state in found] for id_, found in states.items()}
        print_json([record_fields(record) | {"consumers": consumers[record.event_id]} for record in records])
    elif records:
        print_table(
            (*_COLUMNS, "Consumers"),
            [(*_row(record), ", ".join(map(str, states[record.event_id])) or None) for record in records],
        )
    if len(records) == limit:
        print_note(f"these are the newest {limit:,} events. Raise --limit to look for older ones.")
    if not records:
        typer.echo("zzol-relay: no such event was found; it may have been cleaned up", err=True)
        raise typer.Exit(Exit.FAILED)


def _find_dead_letters(relay: Relay, text: str, limit: int) -> list[ConsumerDeadLetter]:
    """Return the consumer dead letters that match ``text``, and print hints about them on stderr."""
    database = process_of(relay).database
    event_id = parse_event_id(text)
    if event_id is None:
        letters = EventFinder(database).dead_letters_of_entry(text)
        for letter in letters:
            print_note(f"entry {text} is a dead letter of the consumer {letter.consumer}, with row number {letter.id}.")
        by_name = process_of(relay).tools.open_letters(text, limit=limit) if text else []
        if by_name:
            print_note("open dead letters match too; 'zzol-relay dead-letters list' shows them all.")
        return letters + by_name
    try:
        letters = ConsumerDeadLetterStore(database, relay.settings).open_of_event(event_id)
    except SQLAlchemyError as error:
        print_note(f"the dead letters of consumers could not be searched ({type(error).__name__}).")
        return []
    for letter in letters:
        if letter.status == Status.DEAD_LETTER:
            print_note(
                f"{letter.event_id} is a dead letter of the consumer {letter.consumer}."
                f" Run 'zzol-relay dead-letters show {letter.id}'."
            )
    return letters


def _search(relay: Relay, text: str, limit: int) -> list[OutboxRecord | DirectEvent]:
    found = relay.events.search(text, limit=limit).events
    try:
        found += relay.events.search_direct(text, limit=limit).events
    except BrokerUnavailableError as error:
        typer.echo(f"zzol-relay: direct events could not be searched, because {error}", err=True)
    found.reverse()
    return sorted(found, key=lambda event: event.created_at)[-limit:]


def _row(event: OutboxRecord | DirectEvent) -> tuple[object, ...]:
    row = (event.event_id, event.event_type, event.stream_key, event.channel, event.sequence, event.status)
    if isinstance(event, DirectEvent):
        return (None, *row, None, format_time(event.created_at), None)
    return (event.id, *row, event.retry_count, format_time(event.created_at), format_duration(_took(event)))


def _print_dead_letters(relay: Relay, letters: Sequence[ConsumerDeadLetter], json: bool, payload: bool) -> None:
    """Print dead letters and, where available, their event histories. A dead letter can outlive its event."""
    if json:
        rows = [dataclasses.asdict(letter) for letter in letters]
        print_json([{name: value for name, value in row.items() if name != "fields"} for row in rows])
        return
    print_table(
        ("Consumer", "No", "Event id", "Channel", "Status", "Error"),
        [(each.consumer, each.id, each.event_id, each.channel, each.status, each.last_error) for each in letters],
    )
    for event_id, entry_id in {each.event_id: each.entry_id for each in letters if each.event_id}.items():
        if history := relay.events.history(event_id, entry_id=entry_id):
            print()
            _print_history(history, json, payload)


def _print_timers(timers: Sequence[Row[Any]]) -> None:
    print_table(
        ("Event id", "Type", "Channel", "Status", "Due"),
        [
            (
                uuid.UUID(bytes=bytes(each.event_id)),
                each.event_type,
                each.channel,
                "SCHEDULED",
                format_time(each.due_at),
            )
            for each in timers
        ],
    )


def _print_history(history: EventHistory, json: bool, payload: bool) -> None:
    if not history.audit_complete:
        print_note("only the newest audit entries were searched, so older actions of operators may be missing.")
    if not history.complete:
        print_note("not all events were searched, so the list of events that this event caused may be incomplete.")
    fields = record_fields(history.record, payload=payload)
    fields |= {"entry": history.entry, "waiting_behind": history.waiting_behind}
    if json:
        lists = {"audit": history.audit, "failures": history.failures, "deliveries": history.deliveries}
        undone = [undone_fields(event, payload=payload) for event in history.undone]
        print_json({**fields, **lists, "caused": [event.event_id for event in history.caused], "undone": undone})
        return
    if payload:
        fields["payload"] = orjson.dumps(fields["payload"]).decode()
    if fields.get("last_error") and history.record.status == Status.PUBLISHED:
        fields["earlier_error"] = fields.pop("last_error")
    print_pairs([(name, value) for name, value in fields.items() if not name.endswith("_at")])
    for failure in history.failures:
        if failure.consumer:
            print()
            label = "Last error" if failure.unsolved else "Earlier error"
            lines = [("", line) for line in failure.traceback.splitlines()]
            print_pairs([("Consumer", failure.consumer), (label, failure.last_error), *lines])
    print()
    steps = [(format_time(s.at), f"{s.text}: {s.other.event_id}" if s.other else s.text) for s in history.steps()]
    print_table(("When", "What"), steps)


def _took(record: OutboxRecord) -> float | None:
    """Seconds from recording to publishing."""
    return None if record.published_at is None else (reached_redis_at(record) - record.created_at).total_seconds()
