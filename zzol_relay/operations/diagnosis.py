"""Decides what is wrong with a deployment and what to do about it.

The dashboard, ``zzol-relay status`` and ``relay.diagnose()`` all show these findings. Nothing here does any I/O.

``redis_standing`` is the role of a process's Redis during a migration: current, next or retired. ``group.behind`` is
consumer lag in seconds, and a held channel waits for a database lock.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Literal

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.failed_attempts import WAITS_FOR_RELEASE, Wait, WaitingEvent
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.deployment.sql.heartbeat import Failing, HeldChannels
from zzol_relay.base.deployment.sql.instances import MAX_INSTANCES, Instance
from zzol_relay.base.redis.client_limit import is_client_limit
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.operations.disagreements import deployment_settings, disagreements
from zzol_relay.operations.formatting import first_five, format_count, format_duration
from zzol_relay.operations.redis_connections import connection_advice
from zzol_relay.operations.slow_handlers import slow_handlers
from zzol_relay.operations.sql.statistics import MAX_BLOCK_CHECKS, MAX_RETRIES, MAX_WAITING

if TYPE_CHECKING:
    from zzol_relay.operations.sample import Sample


Level = Literal["critical", "warning", "notice"]
ProcessState = Literal["live", "not ready", "hung", "silent"]

_LEVELS: tuple[Level, ...] = ("critical", "warning", "notice")
_LATE_WARNING_SECONDS = 30.0
_LATE_CRITICAL_SECONDS = 300.0
_CONSUMER_LAG_SECONDS = 60.0
_MAX_UNVERIFIED_SECONDS = 60.0
_CLEANUP_OVERDUE_SECONDS = 26 * 3600.0
_CLEANUP_BUSY_RATIO = 0.5
"""A cleanup that is busy for this fraction of its period would fall behind at twice the event rate."""
_MEMORY_WARNING_RATIO = 0.9
_CLIENTS_WARNING_RATIO = 0.9
_MAX_REDIS_MOVE_SECONDS = 15 * 60.0
"""A rolling deploy is over by then. Processes that still disagree about their Redis are a mistake."""
_RETIRED_WORKER_GRACE_SECONDS = 60.0
"""A retired Redis has no worker. If it has one again, the move was probably a mistake."""
_MAX_CLOCK_SKEW_SECONDS = 60.0
"""``republish`` goes by the clock of the database, and the id of an entry by that of Redis."""
_MIN_REPORTED_FAILURES = 3
"""Fewer failures of a consumer are not reported, because they often go away on their own."""


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """One problem and the advice how to solve it.

    ``name`` identifies the kind of problem. ``link`` is a page of the dashboard that shows more, ``command`` a shell
    command that solves the problem; both may be empty.
    """

    name: str
    level: Level
    problem: str
    advice: str
    link: str = ""
    command: str = ""


def diagnose(sample: Sample, settings: Settings) -> list[Finding]:
    """Everything that is wrong, the worst first. An empty list means that all is well."""
    if sample.schema_fault is not None:
        return [
            Finding(
                "schema", "critical", f"The relay's tables do not fit this release: {sample.schema_fault}.",
                "Run 'zzol-relay migrate'. Until then, no event can be recorded or published.",
            )
        ]  # fmt: skip
    settings = deployment_settings(sample, settings)
    found = [
        *_servers(sample),
        *_client_limit(sample, settings),
        *_procedures(sample),
        *_streams(sample),
        *_lossy_failovers(sample, settings),
        *_other_redis(sample, settings),
        *_redis_move(sample, settings),
        *_pauses(sample, settings),
        *_processes(sample, settings),
        *_overload(sample, settings),
        *_layouts(sample, settings),
        *_events(sample, settings),
        *_cleanup(sample),
        *_losses(sample, settings),
        *_retries(sample),
        *_retry_later_waits(sample),
        *_interruptions(sample),
        *_stopped_consumers(sample),
        *_slow_handlers(sample, settings),
        *_consumers(sample, settings),
        *_replays(sample, settings),
        *_held_by_replays(sample),
        *_skipped_versions(sample),
        *_unhandled(sample, settings),
        *_projections(sample, settings),
        *_suspicions(sample, settings),
        *_disagreements(sample, settings),
        *_unchecked_in_redis(sample),
        *_unchecked_in_database(sample, settings),
    ]
    return sorted(found, key=lambda finding: _LEVELS.index(finding.level))


def group_by_advice(findings: Iterable[Finding]) -> list[list[Finding]]:
    """Group findings by level and advice, so that each advice is shown once. Keeps their order."""
    groups: dict[tuple[Level, str], list[Finding]] = {}
    for finding in findings:
        groups.setdefault((finding.level, finding.advice), []).append(finding)
    return list(groups.values())


def is_well(findings: Iterable[Finding]) -> bool:
    """Whether nothing is wrong. A loss that was repaired is only informational."""
    return all(finding.name == "repaired" for finding in findings)


def process_state(instance: Instance, settings: Settings) -> ProcessState:
    """The state that a process reported with its last heartbeat, or ``silent`` if that was long ago."""
    if is_silent(instance, settings):
        return "silent"
    health = instance.heartbeat.health
    if not health.live:
        return "hung"
    if not health.ready:
        return "not ready"
    return "live"


def is_silent(instance: Instance, settings: Settings) -> bool:
    """Whether a process has sent no heartbeat for so long that it has probably died. Its row is kept for a day."""
    return instance.is_silent(settings.heartbeat_interval)


def _servers(sample: Sample) -> Iterator[Finding]:
    if sample.database_error is not None:
        yield Finding(
            "database", "critical", f"The database does not answer: {sample.database_error.rstrip('.')}.",
            "Bring MySQL back. Until then, your application cannot commit either. Committed events are safe, and the"
            " relay continues without a restart.",
        )  # fmt: skip
    if sample.redis_error is not None and not is_client_limit(sample.redis_error):
        yield Finding(
            "redis", "critical", f"Redis does not answer: {sample.redis_error.rstrip('.')}.",
            "Bring Redis back. Do not restart anything else. Events wait in the outbox and are then sent in order; none"
            " is lost. Until then, direct events are refused.",
        )  # fmt: skip
    redis = sample.redis
    if redis is not None and redis.policy not in ("", "noeviction"):
        yield Finding(
            "eviction", "warning", f"Redis may delete keys when its memory is full (maxmemory-policy {redis.policy}).",
            "Set maxmemory-policy to noeviction. Otherwise events can get lost, doubled or out of order.",
        )  # fmt: skip
    if redis is not None and redis.limit and redis.memory > _MEMORY_WARNING_RATIO * redis.limit:
        yield Finding(
            "memory", "warning", f"Redis uses {redis.memory / redis.limit:.0%} of its maxmemory.",
            "Give Redis more memory, or shorten the retention of your streams. When its memory is full, Redis refuses"
            " writes, and events wait in the outbox.",
        )  # fmt: skip


def _client_limit(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each for each in sample.instances if not is_silent(each, settings)]
    if sample.redis_error is not None and is_client_limit(sample.redis_error):
        problem = f"Redis does not answer: {sample.redis_error.rstrip('.')}."
        yield Finding("redis", "critical", problem, connection_advice(running))
    redis = sample.redis
    if redis is not None and redis.max_clients and redis.clients > _CLIENTS_WARNING_RATIO * redis.max_clients:
        yield Finding(
            "maxclients", "warning",
            f"Redis has {redis.clients:,} connections, and refuses new ones at maxclients {redis.max_clients:,}.",
            connection_advice(running),
        )  # fmt: skip


def _unchecked_in_redis(sample: Sample) -> Iterator[Finding]:
    is_info_denied = sample.redis is not None and not sample.redis.version
    checks = (
        ("shared-streams", "whether another deployment uses the same streams", sample.neighbours_error),
        ("other-redis", "whether the processes use this Redis", sample.identity_error),
        ("memory", "the memory and the connections of Redis", "this user may not run INFO" if is_info_denied else None),
    )
    for name, subject, error in checks:
        if error is not None:
            yield Finding(
                f"unchecked:{name}", "warning", f"Not checked: {subject} ({error.rstrip('.')}).",
                "Try again. If this stays, compare this user's privileges with docs/reference/grants.md.",
            )  # fmt: skip


def _unchecked_in_database(sample: Sample, settings: Settings) -> Iterator[Finding]:
    overview = sample.overview
    if overview is None:
        return
    if overview.is_blocked_partial and _outbox_blocks(sample, settings):
        yield Finding(
            "unchecked:blocked", "warning",
            f"Not checked: whether the outbox's dead letters after the first {MAX_BLOCK_CHECKS} block their channels.",
            "Assume that they do. Replay or discard them.", link="dead-letters",
        )  # fmt: skip
    if len(sample.instances) >= MAX_INSTANCES and not any(is_silent(each, settings) for each in sample.instances):
        yield Finding(
            "unchecked:processes", "warning", f"Not checked: the processes after the first {MAX_INSTANCES:,}.",
            "Watch the metrics and the health probes of each process.", link="#instances",
        )  # fmt: skip
    left_out = []
    if sum(overview.retrying.values()) >= MAX_RETRIES:
        left_out.append(f"the retries after the first {MAX_RETRIES:,}")
    if len(overview.waiting) >= MAX_WAITING:
        left_out.append(f"the reasons and ages of waiting events after the first {MAX_WAITING:,}")
    if left_out:
        yield Finding(
            "unchecked:retries", "warning", f"Not checked: {', and '.join(left_out)}.",
            "More consumers may be affected. Look at each with 'zzol-relay retries list --consumer NAME'.",
            link="retries",
        )  # fmt: skip


def _procedures(sample: Sample) -> Iterator[Finding]:
    calls = sample.failing_calls
    if calls is not None:
        level: Level = "critical" if calls.is_certain else "warning"
        yield Finding("procedures", level, _as_sentence(calls.found), _as_sentence(calls.steps))


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def _streams(sample: Sample) -> Iterator[Finding]:
    shards = sample.redis.streams if sample.redis is not None else ()
    for stream in shards:
        if stream.unknown_format:
            yield Finding(
                f"format:{stream.key}", "critical", f"A later release has written to a shard: {stream.unknown_format}.",
                "Upgrade all processes, and do not delete the key. Processes of this release leave the shard alone, and"
                " its events wait. The other shards go on.",
                link="#streams",
            )  # fmt: skip
        if stream.fault:
            yield Finding(
                f"shard:{stream.key}", "critical", f"A shard cannot take events: the key {stream.fault}.",
                "Stop the program that wrote this key, and rename or delete the key. The events of this shard wait"
                " until then. The other shards go on.",
                link="#streams",
            )  # fmt: skip
    others = [f"{each.database}, streams {', '.join(sorted(each.streams))}" for each in sample.neighbours]
    if others:
        yield Finding(
            "shared-streams", "warning",
            "Another deployment has used the same streams in this Redis in the last hour:"
            f" {first_five(others, '; ')}.",
            "Each gets the events of the other. Give each deployment its own key_prefix or its own Redis. If you"
            " record with SQL, a new key_prefix also needs 'zzol-relay sql-api install --change'. If they are"
            " services that share streams on purpose, give each its own name in the setting source.",
        )  # fmt: skip
    for conflict in sample.conflicts:
        yield Finding("shared-streams", "warning", conflict.problem, conflict.advice)


def _lossy_failovers(sample: Sample, settings: Settings) -> Iterator[Finding]:
    """Report that the database has lost commits in a failover or restore (a "setback"), or may have."""
    running = [each for each in sample.instances if not is_silent(each, settings)]
    reasons = {each.heartbeat.setback_waits for each in running} - {""}
    for reason in sorted(reasons):
        yield Finding(
            "setback", "critical", f"The database may have gone back: {reason.rstrip('.')}.",
            "Do what this message says. The worker then goes on without a restart, and sends the events that wait.",
        )  # fmt: skip
    undone = sample.overview.backlog.undone_events if sample.overview is not None else 0
    if undone:
        yield Finding(
            "undone", "critical",
            f"Undone events: {format_count(undone)}. They were sent, and then the database lost their commits.",
            "They may be the only trace of those transactions. Export them, and repeat the transactions or correct"
            " what the events have caused. Then discard them. They do not hold up new events.",
            link="undone", command="zzol-relay undone export > undone.jsonl",
        )  # fmt: skip


def _other_redis(sample: Sample, settings: Settings) -> Iterator[Finding]:
    if sample.is_another_redis:
        running = [each for each in sample.instances if not is_silent(each, settings)]
        yield Finding(
            "other-redis", "warning",
            f"No process uses the Redis that is checked here. They use {_by_redis(running)}.",
            "Correct redis_url where you run this. If that is right, correct key_prefix. Until then, it cannot see what"
            " is wrong in the deployment's Redis.",
            link="#instances",
        )  # fmt: skip


def _by_redis(processes: Iterable[Instance]) -> str:
    """List processes by their Redis: "redis://a/0 (current): app:1, app:2; redis://a/1: cron:1"."""
    names: dict[str, list[str]] = {}
    for each in sorted(processes, key=lambda each: (each.redis_standing != "current", each.name)):
        heartbeat = each.heartbeat
        redis = heartbeat.redis_url or f"the Redis with the id {heartbeat.redis or '(unknown)'}"
        current = " (current)" if each.redis_standing == "current" else ""
        names.setdefault(redis + current, []).append(each.name)
    return "; ".join(f"{redis}: {first_five(some)}" for redis, some in names.items())


def _redis_split_seconds(running: Sequence[Instance], now: float) -> float:
    """For how many seconds at least some of these processes have used the current Redis, and some another one."""
    current = [each.started_at for each in running if each.redis_standing == "current"]
    others = [each.started_at for each in running if each.redis_standing != "current"]
    if not current or not others:
        return 0.0
    return now - max(min(current), min(others)).replace(tzinfo=UTC).timestamp()


def _redis_move(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each for each in sample.instances if not is_silent(each, settings)]
    split_seconds = _redis_split_seconds(running, sample.at)
    current = [each for each in running if each.redis_standing == "current"]
    left_behind = [each for each in running if each.redis_standing == "retired" and "worker" in each.role]
    has_worker_again = _redis_split_seconds([*current, *left_behind], sample.at) > _RETIRED_WORKER_GRACE_SECONDS
    if has_worker_again or split_seconds > _MAX_REDIS_MOVE_SECONDS:
        left = "A Redis that the deployment has left has a worker again. " if has_worker_again else ""
        yield Finding(
            "redis-split", "critical",
            f"{left}For {format_duration(split_seconds)}, processes have used more than one Redis."
            f" {_by_redis(running)}.",
            "Only the current one gets recorded events. Stop the processes with the wrong redis_url, or correct it. The"
            " deployment then uses the Redis of the others, without a restart.",
            link="#instances",
        )  # fmt: skip
        return
    for name in sorted(each.name for each in running if each.redis_standing == "retired"):
        yield Finding(
            f"redis-retired:{name}", "warning",
            f"The process {name} uses a Redis that the deployment has moved away from.",
            "It gets no recorded events, and its direct events do not reach the others. If its redis_url is wrong,"
            " correct it. If it is right, stop the processes of the other Redis, and the deployment moves back. That"
            " needs one process of a release after 1.0.0.",
            link="#instances",
        )  # fmt: skip
    if not any(each.redis_standing == "next" for each in running):
        return
    names = first_five(sorted(each.name for each in current)) or "none"
    # Without any old process, the new ones take over with their next heartbeat.
    nobody_polls = bool(current) and not any("worker" in each.role for each in current)
    warning = "The old Redis has no worker, so recorded events may wait. " if nobody_polls else ""
    yield Finding(
        "redis-move", "warning" if nobody_polls else "notice",
        f"A move to another Redis is under way. Processes that still use the old one: {names}.",
        f"{warning}Stop the processes of the old Redis. The new one then takes over, and gets the recorded events from"
        " the outbox. If you did not plan a move, correct redis_url of the other processes.",
        link="#instances",
    )  # fmt: skip


def _pauses(sample: Sample, settings: Settings) -> Iterator[Finding]:
    for pause in sample.pauses:
        age = max(0.0, sample.at - pause.since.replace(tzinfo=UTC).timestamp())
        refused = "" if pause.kind == "consumer" else "Direct events are refused. "
        ending = "Resume it when the reason is gone."
        if pause.kind == "reshard":
            ending = "The change lifts this pause when it is done. If it was interrupted, run the command below."
        yield Finding(
            f"paused:{pause.name or pause.kind}", "warning",
            f"{pause}. Events have been waiting for up to {format_duration(age)}.", f"{refused}{ending}",
            link="pauses", command=pause.resume_command,
        )  # fmt: skip
    running = [each for each in sample.instances if not is_silent(each, settings)]
    ignoring = [each.name for each in running if not each.heartbeat.respects_pauses]
    if sample.pauses and ignoring:
        yield Finding(
            "pause-ignored", "critical", f"Some processes ignore pauses: {first_five(ignoring)}.",
            "They run release 0.1. Upgrade them, or stop them.", link="#instances",
        )  # fmt: skip


def _retries(sample: Sample) -> Iterator[Finding]:
    retrying = Counter(sample.overview.retrying if sample.overview is not None else {})
    at_least = "at least " if retrying.total() >= MAX_RETRIES else ""
    # These have not failed, and have their own finding.
    retrying -= Counter(_retry_later_counts(sample))
    total = sum(retrying.values())
    if total:
        yield Finding(
            "retries", "warning" if total >= _MIN_REPORTED_FAILURES else "notice",
            f"Events that have failed and will be tried again: {at_least}{total:,}"
            f" ({', '.join(sorted(name or 'publishing' for name in retrying))}).",
            _retries_advice(retrying), link="retries",
        )  # fmt: skip


def _retries_advice(names: Collection[str]) -> str:
    """``names`` are the consumers that have retries, and '' for the outbox."""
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


def _waiting(sample: Sample, why: Wait) -> dict[str, list[WaitingEvent]]:
    """Group the waiting events by consumer. The event that has waited longest comes first."""
    events = sample.overview.waiting if sample.overview is not None else []
    found: dict[str, list[WaitingEvent]] = {}
    for event in sorted(events, key=lambda event: (event.consumer, -event.seconds)):
        if event.why is why:
            found.setdefault(event.consumer, []).append(event)
    return found


def _holds_live_events(sample: Sample, name: str, events: Sequence[WaitingEvent]) -> bool:
    """Whether live events wait behind one of these. They pass a replay, unless the consumer blocks on dead letters."""
    blocks = _consumer_blocks(sample, name)
    return any(blocks or not each.is_replay for each in events)


def _retry_later_counts(sample: Sample) -> dict[str, int]:
    listed = {name: len(events) for name, events in _waiting(sample, Wait.ASKED).items()}
    return listed | (sample.overview.asked if sample.overview is not None else {})


def _retry_later_waits(sample: Sample) -> Iterator[Finding]:
    counts = _retry_later_counts(sample)
    for name, events in _waiting(sample, Wait.ASKED).items():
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
        if not _holds_live_events(sample, name, events):
            held = "the later replays of their channels wait too, but live events go on"
        elif any(each.is_replay for each in events) and not _consumer_blocks(sample, name):
            held += ". A replay holds up only later replays"
        yield Finding(
            f"waiting:{name}", "warning" if longest.seconds > _CONSUMER_LAG_SECONDS else "notice",
            f"Events that wait {why}: {counts[name]:,}, the oldest for"
            f" {format_duration(longest.seconds)}: {longest.reason.rstrip('.')}.",
            f"{remedy} The events then go on by themselves, and never become dead letters for waiting."
            f" Until then, {held}.",
            link=f"retries?consumer={name}",
        )  # fmt: skip


def _interrupted_again(sample: Sample) -> dict[str, list[WaitingEvent]]:
    """The events whose transactions were interrupted repeatedly. One or two lost connections may be coincidence."""
    found = _waiting(sample, Wait.INTERRUPTED)
    again = {name: [each for each in events if each.tries >= _MIN_REPORTED_FAILURES] for name, events in found.items()}
    return {name: events for name, events in again.items() if events}


def _interruptions(sample: Sample) -> Iterator[Finding]:
    for name, events in _interrupted_again(sample).items():
        first = events[0]
        held = "" if _holds_live_events(sample, name, events) else "the later replays of "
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


def _processes(sample: Sample, settings: Settings) -> Iterator[Finding]:
    if sample.overview is None:
        return
    # Sort by name, so that the order of the findings is stable between heartbeats.
    states = [(each, process_state(each, settings)) for each in sorted(sample.instances, key=lambda each: each.name)]
    # A process of a retired Redis delivers nothing, and its own finding says why.
    states = [(each, state) for each, state in states if each.redis_standing != "retired" or state == "silent"]
    running = [instance for instance, state in states if state != "silent"]
    if not any("worker" in instance.role for instance in running):
        yield Finding(
            "no-worker", "critical", "No worker is running.",
            "Start 'zzol-relay worker'. Without one, nothing is retried or cleaned up, and events that could not be"
            " published right after their commit stay unsent. So do scheduled events. Add MODULE:NAME to run your"
            " Python consumers too. If you have started a worker, it cannot write its heartbeat:"
            " 'zzol-relay check --role worker' says why.",
        )  # fmt: skip
    cut_off = [instance.name for instance in running if instance.circuit == "open"]
    if cut_off and sample.redis_error is None:
        yield Finding(
            "circuit", "critical" if len(cut_off) == len(running) else "warning",
            f"Some processes cannot write to Redis, although it answers here: {first_five(cut_off)}.",
            "Check the network, the credentials and redis_url of these processes. They try again every two seconds and"
            " then send everything that waits.",
        )  # fmt: skip
    worker_is_ready = any(state == "live" and _may_poll(instance) for instance, state in states)
    stalled = [(each.name, each.heartbeat.health.problems) for each, state in states if state == "live"]
    stalled = [(name, problems) for name, problems in stalled if problems]
    if stalled and sample.redis_error is None:
        name, problems = stalled[0]
        more = len(stalled) - 1
        others = f" Other processes that cannot deliver: {more}." if more else ""
        yield Finding(
            "stalled", "critical" if len(stalled) == len(running) else "warning",
            f"The process {name} cannot deliver: {'; '.join(problems).rstrip('.')}.{others}",
            "Solve the problem that it names; 'zzol-relay check' helps. Events wait in the outbox, and go on without a"
            " restart.",
            link="#instances",
        )  # fmt: skip
    for instance, state in states:
        reasons = "; ".join(instance.heartbeat.health.reasons or ["no reason given"])
        if state == "hung":
            yield Finding(
                f"health:{instance.name}", "critical", f"The process {instance.name} hangs: {reasons}.",
                "Restart this process. Other workers take over the events that it was working on.",
            )  # fmt: skip
        # If Redis is unavailable, no worker is ready. One finding is enough for that.
        if state == "not ready" and not (sample.redis_error and instance.circuit == "open"):
            yield Finding(
                f"health:{instance.name}", "warning" if worker_is_ready else "critical",
                f"The process {instance.name} is not ready: {reasons}.",
                "If it is just starting or stopping, wait. Otherwise solve the problem that it names.",
            )  # fmt: skip
    if len(running) < len(states):
        yield Finding(
            "silent", "notice",
            f"Processes that ended without signing off in the last 24 h: {len(states) - len(running)}.",
            "If you expected this, do nothing. Other workers have taken over their events. Otherwise find out why they"
            " died, for example by the OOM killer or SIGKILL.",
            link="#instances",
        )  # fmt: skip
    releases = sorted({instance.version for instance in running})
    if len(releases) > 1:
        yield Finding(
            "versions", "notice", f"Several releases of zzol-relay are running: {', '.join(releases)}.",
            "Finish the rollout. Neighbouring releases work together.", link="#instances",
        )  # fmt: skip


def _overload(sample: Sample, settings: Settings) -> Iterator[Finding]:
    names = [each.name for each in sample.instances if each.heartbeat.overloaded and not is_silent(each, settings)]
    if names:
        yield Finding(
            "overload", "warning",
            f"Overloaded processes have refused inputs or new connections in the last minute: {first_five(names)}.",
            "If many clients have just reconnected, wait. Otherwise add servers, let clients send less, or make your"
            " callbacks cheaper. Recorded events are still delivered.",
            link="#instances",
        )  # fmt: skip


def _layouts(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each for each in sample.instances if not is_silent(each, settings)]
    differing = {}
    for each in running:
        for stream, declared in each.heartbeat.declared.streams.items():
            used = each.heartbeat.layouts.get(stream, declared)
            if used != declared:
                differing[stream] = (each.name, declared, used)
    for stream, (name, declared, used) in sorted(differing.items()):
        yield Finding(
            f"shards:{stream}", "notice",
            f"The process {name} declares shards={declared} for the stream {stream}, and uses the deployment's {used}.",
            "Nothing is wrong. To keep the deployment's number, declare it. To change it, run the command below.",
            link="#streams", command=f"zzol-relay reshard {stream} {declared}",
        )  # fmt: skip
    present = {stream: shards for each in running for stream, shards in each.heartbeat.layouts.items()}
    mismatched = [
        f"{each.name} ({stream})"
        for each in running
        for stream, declared in each.heartbeat.declared.streams.items()
        if not each.heartbeat.follows_layouts and present.get(stream, declared) != declared
    ]
    if mismatched:
        yield Finding(
            "shards-ignored", "critical",
            f"Some processes use another number of shards than the deployment: {first_five(mismatched)}.",
            "They run an earlier release, so their readers miss events, and their events get out of order. Stop them,"
            " or upgrade them.",
            link="#instances",
        )  # fmt: skip
    kept = sorted(name for name, seconds in sample.keeps.items() if seconds > settings.retention)
    earlier = _earlier_workers(running)
    if kept and earlier:
        yield Finding(
            "keep-ignored", "warning",
            f"Some workers ignore keep of the streams {first_five(kept)}: {first_five(earlier)}.",
            "They run an earlier release. Upgrade or stop them before the next cleanup. Otherwise it deletes events"
            " that are older than the setting retention, and clients that have missed these must load their state"
            " again.",
            link="#instances",
        )  # fmt: skip


def _losses(sample: Sample, settings: Settings) -> Iterator[Finding]:
    if sample.overview is None:
        return
    backlog = sample.overview.backlog
    loss = backlog.data_loss
    if loss is not None:
        why = f"They are not sent again automatically, because {loss.why}. " if loss.why else ""
        yield Finding(
            "data-loss", "critical",
            f"Redis lost events that it had acknowledged. This was found {format_duration(loss.age)} ago.",
            f"{why}Run the command below. It sends the missing events again, behind newer ones. Consumers skip those"
            " that they have handled; projections and subscriptions do not. If nobody needs the events,"
            " run 'zzol-relay dismiss-loss' instead.",
            link="loss",
            command=loss.remedy,
        )  # fmt: skip
    repaired = backlog.repaired
    if repaired is not None:
        streams = sorted({logical_stream(key) for key in repaired.stream_keys})
        yield Finding(
            "repaired", "notice",
            f"Recorded events that Redis lost, and that the relay took from the outbox again"
            f" {format_duration(repaired.age)} ago: {repaired.events:,} ({first_five(streams)}).",
            "You need not do anything: the worker sends them in order. Direct events of that time are gone. If you did"
            " not expect a restart or a failover of Redis, find out why it happened.",
            link="#streams",
        )  # fmt: skip
    workers = [each for each in sample.instances if _may_poll(each) and not is_silent(each, settings)]
    # Other findings explain it if no worker runs, or none reaches the current Redis.
    can_check = sample.redis_error is None and any(each.circuit != "open" for each in workers)
    if backlog.unverified_age > _MAX_UNVERIFIED_SECONDS and can_check:
        earlier = _earlier_workers(workers)
        is_critical = backlog.unverified_age > _LATE_CRITICAL_SECONDS and not earlier
        if earlier:
            advice = f"Upgrade or stop the workers that run an earlier release: {first_five(earlier)}."
        else:
            advice = (
                "Search the workers' logs for 'loss-check', and run 'zzol-relay check --role worker'. The check then"
                " catches up by itself."
            )
        yield Finding(
            "unverified", "critical" if is_critical else "warning",
            f"No worker has looked for the published events in Redis for {format_duration(backlog.unverified_age)}. A"
            " loss would not be repaired.",
            advice,
            link="#instances",
        )  # fmt: skip


def _may_poll(instance: Instance) -> bool:
    return "worker" in instance.role and instance.redis_standing == "current"


def _earlier_workers(running: Iterable[Instance]) -> list[str]:
    """The workers of earlier releases, which support neither the loss check nor ``keep``."""
    return [each.name for each in running if "worker" in each.role and not each.heartbeat.repairs_losses]


def _events(sample: Sample, settings: Settings) -> Iterator[Finding]:
    overview = sample.overview
    if overview is None:
        return
    age = overview.backlog.oldest_unpublished_age or 0.0
    if age > _LATE_WARNING_SECONDS and sample.redis_error is None:
        if any(pause.kind != "consumer" for pause in sample.pauses):
            advice = "Publishing is paused. If events of other streams wait too, read the workers' logs."
        else:
            advice = (
                "If the number falls, wait: the poller is sending them. If not, look for retries and for dead letters"
                " that block a channel, and read the workers' logs."
            )
        yield Finding(
            "late", "critical" if age > _LATE_CRITICAL_SECONDS else "warning",
            f"Events waiting for Redis: {format_count(sample.now.backlog)}, the oldest for {format_duration(age)}.",
            advice, link="retries",
        )  # fmt: skip
    late = overview.backlog.scheduled_late
    if late > _LATE_WARNING_SECONDS:
        yield Finding(
            "scheduled-late", "warning", f"Scheduled events are late, by up to {format_duration(late)}.",
            "Check that a worker runs. Its log says if an open transaction holds up their channel.", link="scheduled",
        )  # fmt: skip
    dead = overview.backlog.by_status.get(Status.DEAD_LETTER.value, 0)
    if dead:
        yield Finding(
            "dead-letters", "warning", f"Dead letters in the outbox: {format_count(dead)}.",
            "Open them, read the error and fix its cause. Then replay them. Nothing sends them automatically.",
            link="dead-letters",
        )  # fmt: skip
    if overview.blocked and _outbox_blocks(sample, settings):
        yield Finding(
            "blocked", "critical", f"Channels blocked by a dead letter: {overview.blocked}.",
            "Replay or discard the dead letters of these channels. Their later events wait because on_dead_letter is"
            " \"block\".",
            link="dead-letters",
        )  # fmt: skip


def _outbox_blocks(sample: Sample, settings: Settings) -> bool:
    declared = (each.heartbeat.declared.on_dead_letter for each in sample.instances)
    return "block" in {settings.on_dead_letter, *declared}


def _cleanup(sample: Sample) -> Iterator[Finding]:
    overview = sample.overview
    if overview is None:
        return
    if overview.cleanup_age is not None and overview.cleanup_age > _CLEANUP_OVERDUE_SECONDS:
        yield Finding(
            "cleanup", "warning",
            f"The last cleanup finished {format_duration(overview.cleanup_age)} ago. The tables grow.",
            "Check that a worker is running, and search its log for 'cleanup'. To clean up now, run 'zzol-relay"
            " cleanup'. If a cleanup is running and takes this long, raise cleanup_share.",
        )  # fmt: skip
    load = overview.cleanup_load
    if load is not None and load.worked > _CLEANUP_BUSY_RATIO * load.period:
        yield Finding(
            "cleanup-slow", "warning",
            f"The cleanup needs {load.worked / load.period:.0%} of its time: it took {format_duration(load.worked)} for"
            f" the rows of {format_duration(load.period)}. Above 100%, it never catches up, and the tables grow.",
            "Raise cleanup_share in all workers. Twice the share halves the time, and slows your commits more while the"
            " cleanup runs. If it is 1 already, raise cleanup_batch, or give the database more memory. The next daily"
            " cleanup measures again.",
        )  # fmt: skip


def _unhandled(sample: Sample, settings: Settings) -> Iterator[Finding]:
    """Warn before the cleanup deletes unhandled events. Its wait for a group is limited, even for a paused one."""
    from zzol_relay.cleanup.sql.store import max_hold_seconds

    left: dict[str, float] = {}
    shards = sample.redis.streams if sample.redis is not None else ()
    for shard in shards:
        hold = max_hold_seconds(settings, sample.keeps.get(logical_stream(shard.key), 0.0))
        for group in shard.groups:
            if group.behind > hold / 2:
                left[group.name] = min(hold - group.behind, left.get(group.name, hold))
    for name, seconds in sorted(left.items()):
        when = f"In {format_duration(seconds)}" if seconds > 0 else "Now"
        yield Finding(
            f"unhandled:{name}", "warning" if seconds > 0 else "critical",
            f"{when} the cleanup may delete events that the consumer {name} has not handled. Then only Redis has them.",
            "Let the consumer catch up, or give its stream a longer keep. If nobody uses the group any more, delete it"
            " with XGROUP DESTROY on each shard.",
            link="#streams",
        )  # fmt: skip


def _stopped_consumers(sample: Sample) -> Iterator[Finding]:
    """Report consumers that no process runs. A restart within ``_LATE_WARNING_SECONDS`` is not reported."""
    if sample.overview is None or sample.redis is None or sample.is_another_redis:
        return
    for name, seconds in sorted(sample.unattended.items()):
        is_paused = any(pause.covers("consumer", name) for pause in sample.pauses)
        if seconds > _LATE_WARNING_SECONDS and not is_paused:
            keys = first_five(list(sample.redis.shards_of(name)))
            yield Finding(
                f"no-consumer:{name}", "critical" if seconds > _LATE_CRITICAL_SECONDS else "warning",
                f"No process runs the consumer {name}. Its events have waited for {format_duration(seconds)}.",
                "Start your application, or a worker with it: 'zzol-relay worker MODULE:NAME'. If you have removed the"
                f" consumer for good, run 'XGROUP DESTROY KEY {name}' in Redis for each key: {keys}.",
                link="#streams",
            )  # fmt: skip


def _consumers(sample: Sample, settings: Settings) -> Iterator[Finding]:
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
        if _consumer_blocks(sample, name):
            yield Finding(
                f"consumer-blocked:{name}", "critical",
                f"Consumer dead letters that block channels: {format_count(number)} ({name}).",
                "Replay or discard them. Later events of their channels wait because the consumer's on_dead_letter is"
                " \"block\".",
                link="consumer-dead-letters",
            )  # fmt: skip
    yield from _held_channels(sample, settings)
    yield from _full_consumers(sample, settings)
    interrupted = _interrupted_again(sample)
    shards = sample.redis.streams if sample.redis is not None else ()
    groups = [group for shard in shards for group in shard.groups]
    for name in sorted({group.name for group in groups}):
        behind = max(group.behind for group in groups if group.name == name)
        if behind > _CONSUMER_LAG_SECONDS and not any(pause.covers("consumer", name) for pause in sample.pauses):
            waiting = sum(group.pending + (group.lag or 0) for group in groups if group.name == name)
            yield Finding(
                f"lag:{name}", "warning",
                f"The consumer {name} is {format_duration(behind)} behind. Waiting entries: {format_count(waiting)}.",
                _lag_advice(sample, settings, name) + _ignored_entries_advice(sample, settings, name), link="#streams",
            )  # fmt: skip
    for name, failing in sorted(_most_failed(sample, settings).items()):
        has_own_finding = any(each.event_id == failing.event_id for each in interrupted.get(name, ()))
        if failing.attempts >= _MIN_REPORTED_FAILURES and not has_own_finding:
            yield Finding(
                f"failing:{name}", "warning",
                f"The consumer {name} has failed {failing.attempts} times in a row on event {failing.event_id}:"
                f" {failing.error.rstrip('.')}.",
                "Fix the handler, its data, or the service that it calls. The event is tried again automatically. If it"
                " has become a dead letter, replay it.",
                link=f"retries?consumer={name}",
            )  # fmt: skip


def _lag_advice(sample: Sample, settings: Settings, name: str) -> str:
    """Name what the consumer's events wait for. More capacity helps only if nothing holds them up."""
    running = [each for each in sample.instances if not is_silent(each, settings)]
    if any(name in each.heartbeat.slow for each in running):
        return "Look at its slow handler first: a call has not returned, and later events wait for it."
    retries = _interrupted_again(sample).get(name, []) + _waiting(sample, Wait.ASKED).get(name, [])
    if _holds_live_events(sample, name, retries):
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
    if name in dead and _consumer_blocks(sample, name):
        return "Replay or discard its dead letters first: they block their channels."
    if any(name in each.heartbeat.held for each in running):
        return "Look for the open transaction first: it holds up some of this consumer's channels."
    return (
        "Check that a process with this consumer is running. If so, make its handler faster, start more"
        " processes, or give the stream more shards."
    )


def _ignored_entries_advice(sample: Sample, settings: Settings, name: str) -> str:
    """An addition to the advice for lag. It is no finding of its own, because nothing piles up without lag."""
    running = [each for each in sample.instances if not is_silent(each, settings)]
    if not any(name in each.heartbeat.ignoring for each in running):
        return ""
    return (
        " This consumer ignores most entries of a busy stream. Redis keeps them while an earlier event of their shard"
        " waits, and can run out of memory. Move frequent direct events to a separate stream with a short retention"
        " and without groups=True. See docs/guides/direct.md."
    )


def _skipped_versions(sample: Sample) -> Iterator[Finding]:
    skipped = sample.redis.skipped if sample.redis is not None else ()
    for name in sorted({each.consumer for each in skipped}):
        shards = [each for each in skipped if each.consumer == name]
        count = sum(each.count for each in shards)
        oldest = min(shards, key=lambda each: each.since)
        # A program may give its entries ids that are no times.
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


def _held_by_replays(sample: Sample) -> Iterator[Finding]:
    waiting = sample.overview.backlog.consumer_replays if sample.overview is not None else {}
    for name in sorted({consumer for consumer, _ in sample.held_by_replays}):
        channels = sorted(channel for consumer, channel in sample.held_by_replays if consumer == name)
        yield Finding(
            f"replaying:{name}", "warning",
            f"Live events of the consumer {name} wait for a replay in their channel: {first_five(channels)}."
            f" Replays that the consumer has left: {waiting.get(name, 0):,}.",
            "Wait. The events go on by themselves when the replays of their channel are done, and lose no attempt. To"
            " keep this wait short, replay fewer dead letters of one channel at a time.",
        )  # fmt: skip


def _replays(sample: Sample, settings: Settings) -> Iterator[Finding]:
    if sample.overview is None:
        return
    running = [each for each in sample.instances if not is_silent(each, settings)]
    declared = {name for each in running for name in each.declares("consumers")}
    for name, count in sorted(sample.overview.backlog.consumer_replays.items()):
        age = sample.overview.replay_ages.get(name, 0.0)
        problem = f"Replays that wait for the consumer {name}: {count:,}, the next one for {format_duration(age)}."
        # Not the finding's command, because programs may run that one, and this one loses events.
        discard = f"To drop them for good, run 'zzol-relay dead-letters discard --pending --all --consumer {name}'."
        if name not in declared:
            yield Finding(
                f"replays-stopped:{name}", "warning", f"{problem} No process runs this consumer.",
                "Start your application, or a worker with it: 'zzol-relay worker MODULE:NAME'. It then handles them."
                f" {discard}",
                link="#instances",
            )  # fmt: skip
        elif any(pause.covers("consumer", name) for pause in sample.pauses):
            advice = f"They go on when the pause ends. {discard}"
            yield Finding(f"replays:{name}", "warning", problem, advice, link="pauses")
        elif age > _CONSUMER_LAG_SECONDS:
            yield Finding(
                f"replays:{name}", "warning", problem,
                "If the number falls, wait: each process handles one replay at a time. If not, look at the consumer's"
                f" retries and its log. {discard}",
                link=f"retries?consumer={name}",
            )  # fmt: skip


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


def _projections(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each for each in sample.instances if not is_silent(each, settings)]
    for name in sorted({name for each in running for name in each.heartbeat.misfits}):
        reports = (each.heartbeat.misfits[name] for each in running if name in each.heartbeat.misfits)
        worst = max(reports, key=lambda report: (report.set_aside, report.refused))
        example = f"One is {worst.key!r}: {worst.error}."
        if worst.set_aside:
            yield Finding(
                f"projection:{name}", "critical",
                f"Saved states that the projection {name} cannot read: {worst.set_aside}. {example}",
                "Their channels ignore all events. Change the type of the state so that they fit, or repair or delete"
                " them in Redis, as docs/guides/projections.md shows.",
            )  # fmt: skip
        else:
            yield Finding(
                f"projection:{name}", "warning",
                f"Events that the projection {name} refused, because the new state did not fit its type:"
                f" {worst.refused}. {example}",
                "They changed nothing. Let apply check or convert their data. This notice ends an hour after the last"
                " one.",
            )  # fmt: skip


def _suspicions(sample: Sample, settings: Settings) -> Iterator[Finding]:
    """Report the warnings in the heartbeats. Processes with the same code repeat them, so deduplicate by name."""
    running = [each for each in sample.instances if not is_silent(each, settings)]
    by_name = {suspicion.name: suspicion for each in running for suspicion in each.heartbeat.suspicions}
    for name, suspicion in sorted(by_name.items()):
        yield Finding(name, "warning", suspicion.problem, suspicion.advice)


def _slow_handlers(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each for each in sample.instances if not is_silent(each, settings)]
    for slow in slow_handlers(running):
        yield Finding(slow.name, "warning", slow.problem, slow.advice, link="#consumers")


def _disagreements(sample: Sample, settings: Settings) -> Iterator[Finding]:
    for each in disagreements(sample, settings):
        yield Finding(each.name, "warning", each.problem, each.advice, link=each.link)


def _consumer_blocks(sample: Sample, name: str) -> bool:
    declared = (each.heartbeat.declared.consumers.get(name) for each in sample.instances)
    return any(consumer is not None and consumer.on_dead_letter == "block" for consumer in declared)


def _most_failed(sample: Sample, settings: Settings) -> dict[str, Failing]:
    """For each consumer, the event that any running process has failed on most often."""
    worst: dict[str, Failing] = {}
    for instance in sample.instances:
        if not is_silent(instance, settings):
            for name, failing in instance.failing.items():
                worst[name] = max(worst.get(name, failing), failing, key=lambda each: each.attempts)
    return worst
