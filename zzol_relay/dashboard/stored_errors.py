"""Explanations of the relay's stored error texts, which can't be reworded because releases match and group them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from zzol_relay.base.database.failed_attempts import (
    BACKEND_OUTAGE,
    WAITS_FOR_RELEASE,
    WAITS_FOR_TYPE,
    WAITS_FOR_VERSION,
    Wait,
)
from zzol_relay.base.matched_texts import OLDER_THAN_OUTBOX, REPLAY_DECLINED


class Explanation(NamedTuple):
    """What an error means if it contains ``phrase``."""

    phrase: str
    meaning: str


# Only the first match applies, so specific phrases come before the general ones that can accompany them.
_EXPLANATIONS = (
    Explanation(
        WAITS_FOR_RELEASE,
        "The consumer didn't know this event's type or version. Such an event waits, without using up attempts, until"
        " you deploy a version of your application that handles it.",
    ),
    Explanation(
        WAITS_FOR_VERSION,
        "The event's version is newer than the consumer's versions option allows. It waits, without using up attempts,"
        " until you deploy a version of your application that handles it.",
    ),
    Explanation(
        WAITS_FOR_TYPE,
        "Only a newer version of your application handles this event's type. The event waits, without using up"
        " attempts, until that version takes over, or until a minute after its last process has stopped.",
    ),
    Explanation(
        BACKEND_OUTAGE.strip(" ()"),
        "The backend wasn't accepting requests. During such an outage, the relay retries without using up attempts.",
    ),
    Explanation(
        Wait.ASKED.prefix("").strip(),
        "The consumer postponed the event. This doesn't use up an attempt.",
    ),
    Explanation(
        Wait.INTERRUPTED.prefix("").strip(),
        "The handler's error looked like an outage, so it didn't use up an attempt. If the error keeps recurring while"
        " the servers are healthy, the event or its handler may be causing it.",
    ),
    Explanation(
        REPLAY_DECLINED,
        "The consumer had already applied later events in this channel. It applies an older one only if you replay"
        " that out of order.",
    ),
    Explanation(
        "does its handler end the process?",
        "One or more attempts ended without a result, which usually means that the process crashed or was killed"
        " while handling this event.",
    ),
    Explanation(
        "then max_attempts was lowered",
        "The error shown is the last one that was saved. Afterward, the event ran out of attempts because the limit"
        " was lowered or a process crashed while handling it.",
    ),
    Explanation(
        "its poller died or hung",
        "A worker claimed the event, but didn't mark it as published before the claim expired (a stale lease). This"
        " counts as a failed attempt, although the event may have reached Redis.",
    ),
    Explanation(
        "WRONGTYPE Operation against a key",
        "A Redis key holds another kind of value than expected, usually because another program wrote to it. If"
        " publishing failed, the event's page lists its keys. Check each with TYPE, delete the wrong one, and replay.",
    ),
    Explanation(
        "but Redis already has",
        "Redis has already received this sequence number or a higher one for the channel.",
    ),
    Explanation(
        OLDER_THAN_OUTBOX,
        "The cleanup had already deleted some of the lost events from the outbox, so those can't be resent.",
    ),
    Explanation(
        "lost more than restore_bytes",
        "The lost events exceed the size limit for automatic repair, which the restore_bytes setting controls.",
    ),
    Explanation(
        "<data>",
        "The relay replaced a value with this placeholder, to keep payloads and secrets out of stored errors.",
    ),
)


def explain_errors(errors: Iterable[str | None]) -> list[Explanation]:
    """Return the explanations that apply to these errors, without duplicates."""
    found = []
    for error in filter(None, errors):
        explanation = next((each for each in _EXPLANATIONS if each.phrase in error), None)
        if explanation is not None and explanation not in found:
            found.append(explanation)
    return found
