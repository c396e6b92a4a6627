"""A list that stops at its limit says so on stderr, with and without ``--json``."""

import pytest

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import add_consumer_dead_letter, make_dead, record
from tests.support.retry_rows import add_retry
from tests.support.undone import add_undone

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

LISTS = (
    "dead-letters list --outbox",
    "dead-letters list --consumers",
    "dead-letters audit",
    "retries list",
    "undone list",
    "find --channel room:A",
)


def test_every_list_says_that_it_was_cut(producer, engine, database, database_url, redis_server):
    record(producer, engine, "A", 2)
    make_dead(engine)
    for number in (1, 2):
        add_consumer_dead_letter(engine, number)
        add_retry(database, number, "no")
        add_undone(engine, number)
        producer.consumer_dead_letters.discard([99])
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}

    def has_note(command, limit):
        result = run_cli(*command.split(), "--json", "--limit", str(limit), **env)
        assert result.code == 0, result.err
        assert len(result.json) == min(limit, 2), command
        return "--after" in result.err or "--limit" in result.err

    assert [command for command in LISTS if not has_note(command, 1)] == []
    assert [command for command in LISTS if has_note(command, 3)] == []
