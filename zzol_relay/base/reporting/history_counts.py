"""The counts behind the dashboard's History page. They are stored as JSON, so only append fields to these classes."""

from __future__ import annotations

import re
import threading

import msgspec

from zzol_relay.base.reporting.error_report import ErrorReport

OUTBOX = ""
"""The source name under which the outbox is counted. No consumer can have it."""
UNFINISHED = "unfinished"
"""The cause of a dead letter that ran out of attempts without a final exception."""

_MAX_CAUSES_PER_SOURCE = 20
_MAX_CAUSES = 100
_MAX_EXCEPTION_CHARS = 60
_MAX_FUNCTION_CHARS = 100
_LINE_NUMBER = re.compile(r":\d+(?= in )")


class Counts(msgspec.Struct, array_like=True, gc=False):
    """What one source (a consumer or the outbox) did. ``done`` is the number of events handled or published.

    ``causes`` maps each cause to its share of ``failed`` and ``dead``. Any remainder has no recorded cause.
    """

    done: int = 0
    failed: int = 0
    dead: int = 0
    causes: dict[str, tuple[int, int]] = {}


Sources = dict[str, Counts]


def add_counts(total: Sources, more: Sources) -> None:
    """Add ``more`` to ``total``. New causes beyond the limits are left out, but their failures are still counted."""
    room = _MAX_CAUSES - sum(len(counts.causes) for counts in total.values())
    for source, added in more.items():
        counts = total.setdefault(source, Counts())
        counts.done += added.done
        counts.failed += added.failed
        counts.dead += added.dead
        for cause, (failed, dead) in added.causes.items():
            if cause not in counts.causes:
                if room <= 0 or len(counts.causes) >= _MAX_CAUSES_PER_SOURCE:
                    continue
                room -= 1
            failed_before, dead_before = counts.causes.get(cause, (0, 0))
            counts.causes[cause] = (failed_before + failed, dead_before + dead)


def cause_of(report: ErrorReport) -> str:
    """Return a cause such as ``KeyError: shop/pay.py in pay``. Without a line number, it survives most deploys."""
    exception = report.text.partition(": ")[0]
    if not exception.isidentifier():
        # The text doesn't start with a type name, and a message must never be stored.
        exception = "Exception"
    function = _LINE_NUMBER.sub("", report.location)
    return f"{exception[:_MAX_EXCEPTION_CHARS]}: {function[-_MAX_FUNCTION_CHARS:]}"


class FailureTally:
    """Counts failures, new dead letters and successful replays until the history takes them. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sources: Sources = {}

    def add(self, consumer: str, cause: str, *, failed: int = 0, dead: int = 0) -> None:
        counts = Counts(failed=failed, dead=dead, causes={cause: (failed, dead)})
        with self._lock:
            add_counts(self._sources, {consumer: counts})

    def add_outbox_dead_letter(self, *, is_replay: bool) -> None:
        """Count an event that can't be published, unless it was a dead letter before."""
        if is_replay:
            return
        with self._lock:
            self._sources.setdefault(OUTBOX, Counts()).dead += 1

    def add_replayed(self, consumer: str) -> None:
        with self._lock:
            self._sources.setdefault(consumer, Counts()).done += 1

    def take(self) -> Sources:
        """Return the counts since the previous call."""
        with self._lock:
            taken = self._sources
            self._sources = {}
        return taken
