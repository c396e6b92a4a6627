"""Hints on stderr for an operator who may be selecting the wrong dead letters."""

from __future__ import annotations

import sys
import uuid
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import typer
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.plurals import quantity
from zzol_relay.cli.output import print_note
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.job import Action
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore
from zzol_relay.dead_letters.sql.failure_list import MAX_REPLAYS
from zzol_relay.dead_letters.sql.outbox_list import OutboxDeadLetterStore
from zzol_relay.operations.advice import Advisor, Outlook, Which

_MAX_LISTED = 20


def suggest_other_consumers(relay: Relay, consumer: str | None) -> None:
    """If ``consumer`` has no dead letters, list the consumers that do, in case its name was mistyped."""
    store = ConsumerDeadLetterStore(process_of(relay).database, relay.settings)
    if consumer is None or store.page(DeadLetterFilter(consumer=consumer), limit=1).letters:
        return
    others = store.consumers(limit=_MAX_LISTED + 1)
    if len(others) > _MAX_LISTED:
        others[_MAX_LISTED] = "and more"
    if others:
        print_note(f"the consumer {consumer!r} has no dead letters. Consumers with dead letters: {', '.join(others)}.")


def warn_of_outbox_numbers(relay: Relay, numbers: Sequence[int]) -> None:
    """Warn if these row numbers also exist among the outbox's dead letters.

    A numeric argument always selects a consumer dead letter, even though 'list --outbox' also shows row numbers.
    """
    outbox = OutboxDeadLetterStore(process_of(relay).database, relay.settings)
    # Only the hint needs the outbox, so failing to read it must not fail the command.
    with suppress(SQLAlchemyError):
        for number in outbox.dead_among(numbers, limit=_MAX_LISTED):
            print_note(
                f"row numbers select consumer dead letters. To select the outbox dead letter in row {number},"
                " give its event ID."
            )


def report_exhausted(ids: Sequence[uuid.UUID | int]) -> None:
    """List the dead letters that were skipped because they have reached the replay limit."""
    if ids:
        named = ", ".join(map(str, ids[:_MAX_LISTED]))
        more = " and more" if len(ids) > _MAX_LISTED else ""
        print_note(
            f"these ids are skipped: {named}{more}. After {MAX_REPLAYS:,} replays, you can only discard a dead letter."
        )


def advisor_of(relay: Relay) -> Advisor:
    return Advisor(process_of(relay).database, relay.settings)


def explain_action(relay: Relay, store: Any, action: Action, which: Which) -> Outlook:
    """Say what an action will run, in the words of the dashboard's confirmation."""
    outlook = advisor_of(relay).outlook(store, action, which)
    for note in outlook.notes:
        print_note(note)
    return outlook


def report_overtaken(outlook: Outlook, *, of_consumers: bool, out_of_order: bool) -> None:
    """Say how many of the selected dead letters could overwrite newer data."""
    if not outlook.overtaken:
        return
    if not of_consumers:
        result = "They are published, but a consumer that has moved on keeps them as its own dead letters."
    elif out_of_order:
        result = "They can overwrite newer data. The other events keep their order."
    else:
        result = "They stay in the queue. To apply them, add --out-of-order."
    print_note(f"dead letters that a later event of their channel has overtaken: {len(outlook.overtaken):,}. {result}")


def offer_older(outlook: Outlook, *, with_older: bool, yes: bool) -> bool:
    """Say how many of the selected dead letters are behind older ones, and return whether to replay those too."""
    if not outlook.held:
        return False
    letters = quantity(len(outlook.older), "older dead letter")
    if with_older:
        print_note(f"this also replays {letters} of the same channels.")
    else:
        print_note(
            f"dead letters that are behind older ones of their channels: {len(outlook.held):,}."
            f" They stay in the queue, unless you add --with-older to replay {letters} too."
        )
    for line in outlook.older_messages[:_MAX_LISTED]:
        print_note(f"the error of {quantity(line.messages.total(), 'older dead letter')}: {line.text!r}")
    for note in outlook.older_notes:
        print_note(note)
    return with_older or (not yes and sys.stdin.isatty() and typer.confirm(f"Replay {letters} too?"))
