"""A *job* is one replay, retry or discard, however many letters it covers. Nothing here does any I/O."""

from __future__ import annotations

import dataclasses
import enum
import re
import secrets
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, cast

from zzol_relay.base.database.job_items import STOPPED_BY, Outcome
from zzol_relay.base.plurals import quantity

Action = Literal["replay", "retry", "discard"]
State = Literal["running", "done", "stopped", "failed"]
PAST_TENSE = {"replay": "replayed", "retry": "retried", "discard": "discarded"}


def new_job_id() -> str:
    return secrets.token_hex(12)


def is_job_id(text: str) -> bool:
    return re.fullmatch("[0-9a-f]{24}", text) is not None


def main_totals(totals: Counter[Outcome]) -> dict[Outcome, int]:
    """Return the succeeded, failed and waiting counts, plus any others that are nonzero."""
    main = (Outcome.SUCCEEDED, Outcome.FAILED, Outcome.WAITING)
    return {outcome: totals[outcome] for outcome in Outcome if outcome in main or totals[outcome]}


class Skip(enum.StrEnum):
    """Why a job has left a letter alone."""

    RUNNING = "running"
    CHANGED = "changed"
    REPLAYED = "replayed"
    DISCARDED = "discarded"
    DEAD = "dead"
    FINISHED = "finished"
    COMPENSATED = "compensated"
    """Stored as ``FINISHED``, which release 2.1 can read."""
    BLOCKED = "blocked"
    EXHAUSTED = "exhausted"
    MISSING = "missing"
    UNMATCHED = "unmatched"

    def explain(self, other_actor: str = "") -> str:
        if not other_actor:
            return _SKIP_REASONS[self]
        if self is Skip.CHANGED:
            return f"already retried by {other_actor}"
        if self is Skip.FINISHED:
            return f"already finished after a retry by {other_actor}"
        return f"{_SKIP_REASONS[self]}{' after a retry' if self is Skip.DEAD else ''} by {other_actor}"

    def counted(self, number: int, other_actor: str = "") -> str:
        return f"{quantity(number, 'event')}: {self.explain(other_actor)}"


_SKIP_REASONS = {
    Skip.RUNNING: "an attempt was running",
    Skip.CHANGED: "failed again since the preview, and left in the list",
    Skip.REPLAYED: "already replayed",
    Skip.DISCARDED: "already discarded",
    Skip.DEAD: "already a dead letter",
    Skip.FINISHED: "already finished, or never in this list",
    Skip.COMPENSATED: "already compensated by on_give_up, so nothing can run",
    Skip.BLOCKED: "held back behind an unpublished event",
    Skip.EXHAUSTED: "at the limit of replays, so only a discard is possible",
    Skip.MISSING: "not found",
    Skip.UNMATCHED: "replayed or discarded since the preview, so possibly in the list with a new error",
}


@dataclasses.dataclass(slots=True, kw_only=True)
class Job:
    """The request for a job, and its progress. ``moved`` counts the letters that were replayed, retried or discarded.

    The fields up to ``active_at`` are stored. Only the process that runs the job knows the others.
    """

    action: str
    """The action of the job's audit entries, such as ``consumer-replay``."""
    actor: str
    id: str = dataclasses.field(default_factory=new_job_id)
    expected: int | None = None
    """How many letters the operator confirmed, if there was a confirmation."""
    moved: int = 0
    state: State = "running"
    error: str = ""
    stop_requested_by: str = ""
    started_at: datetime | None = None
    active_at: datetime | None = None

    tag: str | None = None
    seen_at: datetime | None = None
    """When the operator saw the letters. Dead letters that have changed since are skipped."""
    changed: frozenset[int] = frozenset()
    """The row numbers of other letters that are no longer what the operator saw. They are skipped too."""
    detail: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Further details for the job's audit entries."""
    is_recorded: bool = False
    """Whether the job's row has been written."""
    skipped: Counter[tuple[Skip, str]] = dataclasses.field(default_factory=Counter)
    """The number of skipped letters, by reason and other actor."""
    next_position: int = 0

    @property
    def verb(self) -> Action:
        return cast(Action, self.action.rpartition("-")[2])

    @property
    def remaining(self) -> int | None:
        """How many of the confirmed letters are neither moved nor skipped."""
        return None if self.expected is None else max(0, self.expected - self.moved - self.skipped.total())

    def add_batch(self, items: Sequence[JobItem], moved: int, stop_requested_by: str) -> None:
        """Count a batch that has committed."""
        self.moved += moved
        self.next_position += len(items)
        self.stop_requested_by = self.stop_requested_by or stop_requested_by
        for item in items:
            if item.reason:
                self.skipped[item.reason, item.other_actor] += item.letters


@dataclasses.dataclass(slots=True, kw_only=True)
class JobItem:
    """What became of one letter. An item without a ``letter_id`` stands for any number of ``letters``."""

    outcome: Outcome
    letters: int = 1
    letter_id: int | None = None
    event_id: uuid.UUID | None = None
    channel: str | None = None
    consumer: str = ""
    event_type: str = ""
    cause: str = ""
    reason: Skip | None = None
    other_actor: str = ""
    waits_for: str | None = None

    @property
    def explanation(self) -> str:
        """Say why the letter was skipped or held back, or who stopped or discarded it while the job was waiting."""
        if self.outcome is Outcome.HELD:
            return f"behind {self.other_actor}"
        if self.reason:
            return self.reason.explain(self.other_actor)
        if self.other_actor.startswith(STOPPED_BY) and self.outcome is not Outcome.STOPPED:
            return f"despite {self.other_actor}"
        return f"by {self.other_actor.removeprefix(STOPPED_BY)}" if self.other_actor else ""


def audit_summary(job: Job, items: Sequence[JobItem]) -> dict[str, Any]:
    """Return the details with which a batch's audit entry describes its letters, even after they have been deleted."""
    moved = [item for item in items if not item.reason]
    groups = Counter((item.consumer, item.event_type, item.cause) for item in moved)
    detail = {
        **job.detail,
        "tag": job.tag,
        "job": job.id,
        "channel": moved[0].channel if moved else None,
        "letters": [
            {"consumer": consumer, "type": event_type, "cause": cause, "count": number}
            for (consumer, event_type, cause), number in groups.most_common()
        ],
        "skipped": sum(item.letters for item in items if item.reason) or None,
    }
    return {name: value for name, value in detail.items() if value is not None}


def describe_letters(group: Mapping[str, Any]) -> str:
    """Describe one of the ``letters`` of ``audit_summary``: ``2 order.paid for billing (KeyError at app.py:21)``."""
    consumer = f" for {group['consumer']}" if group["consumer"] else ""
    cause = f" ({group['cause']})" if group["cause"] else ""
    return f"{group['count']:,} {group['type'] or 'invalid'}{consumer}{cause}"
