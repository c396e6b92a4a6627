"""Routers that send reads to a replica. The replica is real, and gets none of the tests' changes."""

# ruff: noqa: F811

import pytest
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.db import connections, router, transaction
from django.db.models import F

from loadtest.harness.django_setup import database_entry, using_django
from tests.django.consumer_setup import OUTBOX, _quick, start  # noqa: F401 - a fixture
from tests.django.hub_server import orm, serve  # noqa: F401 - a fixture
from tests.django.project import logins
from tests.django.project.shop.models import Order
from tests.support.consumers import add_numbers, group_is_done
from tests.support.outbox import column, execute
from tests.support.replicas import database_url, replicated  # noqa: F401 - fixtures
from tests.support.waiting import wait_until
from zzol_relay.django import position, record
from zzol_relay.django.sessions import user_of


class Splitting:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "default"


class Elsewhere:
    """All models are in another database."""

    def db_for_read(self, model, **hints):
        return "other"

    db_for_write = db_for_read


class WithoutAWordOnWrites:
    """The same, and Django's default for writes has empty tables."""

    def db_for_read(self, model, **hints):
        return "other"


class BlocksWrites(WithoutAWordOnWrites):
    def db_for_write(self, model, **hints):
        return "no such alias"


class OnlyRead:
    """The same, but another program writes them."""

    def db_for_read(self, model, **hints):
        return "other"

    def allow_migrate(self, db, app_label, **hints):
        return app_label == "zzol_relay"


@pytest.fixture(scope="module")
def old_login(replicated):
    """The replica has this login, and a counter at 0."""
    with using_django({"default": database_entry(replicated.url)}):
        logins.create_tables()
        with connections["default"].schema_editor() as editor:
            editor.create_model(Order)
        Order.objects.create(name="counter")
        login = logins.log_in("old")
    replicated.lag()
    return login


@pytest.fixture
def route(old_login, replicated, configure, engine, sqlite_url):
    execute(engine, "UPDATE shop_order SET total = 0")

    def apply(chosen, **settings):
        urls = {"default": engine.url, "replica": replicated.url_of(replicated.replica), "other": sqlite_url}
        databases = {alias: database_entry(url) for alias, url in urls.items()}
        outbox = OUTBOX | {"streams": {"orders": {"groups": True}, "room": {}, "chat": {"durable": True}}}
        configure(databases, outbox, DATABASE_ROUTERS=[chosen], **settings)

    return apply


def count(event=None):
    counter = Order.objects.get()
    counter.total += 1
    counter.save()


@pytest.mark.release
async def test_a_client_connects_right_after_its_login(route, serve):
    await orm(route, Splitting())
    peer = await serve().open(await orm(logins.log_in, "ann"))
    assert "client" in await peer.ask("connect")
    assert await orm(User.objects.count) == 1, "the project's own reads still go to the replica"


@pytest.mark.extended
@pytest.mark.parametrize("store", ["db", "cached_db"])
def test_a_login_that_has_ended_is_not_found_on_the_replica(route, old_login, store):
    route(Splitting(), SESSION_ENGINE=f"django.contrib.sessions.backends.{store}")
    with transaction.atomic():
        Session.objects.update(expire_date="2001-01-01T00:00Z")
        assert not user_of(old_login.session.session_key).is_authenticated
        transaction.set_rollback(True)
    assert user_of(old_login.session.session_key).username == "old"


@pytest.mark.extended
def test_a_handler_reads_what_it_has_saved(route, engine, redis_client):
    route(Splitting())
    add_numbers(redis_client, "A", [1, 2, 3])
    start(count)
    wait_until(lambda: group_is_done(redis_client))
    assert column(engine, "SELECT total FROM shop_order") == [3]
    assert router.db_for_read(Order) == "replica"


def change():
    with transaction.atomic():
        Order.objects.update(total=F("total") + 1)
        record("room:A", "counted")


def is_counted(user, member):
    return Order.objects.filter(total=1).exists()


async def is_counted_async(user, member):
    return await Order.objects.filter(total=1).aexists()


@pytest.mark.extended
@pytest.mark.parametrize("subscribe", [is_counted, is_counted_async])
async def test_a_join_is_authorized_and_gets_its_snapshot_from_the_primary(route, serve, subscribe):
    await orm(route, Splitting())
    await orm(change)
    server = serve(anonymous=True, subscribe=subscribe, snapshot=lambda user, member: Order.objects.get().total)
    assert (await server.enter(None)).snapshot == 1


@pytest.mark.extended
def test_reads_go_to_the_primary_from_a_position_until_its_transaction_ends(route):
    route(Splitting())
    change()
    for is_rolled_back in (False, True):
        with transaction.atomic():
            assert Order.objects.get().total == 0
            position("chat:A")
            assert Order.objects.get().total == 1
            transaction.set_rollback(is_rolled_back)
    assert Order.objects.get().total == 0


@pytest.mark.extended
@pytest.mark.parametrize("chosen", [Elsewhere, OnlyRead])
def test_a_position_leaves_the_models_of_other_databases_there(route, chosen):
    route(chosen())
    with transaction.atomic():
        position("chat:A")
        assert router.db_for_read(Order) == "other"


@pytest.mark.extended
@pytest.mark.parametrize("chosen", [Elsewhere, OnlyRead, WithoutAWordOnWrites, BlocksWrites])
def test_logins_in_another_database_are_found_there(route, configure, sqlite_url, chosen):
    configure({"default": database_entry(sqlite_url)})
    logins.create_tables()
    login = logins.log_in("far")
    route(chosen())
    assert user_of(login.session.session_key).username == "far"
