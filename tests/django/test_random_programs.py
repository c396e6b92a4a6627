"""Adding the relay changes nothing else in a Django project. ``TEST_SEEDS`` runs more programs."""

import time
from contextlib import closing, contextmanager, nullcontext

import pytest
from django import db
from django.db import connection, transaction

import zzol_relay.django
from tests.django.project import settings as project_settings
from tests.support.databases import ON_MYSQLDB_TOO
from tests.support.random_programs.applications import (
    CONSUMERS,
    SETTINGS,
    TRACED_SETUPS,
    Consumers,
    Setup,
    driver_errors,
)
from tests.support.random_programs.comparison import Comparison, OtherConnection, cases
from tests.support.random_programs.execution import result_of
from tests.support.tracers import tracing
from zzol_relay.django.consumers import declared
from zzol_relay.django.management.commands.zzol_consumers import Command

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.locks_and_plans]

SETUPS = (
    Setup("Django's default level"),
    Setup("the option serializable", {"isolation_level": "serializable"}),
    Setup("the option repeatable read", {"isolation_level": "repeatable read"}),
    Setup(
        "an init_command that sets SERIALIZABLE",
        {"isolation_level": None, "init_command": "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"},
    ),
)
CASES = [
    *cases(SETUPS, usual_seeds=range(1, 9)),
    *cases(TRACED_SETUPS, usual_seeds=range(1, 5), marks=pytest.mark.release),
]


class DjangoApplication:
    """Django's connections, with consumers in the same process."""

    consumers_share_pool = False

    def __init__(self, setup, driver, redis_client):
        self.setup = setup
        self.errors = (db.Error, driver_errors(driver).Error)
        self.consumers = Consumers(redis_client, time.sleep)
        self._wrappers = {}
        for sharing, name in CONSUMERS.items():
            declare = zzol_relay.django.consumer(name, stream=name, max_attempts=1, own_transaction="own" in sharing)
            declare(lambda event: self.consumers.handle(Client(self, is_handler=True), event))
        (self.relay,) = Command().make_relays(["default"], {"names": []})
        self.relay.observe(self.consumers.observe)

    @contextmanager
    def transaction(self, interface, level=None):
        """Django has no option for the level of one transaction, so only AUTOCOMMIT has an effect."""
        with nullcontext() if level == "AUTOCOMMIT" else transaction.atomic():
            yield Client(self, is_autocommit=level == "AUTOCOMMIT")

    @contextmanager
    def connections(self):
        connection.ensure_connection()
        yield [connection.connection]


class Client:
    is_django = True

    def __init__(self, application, *, is_autocommit=False, is_handler=False):
        self.errors = application.errors
        self.is_autocommit = is_autocommit
        self.is_handler = is_handler
        self.driver = connection.connection

    def execute(self, sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)
            return result_of(cursor)

    def add(self):
        return self.execute("INSERT INTO parent (amount) VALUES (5)")["lastrowid"]

    def nested(self):
        return transaction.atomic()

    @contextmanager
    def stream(self, sql):
        with self.driver.cursor(connection.Database.cursors.SSCursor) as cursor:
            cursor.execute(sql)
            yield iter(cursor.fetchone, None)

    def call(self, name, /, *arguments, **keywords):
        # Django has snapshots only in its hub, whose threads have their own connections.
        return None if name == "snapshot" else getattr(zzol_relay.django, name)(*arguments, **keywords)


@ON_MYSQLDB_TOO
@pytest.mark.parametrize(("setup", "seeds"), CASES)
def test_programs_give_the_same_results(engine, engine_driver, configure, redis_client, monkeypatch, setup, seeds):
    streams = {"room": {"durable": True}} | {name: {"groups": True} for name in CONSUMERS.values()}
    configure({"default": project_settings.database(engine.url, **setup.arguments)}, SETTINGS | {"streams": streams})
    application = DjangoApplication(setup, engine_driver, redis_client)
    declared.clear()
    with closing(OtherConnection(engine.url)) as other, tracing(setup.tracer), application.relay:
        comparison = Comparison(application, other, monkeypatch)
        comparison.check(seeds, as_handlers=False)
        comparison.check(seeds, as_handlers=True)
