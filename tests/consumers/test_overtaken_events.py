"""A late event doesn't overwrite newer data unless someone has chosen that, and it is never lost."""

import uuid
from contextlib import closing

import pytest
from sqlalchemy import create_engine

from tests.support.backend import SECRET, Backend
from tests.support.cli import run_cli
from tests.support.consumers import Effects, add_entry, group_is_done, inbox, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterError, DeadLetterFilter, RejectedError, migrate
from zzol_relay.app.internals import process_of
from zzol_relay.cleanup.sql.store import CleanupStore

pytestmark = pytest.mark.locks_and_plans

ALL = DeadLetterFilter()


def send(client, number, channel="A", **fields):
    """Send an event whose ID depends only on its channel and number, and wait until the consumer has finished it."""
    add_entry(
        client,
        channel,
        number,
        sequence=number,
        id=str(uuid.uuid5(uuid.NAMESPACE_OID, channel + str(number))),
        **fields,
    )
    wait_until(lambda: group_is_done(client))


def handle(session, event):
    """Fail or reject a live event if its source says so."""
    if not event.replayed and event.correlation_id:
        raise (RejectedError if event.correlation_id == "rejects" else ValueError)("no")
    write(session, event)


FAILS = {"correlationid": "fails"}


def replay(relay, engine, **options):
    relay.consumer_dead_letters.replay(ALL, **options)
    wait_until(lambda: "PENDING" not in statuses(engine))


def statuses(engine):
    return column(engine, "SELECT status FROM zzol_inbox_dead_letter ORDER BY id")


def test_an_overtaken_letter_stays_until_it_is_replayed_out_of_order(start_consumer, engine, effects, redis_client):
    relay = start_consumer(handle, max_attempts=1)
    send(redis_client, 1, **FAILS)
    send(redis_client, 2)
    send(redis_client, 1, "B", **FAILS)
    assert len(relay.consumer_dead_letters.store.overtaken(ALL)) == 1
    replay(relay, engine)
    assert (effects.all(), statuses(engine)) == ([("A", 2), ("B", 1)], ["DEAD_LETTER", "DONE"])
    assert [(each.last_error, each.overtaken) for each in relay.consumer_dead_letters.list()] == [
        ("ValueError: no", True)
    ]
    replay(relay, engine, out_of_order=True)
    assert effects.of("A") == [2, 1]
    assert relay.consumer_dead_letters.audit(1)[0].detail["out_of_order"] is True
    with pytest.raises(ConfigurationError, match="only consumer dead letters"):
        relay.dead_letters.replay(ALL, out_of_order=True)


def test_on_sqlite(start_consumer, sqlite_engine, redis_client):
    effects = Effects(sqlite_engine)
    relay = start_consumer(handle, on=sqlite_engine, max_attempts=1)
    send(redis_client, 1, **FAILS)
    send(redis_client, 2)
    replay(relay, sqlite_engine)
    assert effects.of("A") == [2]
    replay(relay, sqlite_engine, out_of_order=True)
    assert effects.of("A") == [2, 1]


@ON_ONE_DATABASE
def test_the_permission_covers_only_one_replay(start_consumer, engine, effects, redis_client):
    broken = [1]
    relay = start_consumer(
        lambda session, event: 1 / 0 if event.data in broken else write(session, event), max_attempts=1
    )
    send(redis_client, 1)
    send(redis_client, 2)
    replay(relay, engine, out_of_order=True)
    broken.clear()
    replay(relay, engine)
    assert (effects.of("A"), statuses(engine)) == ([2], ["DEAD_LETTER"])


@pytest.mark.parametrize("own_transaction", [True, False])
def test_only_applied_events_overtake(own_transaction, start_consumer, engine, effects, redis_client):
    options = {"types": ["order.paid"], "on_gap": "wait", "own_transaction": own_transaction}
    later = [FAILS, {"type": "viewed"}, FAILS, {"correlationid": "rejects"}, {"type": "viewed"}]
    for channel in "AB":
        for number, fields in enumerate([{}, *later], 1):
            add_entry(redis_client, channel, number, sequence=number, **fields)
    relay = start_consumer(handle, declare=options, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert column(engine, "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel = 'orders:B'") == [6]
    replay(relay, engine)
    assert effects.of("A") == effects.of("B") == [1, 2, 4]


@ON_ONE_DATABASE
def test_whatever_the_previous_release_has_passed_counts_as_applied(start_consumer, engine, effects, redis_client):
    relay = start_consumer(handle, declare={"types": ["order.paid"]}, max_attempts=1)
    send(redis_client, 1)
    send(redis_client, 2, **FAILS)
    # Release 1.11 stores only this column.
    execute(engine, "UPDATE zzol_inbox_checkpoint SET last_sequence = 3 WHERE channel = 'orders:A'")
    send(redis_client, 4, type="viewed")
    replay(relay, engine)
    assert (effects.of("A"), statuses(engine)) == ([1], ["DEAD_LETTER"])


@pytest.mark.parametrize("on_dead_letter", ["skip", "block"])
@pytest.mark.parametrize("mark", ["replay", "restored", "formerids"])
def test_an_overtaken_entry_becomes_one_open_letter(
    mark, on_dead_letter, start_consumer, engine, effects, redis_client
):
    relay = start_consumer(declare={"on_dead_letter": on_dead_letter})
    send(redis_client, 3)
    value = {"replay": "1", "restored": "true", "formerids": f"{redis_client.time()[0]}000-0"}[mark]
    for number in (1, 2, 1, 2):
        send(redis_client, number, **{mark: value})
    assert (effects.of("A"), statuses(engine)) == ([3], 2 * ["DEAD_LETTER"])
    assert relay.retries.list() == []
    replay(relay, engine, out_of_order=True)
    assert effects.of("A") == [3, 1, 2]


@pytest.mark.parametrize("on_replay", ["apply", "decline"])
def test_a_resent_event_is_applied_only_while_its_letter_is_open(
    on_replay, start_consumer, engine, effects, redis_client
):
    relay = start_consumer(handle, declare={"on_replay": on_replay}, max_attempts=1)
    for channel in "ABC":
        send(redis_client, 1, channel, **FAILS)
    send(redis_client, 2, "C")
    for channel in ("orders:A", "orders:C"):
        relay.consumer_dead_letters.discard(DeadLetterFilter(channel=channel))
    execute(engine, "DELETE FROM zzol_inbox_dead_letter WHERE channel = 'orders:C'")
    for channel in "ABC":
        send(redis_client, 1, channel, restored="true")
    assert effects.all() == [("C", 2), ("B", 1)]
    assert len(statuses(engine)) == 2


def test_a_webhook_declines_too(make_shop, engine, relay_tables, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.runner._REPLAY_POLL_SECONDS", 0.1)
    with closing(Backend()) as backend:
        backend.start()
        relay = make_shop()
        relay.webhook("billing", stream="orders", url=backend.url, secret=SECRET, types=["order.paid"])
        relay.start()
        for number, fields in [(2, {}), (3, {"type": "viewed"}), (4, {"type": "viewed"})]:
            send(redis_client, number, **fields)
        send(redis_client, 1, restored="true")
        add_entry(redis_client, "A", 3, sequence=3, restored="true")
        wait_until(lambda: group_is_done(redis_client))
        replay(relay, engine)
        assert inbox(engine) == {"applied": 2, "dead": 1}
        replay(relay, engine, out_of_order=True)
        assert inbox(engine) == {"applied": 3}


def test_the_cleanup_keeps_a_checkpoint_while_a_letter_is_open(start_consumer, engine, effects, redis_client):
    relay = start_consumer(handle, max_attempts=1)
    for channel in "AB":
        send(redis_client, 1, channel, **FAILS)
        send(redis_client, 2, channel)
    relay.consumer_dead_letters.discard(DeadLetterFilter(channel="orders:B"))
    execute(engine, "UPDATE zzol_inbox_checkpoint SET updated_at = '2001-01-01'")
    list(CleanupStore(process_of(relay).database, relay.settings).delete_checkpoints())
    assert column(engine, "SELECT channel FROM zzol_inbox_checkpoint WHERE channel LIKE 'orders:_'") == ["orders:A"]


def test_the_command_counts_them_and_needs_one_more_grant(
    start_consumer, make_shop, engine, redis_client, redis_server
):
    migrate(engine)
    effects = Effects(engine)
    start_consumer(handle, max_attempts=1)
    send(redis_client, 1, **FAILS)
    send(redis_client, 2)
    url = create_user(engine, "operator")
    env = {"ZZOL_DATABASE_URL": url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    grant = f"UPDATE (out_of_order_replay) ON `{url.database}`.zzol_inbox_dead_letter"

    execute(engine, f"REVOKE {grant} FROM '{url.username}'@'127.0.0.1'")
    restricted = create_engine(url)
    with pytest.raises(DeadLetterError, match=r"grant UPDATE \(out_of_order_replay\)"):
        make_shop(on=restricted).consumer_dead_letters.replay(ALL, out_of_order=True)
    restricted.dispose()
    answer = run_cli("dead-letters", "replay", str(column(engine, "SELECT id FROM zzol_inbox_dead_letter")[0]), **env)
    assert (answer.code, "--out-of-order" in answer.err) == (0, True)
    wait_until(lambda: statuses(engine) == ["DEAD_LETTER"])

    execute(engine, f"GRANT {grant} TO '{url.username}'@'127.0.0.1'")
    assert run_cli("dead-letters", "discard", "1", "--out-of-order", **env).code == 2
    assert run_cli("dead-letters", "replay", "--all", "--consumers", "--out-of-order", "--yes", **env).code == 0
    wait_until(lambda: effects.of("A") == [2, 1])
