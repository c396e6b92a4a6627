"""``zzol-relay status``."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated

import typer

from zzol_relay.app.internals import process_of
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.migrate import current_revision, head_revision
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.cli.context import Json, make_relay, open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.output import is_terminal, print_json, print_pairs, print_table
from zzol_relay.operations.diagnosis import Finding, ProcessState, group_by_advice, is_well, process_state, reworded
from zzol_relay.operations.formatting import format_duration, format_time
from zzol_relay.operations.results import Backlog

_REDIS = 'redis-cli -u "$ZZOL_REDIS_URL"'
_BY_KIND = {
    "schema": "zzol-relay migrate",
    "database": "zzol-relay check",
    "redis": "zzol-relay check",
    "circuit": "zzol-relay check",
    "stalled": "zzol-relay check",
    "shard": "zzol-relay check",
    "format": "zzol-relay check",
    "procedures": "zzol-relay check",
    "late": "zzol-relay check",
    "unverified": "zzol-relay check --role worker",
    "eviction": f"{_REDIS} CONFIG SET maxmemory-policy noeviction",
    "memory": f"{_REDIS} INFO memory",
    "maxclients": f"{_REDIS} INFO clients",
    "unchecked": "zzol-relay check",
    "repaired": f"{_REDIS} INFO server",
    "shared-streams": "zzol-relay settings",
    "other-redis": "zzol-relay settings",
    "setting": "zzol-relay settings",
    "contradiction": "zzol-relay settings",
    "old-release": "zzol-relay status",
    "group": f"{_REDIS} XINFO GROUPS KEY",
    "no-worker": "zzol-relay worker",
    "no-consumer": "zzol-relay worker MODULE:NAME",
    "unconsumed": "zzol-relay worker MODULE:NAME",
    "fills-redis": "zzol-relay worker MODULE:NAME",
    "replays-stopped": "zzol-relay worker MODULE:NAME",
    "replays": "zzol-relay retries list --consumer {subject}",
    "cleanup": "zzol-relay cleanup",
    "retries": "zzol-relay retries list",
    "dead-letters": "zzol-relay dead-letters list",
    "blocked": "zzol-relay dead-letters list",
    "consumer-dead-letters": "zzol-relay dead-letters list --consumers",
    "consumer-blocked": "zzol-relay dead-letters list --consumer {subject}",
    "compensated": "zzol-relay dead-letters list --consumer {subject} --status compensated",
    "failing": "zzol-relay retries list --consumer {subject}",
    "waiting": "zzol-relay retries list --consumer {subject}",
    "interrupted": "zzol-relay retries list --consumer {subject}",
    "lag": "zzol-relay retries list --consumer {subject}",
    "unhandled": "zzol-relay retries list --consumer {subject}",
}
_ABOUT_PROCESSES = "zzol-relay status --json"
"""The default suggestion. Findings not listed above concern individual processes, and this shows their full reports."""


def status(
    context: typer.Context,
    health: Annotated[
        bool, typer.Option("--health", help="Only print problems. Exit code 1 if one of them is critical.")
    ] = False,
    json: Json = False,
) -> None:
    """Show problems, the backlog and all processes.

    Each problem comes with advice and a command; the dashboard shows the same problems. The exit code is 3 if the
    database or Redis is unavailable.
    """
    options = options_of(context)
    with open_relay(options) as relay:
        found, findings = relay.status(), relay.diagnose()
        revision = current_revision(options.settings.database_url, options.settings)
    findings = [reworded(finding, options.reword) for finding in findings]
    backlog, instances = found.backlog, found.instances
    critical = any(finding.level == "critical" for finding in findings)
    if json:
        print_json(
            {
                "ok": not critical,
                "findings": findings,
                "backlog": backlog,
                "schema": {"revision": revision, "head": head_revision()},
                "instances": instances,
            }
        )
    else:
        well: list[tuple[str, object]] = [("Health", "all is well")] if is_well(findings) else []
        print_pairs([*well, *(pair for group in group_by_advice(findings) for pair in _lines(group, options.reword))])
    if not json and not health:
        print_pairs(
            [
                *_counts(backlog),
                ("Oldest unpublished", format_duration(backlog.oldest_unpublished_age)),
                ("Last published", format_time(backlog.last_published_at)),
                ("Schema", f"{revision} (newest known: {head_revision()})"),
            ]
        )
        _print_processes(instances, options.settings)
    if any(finding.name == "redis" for finding in findings):
        raise typer.Exit(Exit.UNREACHABLE)
    if health and critical:
        raise typer.Exit(Exit.FAILED)
    if any(finding.name == "database" for finding in findings):
        sys.stdout.flush()
        _require_database(options.settings)


def _require_database(settings: Settings) -> None:
    """Repeat the diagnosis's queries, and raise the database's error if one fails or exceeds ``database_timeout``.

    The diagnosis allows only a few seconds for all its queries, which a healthy database with large tables can exceed.
    """
    from zzol_relay.operations.sampler import Sampler

    relay = make_relay(settings)
    try:
        Sampler(process_of(relay).operator).read_database()
    finally:
        relay.stop()


def _print_processes(instances: Sequence[Instance], settings: Settings) -> None:
    in_plain_words = is_terminal()
    rows = []
    for each in instances:
        state = process_state(each, settings)
        redis = _redis_of(each, state) if in_plain_words else each.circuit
        heartbeat = f"{format_duration(each.beat_age)} ago"
        rows.append((each.name, each.role, each.version, state, redis, format_time(each.started_at), heartbeat))
    redis_column = "Redis" if in_plain_words else "Circuit"
    print_table(("Process", "Role", "Version", "State", redis_column, "Started", "Last heartbeat"), rows)


def _redis_of(instance: Instance, state: ProcessState) -> str | None:
    if state == "silent":
        return None
    return "down" if instance.circuit == "open" else "up"


def _counts(backlog: Backlog) -> Iterator[tuple[str, object]]:
    for name, count in backlog.by_status.items():
        yield name, count
        if name == Status.DEAD_LETTER:
            yield "Consumer dead letters", sum(backlog.consumer_dead_letters.values())
    if backlog.consumer_replays:
        yield "Waiting replays", sum(backlog.consumer_replays.values())


def _lines(findings_group: Sequence[Finding], reword: Callable[[str], str]) -> Iterator[tuple[str, object]]:
    yield from ((each.level.capitalize(), each.problem) for each in findings_group)
    yield "What to do", findings_group[0].advice
    yield from (("Command", each.command) for each in findings_group if each.command)
    steps = dict.fromkeys(first_step(each) for each in findings_group if not each.command)
    yield from (("Start with", reword(step)) for step in steps)


def first_step(finding: Finding) -> str:
    """Suggest a command, such as ``zzol-relay retries list --consumer billing`` for ``failing:billing``.

    This is kept separate from the finding's ``command``, which scripts may run expecting it to fix the problem.
    """
    kind, _, subject = finding.name.partition(":")
    return _BY_KIND.get(kind, _ABOUT_PROCESSES).format(subject=shlex.quote(subject))
