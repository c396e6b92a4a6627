"""Findings about stopped, failing and lagging consumers.

``group.behind`` is the consumer lag in seconds. A channel is *held* while it is waiting for a database lock.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.failed_attempts import Wait
from zzol_relay.base.deployment.sql.heartbeat import Failing, HeldChannels
from zzol_relay.operations.diagnosis import Finding, is_silent
from zzol_relay.operations.diagnosis.retries import (
    consumer_blocks,
    holds_live_events,
    repeatedly_interrupted,
    waiting_by_consumer,
)
from zzol_relay.operations.diagnosis.thresholds import (
    CONSUMER_LAG_SECONDS,
    LATE_CRITICAL_SECONDS,
    LATE_WARNING_SECONDS,
    MIN_REPORTED_FAILURES,
)
from zzol_relay.operations.formatting import first_five, format_count, format_duration
from zzol_relay.operations.slow_handlers import slow_handlers

if TYPE_CHECKING:
    from zzol_relay.operations.sample import Sample

_MAX_CLOCK_SKEW_SECONDS = 60.0
"""Safety margin for the suggested ``republish --since`` time.

The time comes from an entry ID, which uses the Redis clock, but ``republish`` compares it with database timestamps.
"""


def check_stopped_consumers(sample: Sample) -> Iterator[Finding]:
    """Report consumers that no process is running, allowing ``LATE_WARNING_SECONDS`` for a restart."""
    if sample.overview is None or sample.redis is None or sample.is_another_redis:
        return
    for name, seconds in sorted(sample.unattended.items()):
        is_paused = any(pause.covers("consumer", name) for pause in sample.pauses)
        if seconds > LATE_WARNING_SECONDS and not is_paused:
            keys = first_five(list(sample.redis.shards_of(name)))
            yield Finding(
                f"no-consumer:{name}", "critical" if seconds > LATE_CRITICAL_SECONDS else "warning",
                f"No process runs the consumer {name}. Its events have waited for {format_duration(seconds)}.",
                "Start your application, or a worker with it: 'zzol-relay worker MODULE:NAME'. If you have removed the"
                f" consumer for good, run 'XGROUP DESTROY KEY {name}' in Redis for each key: {keys}.",
                link="#streams",
            )  # fmt: skip


def check_consumers(sample: Sample, settings: Settings) -> Iterator[Finding]:
    dead = sample.overview.backlog.consumer_dead_letters if sample.overview is not None else {}
    if dead:
        yield Finding(
            "consumer-dead-letters", "warning",
            f"Consumer dead letters: {format_count(sum(dead.values()))} ({', '.join(sorted(dead))}).",
            "Open them, read the error, and fix the handler or its data. Then replay them. If the error is"
            " 'declined', a replay does not help: make the change by hand if you still need it, and discard the"
            " dead letter.",
            link="consumer-dead-letters",
        )  # fmt: skip
    for name, number in sorted(dead.items()):
        if consumer_blocks(sample, settings, name):
            yield Finding(
                f"consumer-blocked:{name}", "critical",
                f"Consumer dead letters that block channels: {format_count(number)} ({name}).",
                "Replay or discard them. Later events of their channels wait because the consumer's on_dead_letter is"
                " \"block\".",
                link="consumer-dead-letters",
            )  # fmt: skip
    yield from _held_channels(sample, settings)
    yield from _full_consumers(sample, settings)
    interrupted = repeatedly_interrupted(sample)
    shards = sample.redis.streams if sample.redis is not None else ()
    groups = [group for shard in shards for group in shard.groups]
    for name in sorted({group.name for group in groups}):
        behind = max(group.behind for group in groups if group.name == name)
        if behind > CONSUMER_LAG_SECONDS and not any(pause.covers("consumer", name) for pause in sample.pauses):
            waiting = sum(group.pending + (group.lag or 0) for group in groups if group.name == name)
            yield Finding(
                f"lag:{name}", "warning",
                f"The consumer {name} is {format_duration(behind)} behind. Waiting entries: {format_count(waiting)}.",
                _lag_advice(sample, settings, name) + _ignored_entries_advice(sample, settings, name), link="#streams",
            )  # fmt: skip
    for name, failing in sorted(_most_failed(sample, settings).items()):
        has_own_finding = any(each.event_id == failing.event_id for each in interrupted.get(name, ()))
        if failing.attempts >= MIN_REPORTED_FAILURES and not has_own_finding:
            yield Finding(
                f"failing:{name}", "warning",
                f"The consumer {name} has failed {failing.attempts} times in a row on event {failing.event_id}:"
                f" {failing.error.rstrip('.')}.",
                "Fix the handler, its data, or the service that it calls. The event is tried again automatically. If it"
                " has become a dead letter, replay it.",
                link=f"retries?consumer={name}",
            )  # fmt: skip


def _lag_advice(sample: Sample, settings: Settings, name: str) -> str:
    """Return advice for a lagging consumer. Suggest more capacity only if nothing is blocking its events."""
    running = [each for each in sample.instances if not is_silent(each, settings)]
    if any(name in each.heartbeat.slow for each in running):
        return "Look at its slow handler first: a call has not returned, and later events wait for it."
    retries = repeatedly_interrupted(sample).get(name, []) + waiting_by_consumer(sample, Wait.ASKED).get(name, [])
    if holds_live_events(sample, settings, name, retries):
        return "Look at its retries first: some of them hold up their channels."
    if any(consumer == name for consumer, _ in sample.held_by_replays):
        return "Wait for its replay first: it holds up the live events of some channels."
    failing = {each.failing[name].event_id for each in running if name in each.failing}
    replays = {each.event_id for each in retries if each.is_replay}
    if failing - replays:
        return (
            "Look at its retries first: a failing event holds up the later events of its channel. Fix the cause of the"
            " error, or discard the event if nobody needs it."
        )
    dead = sample.overview.backlog.consumer_dead_letters if sample.overview is not None else {}
    if name in dead and consumer_blocks(sample, settings, name):
        return "Replay or discard its dead letters first: they block their channels."
    if any(name in each.heartbeat.held for each in running):
        return "Look for the open transaction first: it holds up some of this consumer's channels."
    return (
        "Check that a process with this consumer is running. If so, make its handler faster, start more"
        " processes, or give the stream more shards."
    )


def _ignored_entries_advice(sample: Sample, settings: Settings, name: str) -> str:
    """Return extra advice for a lagging consumer that ignores most of its stream's entries.

    This isn't a separate finding, because ignored entries accumulate only while the consumer lags.
    """
    running = [each for each in sample.instances if not is_silent(each, settings)]
    if not any(name in each.heartbeat.ignoring for each in running):
        return ""
    return (
        " This consumer ignores most entries of a busy stream. Redis keeps them while an earlier event of their shard"
        " waits, and can run out of memory. Move frequent direct events to a separate stream with a short retention"
        " and without groups=True. See docs/guides/direct.md."
    )


def check_skipped_versions(sample: Sample) -> Iterator[Finding]:
    skipped = sample.redis.skipped if sample.redis is not None else ()
    for name in sorted({each.consumer for each in skipped}):
        shards = [each for each in skipped if each.consumer == name]
        count = sum(each.count for each in shards)
        oldest = min(shards, key=lambda each: each.since)
        # Other programs may use entry IDs that aren't timestamps, so clamp the time to the present.
        since = datetime.fromtimestamp(min(oldest.since, sample.at) - _MAX_CLOCK_SKEW_SECONDS, UTC)
        yield Finding(
            f"skipped:{name}", "warning",
            f"Events of a newer version that the consumer {name} has skipped: {format_count(count)}."
            f" One is {oldest.type} in version {oldest.version}.",
            "Roll out a consumer that knows the version. Wait until the stream's retention and dedup_window have"
            " passed, then send recorded events again:"
            f" 'zzol-relay republish --since {since:%Y-%m-%dT%H:%M:%S} --include-trimmed'. Direct events cannot be"
            " sent again. This warning ends a day after the last skipped event, also if you have sent them again."
            " See docs/guides/change-an-event.md.",
            link="#streams",
        )  # fmt: skip


def _held_channels(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each.heartbeat for each in sample.instances if not is_silent(each, settings)]
    for name in sorted({name for each in running for name in each.held}):
        reports = [each.held[name] for each in running if name in each.held]
        replaying = {channel for consumer, channel in sample.held_by_replays if consumer == name}
        reports = [_without_channels(report, replaying) for report in reports]
        count = sum(report.count for report in reports)
        if not count:
            continue
        longest = max((report for report in reports if report.count), key=lambda report: report.seconds)
        yield Finding(
            f"held:{name}", "warning",
            f"An open transaction has held channels of the consumer {name} for {format_duration(longest.seconds)}."
            f" Channels that wait: {format_count(count)} ({', '.join(longest.examples[:3])}).",
            "Its process may have vanished. Find it with 'SELECT trx_mysql_thread_id, trx_started FROM"
            " information_schema.innodb_trx ORDER BY trx_started'. If it is no handler or backup that still runs, end"
            " it with 'KILL <id>'. The events then go on by themselves.",
        )  # fmt: skip


def _without_channels(report: HeldChannels, channels: set[str]) -> HeldChannels:
    examples = [channel for channel in report.examples if channel not in channels]
    removed = len(report.examples) - len(examples)
    return HeldChannels(count=report.count - removed, examples=examples, seconds=report.seconds)


def _full_consumers(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each.heartbeat for each in sample.instances if not is_silent(each, settings)]
    for name in sorted({name for each in running for name in each.full}):
        count = sum(each.full.get(name, 0) for each in running)
        yield Finding(
            f"full:{name}", "warning",
            f"The consumer {name} has stopped reading, because too many of its channels wait: {format_count(count)}."
            " So the events of its other channels wait too, in Redis.",
            "See what they wait for with 'zzol-relay retries list'. The consumer reads on when they go on, or when you"
            " discard their events. To let more channels wait, raise consumer_capacity.",
        )  # fmt: skip


def check_slow_handlers(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each for each in sample.instances if not is_silent(each, settings)]
    for slow in slow_handlers(running):
        yield Finding(slow.name, "warning", slow.problem, slow.advice, link="#consumers")


def _most_failed(sample: Sample, settings: Settings) -> dict[str, Failing]:
    """Return, for each consumer, the event with the most failed attempts in any running process."""
    worst: dict[str, Failing] = {}
    for instance in sample.instances:
        if not is_silent(instance, settings):
            for name, failing in instance.failing.items():
                worst[name] = max(worst.get(name, failing), failing, key=lambda each: each.attempts)
    return worst
