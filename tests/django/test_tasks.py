"""A Django task may use the ORM in its function, and its callbacks take no session."""

import pytest
from django.db import connection, connections, transaction

from tests.django.consumer_setup import OUTBOX, _quick, names  # noqa: F401 - a fixture
from tests.django.project.shop.models import Order
from tests.support.consumers import add_numbers, group_is_done, inbox
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, GiveUp
from zzol_relay.django import consumer, task
from zzol_relay.django.consumers import declared
from zzol_relay.django.management.commands.zzol_consumers import Command


@ON_ONE_DATABASE
def test_calls_are_like_requests_and_callbacks_like_handlers(project, engine, redis_client):
    project(**OUTBOX)
    calls, wrappers, failures = [], [], [ValueError("on purpose")]

    def book(event, result):
        Order.objects.create(name=f"paid {result}")
        if failures:
            raise failures.pop()

    def refund(event, error):
        Order.objects.create(name=f"refunded {event.data}")

    @task("billing", stream="orders", concurrency=1, on_success=book, on_give_up=refund, compensates=True)
    def pay(event):
        calls.append((event.data, connection.connection, connection.in_atomic_block, Order.objects.count()))
        wrappers.append(connections["default"])
        if event.data == 2:
            raise GiveUp("the account is closed")
        return 10 * event.data

    add_numbers(redis_client, "A", [1, 2, 3])
    (relay,) = Command().make_relays(["default"], {"names": []})
    relay.start()
    wait_until(lambda: group_is_done(redis_client))
    assert calls == [(1, None, False, 0), (2, None, False, 1), (3, None, False, 2)]
    assert [wrapper.connection for wrapper in wrappers] == 3 * [None]
    assert names(engine) == ["paid 10", "refunded 2", "paid 30"]
    assert inbox(engine) == {"applied": 2, "compensated": 1}


def test_options_and_mistakes(configure, sqlite_url):
    configure({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sqlite_url.partition("///")[2]}}, OUTBOX)

    def plain(event): ...

    async def coroutine(event): ...

    for function, options, message in (
        (transaction.atomic(coroutine), {}, "task 'pay': write a plain def"),
        (plain, {"on_success": lambda session, event, result: None}, "on_success must take the event and the result"),
        (plain, {"timeout": "soon"}, "timeout"),
        (plain, {"rate": "fast"}, "20/s"),
    ):
        with pytest.raises(ConfigurationError, match=message):
            task("pay", stream="orders", **options)(function)
    for option in ("linger", "session_class", "begin"):
        with pytest.raises(TypeError, match=option):
            task("pay", stream="orders", **{option: None})

    task("pay", stream="orders", max_attempts=3, timeout="1m")(plain)
    assert declared["pay"][1].target.thread_timeout == 60
    consumer("rank", stream="orders", concurrency=2)(plain)
    assert [(each.concurrency, each.max_attempts) for _, each in declared.values()] == [(20, 3), (2, None)]
    with pytest.raises(ConfigurationError, match="declared twice"):
        task("rank", stream="orders")(plain)
