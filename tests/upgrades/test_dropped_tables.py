"""The tables of 676a3a6 were dropped and created again, as the changelog of 0.1 advised. Its entries are not lost."""

import functools
import uuid

import pytest
from sqlalchemy.orm import Session

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import InvalidEventError, Settings, Stream, migrate, stream_keys
from zzol_relay.base.events.inbound_event import decode_event
from zzol_relay.conversion import left_behind, redis_link

pytestmark = pytest.mark.upgrades

FIRST, SECOND = "zzol:{shop:0}", "zzol:{shop:1}"


def old_entry(id, sequence, /, **more):
    return {
        "specversion": "1.0",
        "id": str(uuid.uuid4()),
        "type": "paid",
        "time": "2026-01-01T00:00:00.000000Z",
        "subject": f"order/{id}",
        "partitionkey": id,
        "sequence": f"{sequence:020}",
        "data": str(sequence),
        **more,
    }


@pytest.fixture
def cli(engine, redis_server, redis_client):
    """Of order B, ``ledger`` has handled event 1 and holds 2 and 3, which is gone. ``audit`` has handled all."""
    migrate(engine)
    for key, id in ((FIRST, "김:A"), (SECOND, "B")):
        ids = [redis_client.xadd(key, old_entry(id, sequence)) for sequence in range(1, 9)]
        redis_client.xgroup_create(key, "ledger", ids[0])
        redis_client.xgroup_create(key, "audit", "$")
    redis_client.xreadgroup("ledger", "gone", {SECOND: ">"}, count=2)
    redis_client.xdel(SECOND, ids[2])
    urls = {"ZZOL_DATABASE_URL": engine.url.render_as_string(False), "ZZOL_REDIS_URL": redis_server.url}
    return functools.partial(run_cli, **urls)


def old_shards(cli):
    return [line for line in cli("check", "--json").json if line["name"] == "old shards"]


@pytest.mark.release
@ON_ONE_DATABASE
def test_old_entries_are_reported_migrated_and_handled_once(cli, engine, make_relay, redis_client, monkeypatch):
    redis_client.xadd(stream_keys("zzol", "shop", 2)[1], {"of": "today"})
    (line,) = old_shards(cli)
    assert line["verdict"] == "warn"
    assert line["found"].endswith(f"reads: {SECOND}; these consumers have unread entries there: ledger")
    assert "migrate --old-entries" in line["fix"]
    answer = cli("migrate")
    assert (answer.code, line["found"] in answer.err, line["fix"] in answer.err) == (0, True, True)

    def killed_before_the_ack(self, *command, ask=redis_link.RedisLink.ask):
        return 1 / 0 if command[0] == "XACK" else ask(self, *command)

    monkeypatch.setattr(left_behind, "_BATCH", 2)
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(redis_link.RedisLink, "ask", killed_before_the_ack)
        left_behind.take_over(Settings.load(cli.keywords), print)
    assert f"{SECOND}: 5 new dead letters of ledger" in cli("migrate", "--old-entries").err
    assert "no pre-release entries were turned into dead letters" in cli("migrate", "--old-entries").err

    relay, handled = make_relay(engine, [Stream(name="shop", shards=2, groups=True)], start=False), []
    relay.consumer("ledger", stream="shop", on_gap="wait")(lambda _, event: handled.append((event.key, event.data)))
    relay.start()
    assert cli("dead-letters", "replay", "--all", "--consumers", "--error", "left behind", "-y").out == "replayed 6\n"
    wait_until(lambda: len(handled) == 13)
    # The new tables count from 1 again.
    with Session(engine) as session, session.begin():
        for key in ("order/김:A", "order/B"):
            assert relay.record_now(session, f"shop:{key}", "paid", "new").sequence == 1
    wait_until(lambda: len(handled) == 15)
    assert [data for key, data in handled if key == "order/김:A"] == [2, 3, 4, 5, 6, 7, 8, "new"]
    assert [data for key, data in handled if key == "order/B"] == [2, 4, 5, 6, 7, 8, "new"]

    assert old_shards(cli)[0]["fix"].endswith(f"UNLINK '{SECOND}'")
    assert redis_client.unlink(SECOND) == 1
    assert (old_shards(cli), cli("migrate").err) == ([], "")


@ON_ONE_DATABASE
def test_what_other_programs_have_left(cli, redis_client):
    redis_client.xadd(SECOND, {b"\xff": b"\xfe"})
    redis_client.xgroup_create(SECOND, "not ours", 0)
    assert "skipped the consumer group 'not ours'" in cli("migrate", "--old-entries").err
    assert cli("dead-letters", "list", "--consumers", "--count").out == "8\n"
    assert old_shards(cli)[0]["found"].endswith("unread entries there: not ours")


def test_python_names_them_when_it_changes_the_tables(sqlite_url, redis_server, redis_client, caplog):
    redis_client.xadd(SECOND, old_entry("B", 1))
    redis_client.xgroup_create(SECOND, "ledger", 0)
    assert migrate(sqlite_url, redis_url=redis_server.url)
    assert not migrate(sqlite_url, redis_url=redis_server.url)
    (told,) = [record for record in caplog.records if "676a3a6" in record.getMessage()]
    assert (told.levelname, SECOND in told.found, "--old-entries" in told.fix) == ("WARNING", True, True)


@pytest.mark.parametrize("form", ["{}", "{}?colour=red", "no URL"])
def test_python_migrates_whatever_is_wrong_with_redis(form, sqlite_url, redis_proxy, proxied_url):
    redis_proxy.close()
    assert migrate(sqlite_url, redis_url=form.format(proxied_url))


def test_only_the_option_needs_redis(sqlite_url, redis_proxy, proxied_url):
    redis_proxy.close()
    urls = {"ZZOL_DATABASE_URL": sqlite_url, "ZZOL_REDIS_URL": proxied_url}
    assert run_cli("migrate", **urls).code == 0
    answer = run_cli("migrate", "--old-entries", **urls)
    assert (answer.code, "old entries cannot be read" in answer.err) == (3, True)
    assert run_cli("migrate", "--old-entries", "--check", **urls).code == 2


@pytest.mark.parametrize("other", [{"subject": "game:order/A"}, {"partitionkey": "B"}, {"id": "no id"}])
def test_other_entries_are_still_no_events(other):
    fields = {name: value.encode() for name, value in old_entry("A", 1, **other).items()}
    with pytest.raises(InvalidEventError, match="is not an event"):
        decode_event("shop", "1-0", fields, 1)
