"""Findings about events that have failed or are waiting for another attempt."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.failed_attempts import WAITS_FOR_RELEASE, Wait, WaitingEvent
from zzol_relay.operations.diagnosis import Finding, running_or_all
from zzol_relay.operations.diagnosis.thresholds import CONSUMER_LAG_SECONDS, MIN_REPORTED_FAILURES
from zzol_relay.operations.formatting import format_duration
from zzol_relay.operations.sql.statistics import MAX_RETRIES

if TYPE_CHECKING:
    from zzol_relay.operations.sample import Sample


def check_retries(sample: Sample) -> Iterator[Finding]:
    retrying = Counter(sample.overview.retrying if sample.overview is not None else {})
    at_least = "at least " if retrying.total() >= MAX_RETRIES else ""
    # Events postponed with RetryLater haven't failed. check_retry_later_waits() reports them.
    retrying -= Counter(_retry_later_counts(sample))
    total = sum(retrying.values())
    if total:
        yield Finding(
            "retries", "warning" if total >= MIN_REPORTED_FAILURES else "notice",
            f"Events that have failed and will be tried again: {at_least}{total:,}"
            f" ({', '.join(sorted(name or 'publishing' for name in retrying))}).",
            _retries_advice(retrying), link="retries",
        )  # fmt: skip


def _retries_advice(names: Collection[str]) -> str:
    """Return advice for the consumers in ``names``, where an empty name stands for the outbox."""
    advice = (
        "Read their errors. An outage, such as a webhook's backend that refuses every request, uses up no attempts"
        " and needs no pause."
    )
    if any(names):
        advice += (
            " If a consumer's error takes time to fix, pause only that consumer. All its events then wait, and do not"
            " become dead letters. Clients and other consumers go on."
        )
    if "" in names:
        advice += " If publishing fails, fix the cause, and replay the events that have become dead letters."
    return advice


def waiting_by_consumer(sample: Sample, why: Wait) -> dict[str, list[WaitingEvent]]:
    """Group the waiting events by consumer. The event that has waited longest comes first."""
    events = sample.overview.waiting if sample.overview is not None else []
    found: dict[str, list[WaitingEvent]] = {}
    for event in sorted(events, key=lambda event: (event.consumer, -event.seconds)):
        if event.why is why:
            found.setdefault(event.consumer, []).append(event)
    return found


def holds_live_events(sample: Sample, settings: Settings, name: str, events: Sequence[WaitingEvent]) -> bool:
    """Return whether any of ``events`` is blocking live (not replayed) events in its channel.

    Live events overtake a replay unless the consumer uses ``on_dead_letter="block"``.
    """
    blocks = consumer_blocks(sample, settings, name)
    return any(blocks or not each.is_replay for each in events)


def _retry_later_counts(sample: Sample) -> dict[str, int]:
    listed = {name: len(events) for name, events in waiting_by_consumer(sample, Wait.ASKED).items()}
    return listed | (sample.overview.asked if sample.overview is not None else {})


def check_retry_later_waits(sample: Sample, settings: Settings) -> Iterator[Finding]:
    counts = _retry_later_counts(sample)
    for name, events in waiting_by_consumer(sample, Wait.ASKED).items():
        longest = events[0]
        for_release = [each.reason.startswith(WAITS_FOR_RELEASE) for each in events]
        why = f"because the handler of {name} has asked for it"
        remedy = "Bring back what the handler waits for."
        if all(for_release):
            why = f"for a newer release of the consumer {name}"
            remedy = "Deploy a release that knows their types and versions."
        elif any(for_release):
            why = f"for a newer release, or {why}"
            remedy = f"Deploy a release that knows all types and versions. {remedy}"
        held = "the later events of their channels wait too"
        if not holds_live_events(sample, settings, name, events):
            held = "the later replays of their channels wait too, but live events go on"
        elif any(each.is_replay for each in events) and not consumer_blocks(sample, settings, name):
            held += ". A replay holds up only later replays"
        yield Finding(
            f"waiting:{name}", "warning" if longest.seconds > CONSUMER_LAG_SECONDS else "notice",
            f"Events that wait {why}: {counts[name]:,}, the oldest for"
            f" {format_duration(longest.seconds)}: {longest.reason.rstrip('.')}.",
            f"{remedy} The events then go on by themselves, and never become dead letters for waiting."
            f" Until then, {held}.",
            link=f"retries?consumer={name}",
        )  # fmt: skip


def repeatedly_interrupted(sample: Sample) -> dict[str, list[WaitingEvent]]:
    """Return, by consumer, the events whose transactions were interrupted too often for it to be a coincidence."""
    found = waiting_by_consumer(sample, Wait.INTERRUPTED)
    again = {name: [each for each in events if each.tries >= MIN_REPORTED_FAILURES] for name, events in found.items()}
    return {name: events for name, events in again.items() if events}


def check_interruptions(sample: Sample, settings: Settings) -> Iterator[Finding]:
    for name, events in repeatedly_interrupted(sample).items():
        first = events[0]
        held = "" if holds_live_events(sample, settings, name, events) else "the later replays of "
        cause = f"This event is the cause, and holds up {held}{first.channel}."
        if len(events) > 1:
            cause = f"Events that do this, and hold up {held}their channels: {len(events):,}."
        yield Finding(
            f"interrupted:{name}", "warning",
            f"The database answers, but the consumer {name} has lost its transaction {first.tries} times on event"
            f" {first.event_id}: {first.reason.rstrip('.')}. {cause}",
            "Its handler may outlast wait_timeout, or send more than max_allowed_packet. Fix that, or discard the"
            " event: it never becomes a dead letter by itself. If all events do this, look at the database.",
            link=f"retries?consumer={name}",
        )  # fmt: skip


def consumer_blocks(sample: Sample, settings: Settings, name: str) -> bool:
    declaring = [each for each in sample.instances if name in each.heartbeat.declared.consumers]
    declared = (each.heartbeat.declared.consumers[name] for each in running_or_all(declaring, settings))
    return any(consumer.on_dead_letter == "block" for consumer in declared)
