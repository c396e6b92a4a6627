"""``zzol-relay check``."""

from __future__ import annotations

import dataclasses
from typing import Annotated

import typer
from sqlalchemy import Engine

from zzol_relay import sql_api
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.requirements.privileges import Role
from zzol_relay.base.requirements.server_requirements import Check, evaluate_database, evaluate_redis, not_checked
from zzol_relay.cli.context import Json, make_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.output import print_json, print_table
from zzol_relay.operations.redis.diagnostics import read_redis
from zzol_relay.operations.sql.server_facts import read_database

_NEEDED_FOR_DELIVERY = ("database", "redis", "schema", "privileges")


def check(
    context: typer.Context,
    role: Annotated[Role, typer.Option(help="Check the privileges that this kind of process needs.")] = "app",
    json: Json = False,
) -> None:
    """Check how MySQL and Redis are set up.

    The checks cover versions, the schema, privileges, the isolation level, the binary log, clocks, eviction,
    persistence, server roles, the stored procedures and the publish script. They don't change anything.

    Each failed check comes with a suggested fix, and a check that couldn't run is marked "not checked". The exit code
    is 1 if any check fails.
    """
    options = options_of(context)
    # Creating a relay validates the URLs.
    make_relay(options.settings).stop()
    options.start_logging("warning")
    checks = [
        dataclasses.replace(each, found=options.reword(each.found), fix=options.reword(each.fix))
        for each in check_all(options.settings, role)
    ]
    if json:
        print_json([dataclasses.asdict(each) for each in checks])
    else:
        print_table(("Check", "Verdict", "Found", "Fix"), [dataclasses.astuple(each) for each in checks])
    if any(each.verdict == "fail" for each in checks):
        raise typer.Exit(Exit.FAILED)


def check_all(settings: Settings, role: Role = "app", engine: Engine | None = None) -> list[Check]:
    """Run all checks. ``engine`` overrides ``settings.database_url``."""
    from zzol_relay.operations.checks import DELIVERY_LINES, check_delivery

    checks = check_servers(settings, role, engine)
    failed = [each.name for each in checks if each.verdict == "fail" and each.name in _NEEDED_FOR_DELIVERY]
    if failed:
        return checks + not_checked(DELIVERY_LINES, f'the check "{failed[0]}" failed')
    return checks + check_delivery(settings, engine)


def check_servers(settings: Settings, role: Role = "app", engine: Engine | None = None) -> list[Check]:
    """Check the database and Redis, including the privileges that ``role`` needs.

    An unavailable server is reported as a failed check, but an invalid URL raises ``ConfigurationError``.
    """
    facts = read_database(settings, role, engine)
    database = evaluate_database(facts, max_payload_bytes=settings.max_payload_bytes)
    failed = [each.name for each in database if each.verdict == "fail"]
    if not facts.sqlite and failed:
        database += not_checked(["procedures"], f'the check "{failed[0]}" failed')
    elif not facts.sqlite:
        running = [Stream(name=name, shards=shards) for name, shards in facts.declared]
        database.append(sql_api.check(settings, running, engine))
    return database + evaluate_redis(read_redis(settings, role, facts.consumed))
