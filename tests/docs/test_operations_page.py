"""The pages for operators: commands run, and lists are those of the code. tests/alerts runs the runbooks."""

import json
import re
import shlex
from datetime import timedelta
from typing import get_args, get_type_hints

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.cli import run_cli
from tests.support.consumers import group_is_done
from tests.support.databases import TABLES
from tests.support.losses import wait_until_seen
from tests.support.pages import Page
from tests.support.undone import add_undone
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.base import telemetry
from zzol_relay.hub import CloseCode

pytestmark = pytest.mark.docs


@pytest.fixture
def run(database_url, redis_server):
    def run_block(block: str) -> None:
        for line in block.splitlines():
            program, *arguments = shlex.split(line)
            assert program == "zzol-relay"
            answer = run_cli(*arguments, ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
            assert answer.code == 0, f"{line}: {answer}"

    return run_block


@pytest.mark.release
def test_from_an_empty_database_through_the_checklist_an_upgrade_and_a_restore(run, engine, make_relay):
    # No test starts a container. test_deployed_game.py runs the commands of the containers.
    # tests/django/test_commands.py runs those of Django.
    blocks = Page("running/deploy.md").commands
    *set_up, check = (block for block in blocks if "docker compose" not in block and "manage.py" not in block)
    plain_worker, worker_with_consumers = Page("running/worker.md").commands
    # These never end. The runbook of NoWorker runs the first, and tests/cli/test_worker_application.py the second.
    assert plain_worker == "zzol-relay worker\n"
    assert worker_with_consumers.startswith("zzol-relay worker game.consumers:relay --probe-port ")
    for block in set_up:
        run(block)
    worker = make_relay(engine, [])
    wait_until(lambda: worker.health().ready)
    worker.facts.wait_for_beats("heartbeat", 2)
    outside_of_alerts = re.sub(r"\n## Alerts\n.*?\n## ", "", Page("operations.md").text, flags=re.S)
    upgrade = Page("running/upgrading.md").commands
    for block in (check, *upgrade, *re.findall(r"```sh\n(.*?)```", outside_of_alerts, re.S)):
        run(block)


@pytest.mark.parametrize(
    ("event", "label"),
    [
        (telemetry.Deferred, "reason"),
        (telemetry.DirectFailed, "reason"),
        (telemetry.RequestFailed, "reason"),
        (telemetry.GuardFinished, "outcome"),
    ],
)
def test_the_page_of_the_metrics_explains_every_value_of_a_label(event, label):
    page = Page("reference/metrics.md").text
    values = get_args(get_type_hints(event)[label])
    assert values
    assert [value for value in values if f"`{value}`" not in page] == []


def test_the_close_codes_have_the_names_of_the_metric():
    rows = re.findall(r"^\| (\d+) \| `(\w+)` \|", Page("reference/client-protocol.md").text, re.MULTILINE)
    assert {int(code): name for code, name in rows} == {code.value: code.name.lower() for code in CloseCode}


def test_the_erasure_matches_whole_addresses_only(engine, relay_tables):
    section = Page("running/maintenance.md").text.partition("\n## Erase one person's data\n")[2].partition("\n## ")[0]
    statements = "".join(re.findall(r"```sql\n(.*?)```", section, re.S)).strip().removesuffix(";").split(";")
    ann = "ann@example.com"
    hers = [ann, ann.upper(), f"Write to {ann}.", f"From:\n{ann}", f"'{ann}'", f"“{ann}”", "a text " * 100_000 + ann]
    others = [f"jo{ann}", f"jo.{ann}", f"o'{ann}", f"{ann}.au", f"{ann}pany.org", "ann@example-com"]
    for number, value in enumerate(hers + others, 1):
        add_undone(engine, number, payload=json.dumps(value).encode())
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(text(statement))
        payloads = connection.scalars(text("SELECT payload FROM zzol_outbox_undone ORDER BY id")).all()
    assert [json.loads(payload) for payload in payloads] == [None] * len(hers) + others


@pytest.mark.release
def test_the_steps_erase_a_person_and_the_relay_goes_on(engine, relay_tables, make_relay, redis_client, visit):
    section = Page("running/maintenance.md").text.partition("\n## Erase one person's data\n")[2].partition("\n## ")[0]
    statements, trim = ("".join(re.findall(rf"```{kind}\n(.*?)```", section, re.S)) for kind in ("sql", "redis"))
    person, handled = "ann@example.com", []
    relay = make_relay(engine, [Stream(name="room", groups=True)], start=False, max_attempts=1)

    @relay.consumer("mail", stream="room")
    def mail(session, event):
        handled.append(event.type)
        if event.type == "fails":
            raise ValueError(f"no mailbox {event.data['mail']}")

    def commit(type, address, **options):
        with Session(engine) as session, session.begin():
            return relay.record(session, "room:A", type, {"mail": address}, **options)

    def places():
        with engine.connect() as connection:
            tables = {table.name: connection.execute(table.select()).all() for table in TABLES.metadata.sorted_tables}
        stored = tables | {"redis": redis_client.xrange("zzol:{room:0}")}
        return {name.removeprefix("zzol_") for name, rows in stored.items() if person in repr([*map(tuple, rows)])}

    relay.start()
    wait_until_seen(engine, groups=["mail"])
    commit("joined", person)
    commit("fails", person)
    other = commit("joined", "bob@example.com")
    later = commit("reminder", person, at=timedelta(hours=1))
    add_undone(engine, 1, payload=f'"{person}"'.encode())
    wait_until(lambda: len(handled) == 3 and group_is_done(redis_client, "mail", "zzol:{room:0}"))
    assert places() == {"outbox_event", "outbox_scheduled", "outbox_undone", "inbox_dead_letter", "redis"}

    (letter,) = relay.consumer_dead_letters.list()
    assert relay.consumer_dead_letters.discard([letter.id]) == relay.undone_events.discard([1]) == 1
    with Session(engine) as session, session.begin():
        assert relay.cancel(session, later.event_id)
    with engine.begin() as connection:
        for statement in statements.strip().removesuffix(";").split(";"):
            connection.execute(text(statement))
    *command, _ = trim.split()
    redis_client.execute_command(*command, int(redis_client.xrange("zzol:{room:0}")[1][0].partition("-")[0]) + 1)
    assert places() == set()

    commit("left", "bob@example.com")
    wait_until(lambda: len(handled) == 4 and relay.status().backlog.unverified_age == 0)
    assert handled == ["joined", "fails", "joined", "left"]
    assert {"repaired", "data-loss", "undone", "setback"}.isdisjoint(each.name for each in relay.diagnose())
    assert b"bob@example.com" in relay.events.find(other.event_id).payload
    visitor = visit(relay)
    visitor.log_in()
    assert [visitor.get(path).status for path in (f"/consumer-dead-letters/{letter.id}", "/undone/1")] == [200, 200]
