"""``zzol-relay dead-letters stop`` and ``discard --pending``, for replays that their consumers haven't handled yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.plurals import quantity
from zzol_relay.cli.context import confirm
from zzol_relay.cli.dead_letter_hints import explain_action
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.jobs import act, name_filter, name_letters, report
from zzol_relay.cli.output import print_note
from zzol_relay.dead_letters.api import FailedEvents, process_user
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.failure_list import freeze
from zzol_relay.dead_letters.sql.pending_replays import PendingReplayStore

Pending = Annotated[
    bool, typer.Option("--pending", help="Discard replays still waiting for their consumer, not dead letters.")
]


class WithoutPending(TyperCommand):
    """Removes ``--pending`` from the ``replay`` command, which shares its function with ``discard``."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params = [each for each in self.params if each.name != "pending"]


def stop_pending(relay: Relay, which: Sequence[int] | DeadLetterFilter) -> None:
    store = _store(relay)
    stopped = store.stop(which, process_user())
    print(f"stopped {stopped}", flush=True)
    if running := len(store.selected(which)):
        print_note(f"{quantity(running, 'replay is', 'replays are')} running right now, and can't be stopped.")
    if not stopped:
        raise typer.Exit(Exit.FAILED)


def discard_pending(relay: Relay, ids: Sequence[int], row_filter: DeadLetterFilter, *, yes: bool) -> None:
    """Discard the pending replays in ``ids`` or, if ``ids`` is empty, all that match the filter."""
    store = _store(relay)
    scope = name_filter(row_filter)
    # Exclude replays requested while the prompt is open: the user hasn't confirmed those. A pending replay's
    # age is measured from its request.
    row_filter = freeze(row_filter, store.now())
    total = len(ids) or store.count(row_filter).number
    if total:
        explain_action(relay, store, "discard", ids or row_filter)
        named = name_letters(store.by_row_numbers(ids))
        confirm(f"{named}Permanently discard {quantity(total, 'pending replay')}{scope}?", yes)
    replays = FailedEvents(store, AuditStore(process_of(relay).database), wake=lambda: None)
    job = act(replays, "discard", ids or row_filter, expected=len(ids) or None, estimate=total)
    discarded = report(relay, [job])
    if discarded < total:
        print_note(
            f"{total - discarded} of {total} are not pending, or are being handled right now."
            " If a replay becomes pending again, repeat this command."
        )
    if not discarded:
        raise typer.Exit(Exit.FAILED)


def suggest_pending(relay: Relay, ids: Sequence[int], row_filter: DeadLetterFilter) -> None:
    """After a discard that found nothing, suggest ``--pending`` if any pending replays match."""
    store = _store(relay)
    if store.movable_among(ids, "discard") if ids else store.page(row_filter, limit=1).letters:
        print_note("replays that are waiting for their consumer were not discarded. Add --pending to discard them.")


def _store(relay: Relay) -> PendingReplayStore:
    return PendingReplayStore(process_of(relay).database, relay.settings)
