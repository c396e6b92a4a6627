"""Verify what the consumer, the webhook, the subscription and the projection received.

Each ``verify_*`` yields a ``Finding`` for a violation, and a ``Case`` to count an event as verified or excused.

An event is *owed* if the reader must receive it. It is *passed* if the reader has read beyond it, in which case no loss
excuses missing it. See ``__init__.py`` for the other terms, and ``Evidence`` for the input fields.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Iterable, Iterator, Sequence

from loadtest.chaos.accounts import Case, Remark
from loadtest.chaos.delivery import Arrival, arrivals, direct_in_order, excuse_for_losses, once_in_order, owed_direct
from loadtest.chaos.facts import Direct, Evidence, Finding, Handled, Period, during, mark_of, time_of
from loadtest.chaos.history import History
from loadtest.chaos.on_loss import OnLoss
from loadtest.chaos.undone_verdict import surviving_deliveries, surviving_posts, surviving_state
from loadtest.harness.excuses import Excuse
from zzol_relay.base.events.entry_ids import entry_order

__all__ = ["verify_consumer", "verify_projection", "verify_subscription", "verify_webhook"]


def verify_consumer(history: History, handled: Handled) -> Iterator[Remark]:
    """Verify what the consumer committed.

    Undone events aren't allowed, because a setback also rolls back the handler's writes.
    """
    evidence = history.evidence
    who = "the handler"
    yield from once_in_order(history, "consumer", who, handled.events)
    with_calls = dataclasses.replace(evidence, decisive_calls=handled.calls)
    yield from direct_in_order(with_calls, "consumer", who, arrivals(handled.events))

    done = {event_id for _, event_id in handled.events}
    missing = {}
    for event_id, row in evidence.rows.items():
        if _is_of(handled.stream, row.channel):
            yield Case("consumer", who, event_id)
            if event_id not in done:
                missing[event_id] = str(row)

    unhandled = {event_id for setback in evidence.setbacks for event_id in setback.unhandled}
    passed = {*evidence.acknowledged.get("consumer", ())} - unhandled
    # A recorded event doesn't show how far the consumer had read, because it may have been fetched from the outbox.
    read = [one for one in arrivals(handled.events) if one.event_id not in evidence.rows]
    for direct, is_got, losses in owed_direct(evidence, read, passed):
        if not _is_of(handled.stream, direct.channel):
            continue
        excuse = None
        if evidence.cannot_be_handled_again(direct):
            excuse = Excuse.HANDLING_LOST
        elif losses:
            excuse = excuse_for_losses(evidence, losses)
        has_reached_it = direct.event_id in handled.dead or direct.event_id in handled.outcomes
        if not is_got and (has_reached_it or excuse is None):
            missing[direct.event_id] = f"{direct.channel} ({direct.entry_id})"
            yield Case("consumer", who, direct.event_id)
        elif not is_got or excuse is None:
            yield Case("consumer", who, direct.event_id, excuse)

    for event_id, what in sorted(missing.items(), key=lambda pair: pair[1]):
        if event_id in handled.dead:
            yield Finding("consumer", "dead", event_id, f"{what} is a dead letter: {handled.dead[event_id]}")
        elif event_id in handled.outcomes:
            yield Finding("consumer", "lost", event_id, f"{what}: its inbox says {handled.outcomes[event_id]}")
        else:
            yield Finding("consumer", "stuck", event_id, f"{what} is not handled yet")


def verify_webhook(history: History, posted: Sequence[str]) -> Iterator[Remark]:
    """Verify the webhook's deliveries. Duplicates are allowed, and only the first arrival counts."""
    evidence = history.evidence
    who = "the backend"
    first, excused = surviving_posts(evidence, posted)
    yield from (Case("webhook", who, event_id, excuse) for event_id, excuse in excused)
    yield from once_in_order(history, "webhook", who, (("", event_id) for event_id in first))
    got = list(_arrivals_at_backend(history, first))
    yield from direct_in_order(evidence, "webhook", who, got)

    have = set(first)
    for event_id, row in evidence.rows.items():
        if _is_of("room", row.channel):
            yield Case("webhook", who, event_id)
            if event_id not in have:
                yield Finding("webhook", "stuck", event_id, f"an event of {row} has not reached the backend")

    read = [one for one in got if not _may_have_been_fetched(evidence, one)]
    for direct, is_got, losses in owed_direct(evidence, read, evidence.acknowledged.get("webhook", ())):
        if not _is_of("room", direct.channel):
            continue
        if not losses:
            yield Case("webhook", who, direct.event_id)
        if not is_got and losses:
            yield Case("webhook", who, direct.event_id, excuse_for_losses(evidence, losses))
        elif not is_got:
            yield Finding("webhook", "stuck", direct.event_id, f"{direct.channel} has not reached the backend")


def _may_have_been_fetched(evidence: Evidence, one: Arrival) -> bool:
    """Return whether the webhook may have fetched an event from the outbox, after Redis had lost its entry."""
    posted = evidence.first_posted.get(one.event_id)
    return one.event_id in evidence.rows and posted is not None and bool(evidence.losses_of(one.latest, posted))


def _arrivals_at_backend(history: History, first: Iterable[str]) -> Iterator[Arrival]:
    """Infer the range of entry IDs that each webhook delivery may have come from.

    Webhook requests don't include entry IDs. A direct event's entry ID is known from its acknowledgment.

    A recorded event gets a new entry each time it is published, and any entry older than the request could be the
    source. The range is widened if a loss may have erased an entry before the test saw it. Deploys don't widen it,
    because they erase nothing and the test scans every Redis.
    """
    evidence = history.evidence
    erasing = [one for one in evidence.lossy if one not in evidence.deploys]
    for event_id in first:
        direct = evidence.sent.get(event_id)
        if direct and direct.entry_id:
            yield Arrival(event_id, direct.entry_id, direct.entry_id)
        row = evidence.rows.get(event_id)
        posted = evidence.first_posted.get(event_id)
        if row is None or posted is None or any(event_id in setback.lost for setback in evidence.setbacks):
            continue
        observed = {*history.entries_of(event_id, row.sequence), *evidence.sides.get(event_id, ())}
        known = sorted(observed, key=entry_order)
        entries = [one for one in known if time_of(one) <= posted]
        if not entries:
            continue
        earliest = entries[0]
        latest = entries[-1]
        if during(erasing, row.created, time_of(earliest)):
            earliest = f"{int(row.created * 1000)}-0"
        was_sent_later = len(known) > len(entries)
        if was_sent_later and _may_have_lost_twice(evidence, time_of(latest), posted, time_of(known[len(entries)])):
            latest = f"{int(posted * 1000) + 1}-0"
        yield Arrival(event_id, earliest, latest)


def _may_have_lost_twice(evidence: Evidence, sent: float, posted: float, sent_again: float) -> bool:
    """Return whether an unobserved entry may have been added between two known ones, before the event was posted."""
    losses = [one for one in during(evidence.lossy, sent, sent_again) if one not in evidence.deploys]
    # A single fault may restore a Redis backup twice.
    is_twice = len(losses) > 1 or any(one in evidence.copies for one in losses)
    return is_twice and bool(during(losses, sent, posted))


def verify_subscription(history: History, heard: Sequence[tuple[str, str]]) -> Iterator[Remark]:
    """Verify the subscription. It may miss a direct event that Redis has lost, but must then be notified."""
    evidence = history.evidence
    who = "the listener"
    got, excused = surviving_deliveries(history, heard)
    yield from (Case("subscription", who, event_id, excuse) for event_id, excuse in excused)
    yield from once_in_order(history, "subscription", who, got)
    yield from direct_in_order(evidence, "subscription", who, arrivals(got))

    have = {event_id for _, event_id in got}
    owed_to_neither = set(_lost_before_the_move(history, heard, missing=evidence.rows.keys() - have))
    for event_id, row in evidence.rows.items():
        if event_id in owed_to_neither:
            yield Case("subscription", who, event_id, Excuse.BEFORE_THE_SUBSCRIPTION)
            continue
        yield Case("subscription", who, event_id)
        if event_id not in have:
            yield Finding("subscription", "lost", event_id, f"{row} never came")

    on_loss = OnLoss(history)
    for direct, is_got, losses in owed_direct(evidence, arrivals(got), _passed_in_shard(evidence, heard)):
        about = f"{direct.entry_id} of {direct.channel} never came"
        if not losses:
            yield Case("subscription", who, direct.event_id)
        if is_got:
            continue
        if not losses:
            yield Finding("subscription", "lost", direct.event_id, about)
        elif _was_notified(evidence, on_loss, direct, losses):
            yield Case("subscription", who, direct.event_id, excuse_for_losses(evidence, losses))
        else:
            yield Finding("subscription", "lost", direct.event_id, f"{about}, and on_loss was not called in time")


def _lost_before_the_move(history: History, heard: Sequence[tuple[str, str]], missing: Iterable[str]) -> Iterator[str]:
    """Yield the ``missing`` events that the old Redis lost unread, and that were resent only to the new Redis.

    Each Redis has its own subscription. The old one can't see the resent entry, and the new one skips it because the
    event predates that subscription.
    """
    evidence = history.evidence
    move_began = next((began for began, over in evidence.deploys if over == evidence.moved), None)
    if move_began is None:
        return
    new_urls = {url for (entry_id, _), url in evidence.redis_of.items() if time_of(entry_id) > evidence.moved}
    furthest = _furthest_by_scan(evidence, heard)

    def is_on_new_redis(entry_id: str, event_id: str) -> bool:
        return time_of(entry_id) > evidence.moved or evidence.redis_of.get((entry_id, event_id)) in new_urls

    def was_lost_unread(entry_id: str, event_id: str) -> bool:
        losses = [one for one in evidence.losses_of(entry_id, move_began) if one not in evidence.deploys]
        if not losses or _has_passed(evidence, furthest, entry_id, event_id):
            return False
        began, over = min(losses)
        has_survived = any(scan > over for scan in evidence.sightings.get((entry_id, event_id), ()))
        was_notified = any(began <= loss.at <= evidence.moved for loss in evidence.told)
        return was_notified and not has_survived

    for event_id in missing:
        row = evidence.rows[event_id]
        is_older = bool(row.first_entry_id) and time_of(row.first_entry_id) < move_began
        is_repaired = bool(row.entry_id) and is_on_new_redis(row.entry_id, event_id)
        on_old_redis = [one for one in history.entries_of(event_id, row.sequence) if not is_on_new_redis(one, event_id)]
        if is_older and is_repaired and all(was_lost_unread(one, event_id) for one in on_old_redis):
            yield event_id


def _was_notified(evidence: Evidence, on_loss: OnLoss, direct: Direct, losses: Sequence[Period]) -> bool:
    """Return whether ``on_loss`` was called in time for this lost event.

    A late call is acceptable during a split brain, when later entries can arrive from one Redis while the event is on
    the other.
    """
    first_loss = min(losses)
    if first_loss in evidence.split:
        began, _ = first_loss
        return on_loss.was_notified_since(began)
    return on_loss.was_notified_of_direct(direct, losses)


def _passed_in_shard(evidence: Evidence, heard: Iterable[tuple[str, str]]) -> set[str]:
    """Return the IDs of the direct events that the subscription has read past.

    A subscription reads each shard in order, so receiving an entry means it has passed all earlier ones in that shard.
    """
    furthest = _furthest_by_scan(evidence, heard)
    sent = evidence.sent.values()
    return {one.event_id for one in sent if _has_passed(evidence, furthest, one.entry_id, one.event_id)}


def _furthest_by_scan(evidence: Evidence, heard: Iterable[tuple[str, str]]) -> dict[float, tuple[int, int]]:
    """Map each scan to the highest entry ID in it that the subscription received."""
    furthest: dict[float, tuple[int, int]] = {}
    for entry_id, event_id in heard:
        order = entry_order(entry_id)
        for scan in evidence.sightings.get((entry_id, event_id), ()):
            furthest[scan] = max(order, furthest.get(scan, order))
    return furthest


def _has_passed(evidence: Evidence, furthest: dict[float, tuple[int, int]], entry_id: str, event_id: str) -> bool:
    scans = evidence.sightings.get((entry_id, event_id), ())
    return any(entry_order(entry_id) < furthest.get(scan, (0, 0)) for scan in scans)


def verify_projection(history: History) -> Iterator[Remark]:
    """Verify the projected state of each process."""
    evidence = history.evidence
    rows = {id_: row for id_, row in evidence.rows.items() if _is_of(evidence.projected, row.channel)}
    ids = {(row.channel, (row.sequence, mark_of(event_id))): event_id for event_id, row in rows.items()}
    on_new_redis = {event_id for (_, event_id), is_new in evidence.is_on_new_redis.items() if is_new}
    # Use the scans too: unlike a projection, a subscription skips resent events that predate its start.
    on_new_redis |= {event_id for (_, event_id), scans in evidence.sightings.items() if scans[-1] > evidence.moved}
    for process, states in evidence.states.items():
        applied, excused = surviving_state(history, [(channel, one) for channel in states for one in states[channel]])
        yield from (Case("projection", process, event_id, excuse) for event_id, excuse in excused)
        got = [ids.get((channel, one), f"{channel}#{one.sequence}") for channel, one in applied]
        yield from once_in_order(history, "projection", process, (("", event_id) for event_id in got))

        # A projection must apply an event only once, even if it is recorded again under another sequence number.
        undone = [event_id for event_id, excuse in excused if excuse is Excuse.UNDONE]
        have = collections.Counter([*dict.fromkeys(got), *undone])
        for event_id, times in have.items():
            if times > 1:
                about = f"{process} has applied {rows.get(event_id, 'it')} again when it was recorded again"
                yield Finding("projection", "duplicated", event_id, about)

        for event_id, row in rows.items():
            # The retention period starts at publication, which a pause can delay until well after the event is
            # recorded.
            first_sent = history.first_sent(event_id, row.sequence)
            is_owed = max(row.created, first_sent) >= evidence.projected_from or event_id in on_new_redis
            if is_owed:
                yield Case("projection", process, event_id)
            if event_id in have:
                continue
            if is_owed:
                yield Finding("projection", "lost", event_id, f"{process} lacks {row}")
            else:
                yield Case("projection", process, event_id, Excuse.LEFT_BEHIND)


def _is_of(stream: str, channel: str) -> bool:
    return channel.partition(":")[0] == stream
