"""``zzol-relay status``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated

import typer

from zzol_relay.cli.context import Json, open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.output import print_json, print_pairs, print_table
from zzol_relay.core.delivery.lifecycle import Status
from zzol_relay.core.early.lazy_adapters import load
from zzol_relay.database.migrate import current_revision, head_revision
from zzol_relay.database.operations.statistics import Backlog
from zzol_relay.operations.diagnosis import Finding, group_alike, is_well, process_state
from zzol_relay.operations.formatting import format_duration, format_time

__all__ = ["status"]


def status(
    context: typer.Context,
    health: Annotated[
        bool, typer.Option("--health", help="Only print problems. Exit code 1 if one of them is critical.")
    ] = False,
    json: Json = False,
) -> None:
    """Show problems, the backlog and all processes.

    Each problem comes with advice; the dashboard shows the same. The exit code is 3 if the database or Redis does not
    answer.
    """
    options = options_of(context)
    with open_relay(options) as relay:
        found, findings = relay.status(), relay.diagnose()
        revision = current_revision(options.settings.database_url, options.settings)
    backlog, instances = found.backlog, found.instances
    critical = any(finding.level == "critical" for finding in findings)
    if json:
        print_json(
            {
                "ok": not critical,
                "findings": findings,
                "backlog": backlog,
                "schema": {"revision": revision, "head": head_revision()},
                "instances": [load("json_keys.of_instance")(each, options.settings) for each in instances],  # compat
                **load("json_keys.of_status")(found, findings, options.settings),  # compat
            }
        )
    else:
        well: list[tuple[str, object]] = [("Health", "all is well")] if is_well(findings) else []
        print_pairs([*well, *(pair for alike in group_alike(findings) for pair in _lines(alike))])
    if not json and not health:
        print_pairs(
            [
                *_counts(backlog),
                ("Oldest unpublished", format_duration(backlog.oldest_unpublished_age)),
                ("Last published", format_time(backlog.last_published_at)),
                ("Schema", f"{revision} (newest known: {head_revision()})"),
            ]
        )
        print_table(
            ("Process", "Role", "Version", "State", "Circuit", "Started", "Last heartbeat"),
            [
                (each.name, each.role, each.version, process_state(each, options.settings), each.circuit,
                 format_time(each.started_at), f"{format_duration(each.beat_age)} ago")
                for each in instances
            ],
        )  # fmt: skip
    if any(finding.name == "redis" for finding in findings):
        raise typer.Exit(Exit.UNREACHABLE)
    if health and critical:
        raise typer.Exit(Exit.FAILED)


def _counts(backlog: Backlog) -> Iterator[tuple[str, object]]:
    for name, count in backlog.by_status.items():
        yield name, count
        if name == Status.DEAD_LETTER:
            yield "Consumer dead letters", sum(backlog.consumer_dead_letters.values())


def _lines(alike: Sequence[Finding]) -> Iterator[tuple[str, object]]:
    yield from ((each.level.capitalize(), each.problem) for each in alike)
    yield "What to do", alike[0].advice
    yield from (("Command", each.command) for each in alike if each.command)
