"""A new consumer doesn't start if it is, or seems to be, an existing consumer under a new name."""

# ruff: noqa: F811

import functools
from importlib.machinery import ModuleSpec

import pytest

from tests.support.consumer_losses import quick, shop  # noqa: F401 - fixtures
from tests.support.consumers import KEY, ORDERS, group_info, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.waiting import wait_until
from zzol_relay import InboundEvent
from zzol_relay.app.internals import process_of
from zzol_relay.consumers.announcer import declaration_of
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.consumers import Consumers
from zzol_relay.consumers.group_creation import GroupCreation
from zzol_relay.consumers.targets import Handler

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects", "quick")]


def write_too(session, event: InboundEvent):
    write(session, event)


@pytest.fixture
def here(shop, effects):
    here = shop()
    here.old = here.consume()
    here.record("A", [1])
    effects.wait_for(1)
    return here


@pytest.fixture
def refusals(monkeypatch):
    """The refusal after each attempt to create the group ``invoices``."""
    found = []
    ensure = GroupCreation.ensure

    async def watched(self):
        result = await ensure(self)
        if self._group.name == "invoices":
            found.append(self.refusal)
        return result

    monkeypatch.setattr(GroupCreation, "ensure", watched)
    return found


def start(here, *names, handler=write, **options):
    relay = here.make()
    for name in names:
        relay.consumer(name, stream="orders", **options)(handler)
    return relay.start()


def pause(here):
    here.app.pauses.pause("stream", "orders", reason="rename")


def assert_stays_refused(here, refusals):
    """Check this for longer than a pause needs to take effect."""
    refusals.clear()
    wait_until(lambda: len(refusals) > 4 or "" in refusals)
    assert all("run billing until it has caught up" in each for each in refusals)
    assert group_info(here.redis, "invoices") is None


@pytest.mark.parametrize(
    ("old", "choice"),
    [
        ("runs", None),
        pytest.param("runs", "end", marks=pytest.mark.extended),
        pytest.param("stopped long ago", "end", marks=pytest.mark.extended),
        pytest.param("was lost by Redis", "end", marks=pytest.mark.extended),
    ],
)
def test_a_handler_does_not_start_under_a_new_name(here, engine, refusals, old, choice):
    here.finish()
    if old != "runs":
        here.old.stop()
        execute(engine, "UPDATE zzol_relay_duty SET lease_until = '2020-01-01' WHERE name LIKE 'consumer:%'")
    if old == "was lost by Redis":
        here.redis.flushall()
    renamed = start(here, "invoices", start=choice)
    assert_stays_refused(here, refusals)
    wait_until(lambda: any("has read the stream orders as billing" in each.problem for each in renamed.diagnose()))


@pytest.mark.extended
def test_a_new_name_stays_refused_when_it_learns_the_real_number_of_shards(here, refusals, monkeypatch):
    here.finish()
    here.old.stop()
    with monkeypatch.context() as outdated:
        outdated.setattr(Consumers, "_shards", lambda self, consumer: 2)
        consumers = process_of(start(here, "invoices")).consumers
        wait_until(lambda: any(refusals))
    wait_until(lambda: [runner.keys for runner in consumers.runners] == [(KEY,)])
    assert_stays_refused(here, refusals)


@pytest.mark.extended
@pytest.mark.regular
def test_the_new_name_takes_over_in_a_pause_once_the_old_one_has_caught_up(here, effects, refusals):
    here.old.stop()
    here.record("A", [2])
    pause(here)
    start(here, "invoices", start="end")
    assert_stays_refused(here, refusals)
    with here.old:
        wait_until(lambda: group_info(here.redis, "invoices"))
    here.record("A", [3])
    here.app.pauses.resume("stream", "orders")
    here.work()
    wait_until(lambda: group_is_done(here.redis, "invoices"))
    assert effects.of("A") == [1, 2, 3]


@pytest.mark.extended
@pytest.mark.parametrize("mistake", ["paused too late", "no start", "an event is pending"])
def test_each_step_of_a_rename_is_needed(here, refusals, mistake):
    here.finish()
    here.old.stop()
    if mistake == "an event is pending":
        here.record("A", [2])
        assert here.redis.xreadgroup("billing", "killed", {KEY: ">"})
    if mistake != "paused too late":
        pause(here)
    start(here, "invoices", start=None if mistake == "no start" else "end")
    if mistake == "paused too late":
        pause(here)
    assert_stays_refused(here, refusals)


@pytest.mark.parametrize(("choice", "expected"), [("end", [1, 2]), ("begin", [1, 1, 2])])
def test_with_another_function_it_waits_for_an_explicit_start(here, effects, choice, expected):
    here.old.stop()
    renamed = start(here, "invoices", handler=write_too)
    wait_until(lambda: any("no running process declares billing" in each.problem for each in renamed.diagnose()))
    assert 'pass start="end"' in renamed.health().problems[0]
    assert group_info(here.redis, "invoices") is None
    renamed.stop()

    here.consume(write_too, name="invoices", declare={"start": choice})
    here.record("A", [2])
    wait_until(lambda: effects.of("A") == expected)


@pytest.mark.parametrize("sign", ["both names", "another function", "start"])
def test_an_additional_consumer_starts_at_the_beginning(here, effects, sign):
    if sign == "both names":
        here.old.stop()
        start(here, "billing", "invoices")
    elif sign == "another function":
        start(here, "invoices", handler=write_too)
    else:
        start(here, "invoices", start="begin")
    effects.wait_for(2)


def test_an_existing_consumer_needs_no_start(here, effects):
    here.consume(write_too, name="invoices", declare={"start": "end"}).stop()
    here.old.stop()
    start(here, "billing")
    here.record("A", [2])
    effects.wait_for(2)


def test_only_module_level_functions_are_compared():
    def name_of(function):
        return declaration_of(Consumer(name="billing", stream=ORDERS, target=Handler(function))).handler

    def closure(session, event):
        pass

    script = {"__name__": "__main__"}
    exec(compile("def handle(session, event): pass", "/srv/mailer.py", "exec"), script)
    spawned = {"__name__": "__mp_main__"}
    exec(compile("def handle(session, event): pass", "/srv/mailer.py", "exec"), spawned)
    package = {"__name__": "__main__", "__spec__": ModuleSpec("mailer.__main__", None)}
    exec(compile("def handle(session, event): pass", "/srv/mailer/__main__.py", "exec"), package)

    assert name_of(closure) == name_of(lambda session, event: None) == name_of(functools.partial(write)) == ""
    assert name_of(script["handle"]) == name_of(spawned["handle"]) == "mailer.handle"
    assert name_of(package["handle"]) == "mailer.__main__.handle"
    assert name_of(functools.wraps(write)(closure)) == "tests.support.consumers.write"
