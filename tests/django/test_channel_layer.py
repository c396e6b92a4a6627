"""The channel layer in one process. tests/adapters has it with real servers and clients."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from channels.db import database_sync_to_async
from channels.layers import get_channel_layer
from django.apps import apps
from django.core import checks
from django.db import connection, connections, transaction

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, make_dead
from tests.support.streams import entries
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter, RecordingError
from zzol_relay.django import callers, get_relay, with_hub

pytestmark = ON_ONE_DATABASE

ROWS = "SELECT id FROM zzol_outbox_event ORDER BY id"


def layers(**config):
    return {"default": {"BACKEND": "zzol_relay.django.channels.ChannelLayer", "CONFIG": config}}


class Socket:
    """A member of the group g."""

    def __init__(self):
        self.layer = get_channel_layer()
        self.name = async_to_sync(self.layer.new_channel)()
        self.call("group_add", "g", self.name)

    def call(self, method, *arguments):
        return async_to_sync(getattr(self.layer, method))(*arguments)

    async def send(self, kind):
        await self.layer.group_send("g", {"type": kind})

    def received(self):
        """The types of all messages that Redis has for it."""
        self.call("send", self.name, {"type": "end"})
        receive = async_to_sync(asyncio.wait_for)
        return list(iter(lambda: receive(self.layer.receive(self.name), 60)["type"], "end"))


@pytest.fixture
def socket(configure, default_database, relay_tables):
    """Recorded messages wait for ``run_once``."""
    configure({"default": default_database}, {"mode": "polling", "worker": False}, CHANNEL_LAYERS=layers(stream="room"))
    return Socket()


@pytest.fixture
def other_transaction(socket):
    """Another thread is inside ``atomic()``, so the layer has to ask each caller."""
    block = transaction.atomic()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(block.__enter__).result()
        yield
        thread.submit(block.__exit__, None, None, None).result()
        thread.submit(connections.close_all).result()


async def as_asgi_view(view):
    async with ThreadSensitiveContext():
        await database_sync_to_async(view)()


@pytest.mark.usefixtures("other_transaction")
@pytest.mark.parametrize("in_asgi", [False, True])
@pytest.mark.parametrize("runner", ["async_to_sync", "asyncio.run"])
def test_only_a_send_inside_atomic_is_recorded(runner, in_asgi, socket, engine):
    send = async_to_sync(socket.send) if runner == "async_to_sync" else lambda kind: asyncio.run(socket.send(kind))

    def view():
        with suppress(KeyError), transaction.atomic():
            send("undone")
            raise KeyError
        with transaction.atomic():
            send("recorded")
        send("direct")

    asyncio.run(as_asgi_view(view)) if in_asgi else view()
    assert len(column(engine, ROWS)) == 1
    assert socket.received() == ["direct"]
    get_relay().run_once()
    assert socket.received() == ["recorded"]


def test_a_tick_waits_for_no_thread_while_no_transaction_is_open(socket, monkeypatch):
    async def main():
        is_sent = threading.Event()
        slow = asyncio.ensure_future(sync_to_async(is_sent.wait)(60))
        await asyncio.sleep(0)
        try:
            await socket.send("tick")
        finally:
            is_sent.set()
            await slow

    monkeypatch.setattr(callers, "_THREAD_TIMEOUT_SECONDS", 0.05)
    asyncio.run(main())
    assert socket.received() == ["tick"]


@pytest.mark.usefixtures("other_transaction")
def test_a_task_may_outlive_the_synchronous_code_that_has_started_it(socket):
    async def main():
        has_returned = asyncio.Event()

        async def tick():
            await has_returned.wait()
            await socket.send("tick")

        async def start():
            return asyncio.create_task(tick())

        task = await sync_to_async(lambda: async_to_sync(start)())()
        has_returned.set()
        await task

    asyncio.run(main())
    assert socket.received() == ["tick"]


@pytest.mark.usefixtures("other_transaction")
def test_a_caller_that_blocks_its_own_thread_gets_an_error(socket, monkeypatch):
    async def main():
        loop = asyncio.get_running_loop()
        await as_asgi_view(lambda: asyncio.run_coroutine_threadsafe(socket.send("blocked"), loop).result(60))

    monkeypatch.setattr(callers, "_THREAD_TIMEOUT_SECONDS", 0.05)
    with pytest.raises(RecordingError, match="async_to_sync"):
        asyncio.run(main())


@pytest.mark.parametrize(("then", "expected"), [("commit", []), ("join again", ["later"]), ("replay", ["later"])])
def test_a_discard_inside_atomic_follows_the_earlier_sends(then, expected, socket, engine, redis_client):
    with transaction.atomic():
        async_to_sync(socket.send)("over")
        socket.call("group_discard", "g", socket.name)
    if then == "join again":
        socket.call("group_add", "g", socket.name)
    elif then == "replay":
        make_dead(engine)
        assert get_relay().dead_letters.replay(DeadLetterFilter()) == 2
    wait_until(lambda: get_relay().run_once() == 0 and len(entries(redis_client)) == 2)
    # This is a stored format.
    assert [each.data for each in entries(redis_client)] == [
        {"type": "send", "message": "gaR0eXBlpG92ZXI=", "group": "g"},
        {"type": "group_discard", "group": "g", "channel": socket.name, "membership": 1},
    ]
    async_to_sync(socket.send)("later")
    assert socket.received() == ["over", *expected]


def test_what_cannot_work_is_refused(socket):
    for method in ("group_add", "group_discard"):
        with pytest.raises(ConfigurationError, match="another process"):
            socket.call(method, "g", "specific.other!socket")
    for call in (("send", "jobs", {}), ("receive", "jobs"), ("group_add", "g", "jobs")):
        with pytest.raises(ConfigurationError, match="runworker"):
            socket.call(*call)
    for message in ("text", {"at": datetime(2026, 1, 2)}, {(1, 2): "x"}):
        with pytest.raises(TypeError):
            socket.call("group_send", "g", message)
    assert socket.received() == []
    assert connection.connection is None


def test_a_project_without_the_app_is_refused(socket, monkeypatch):
    monkeypatch.delitem(apps.app_configs, "zzol_relay")
    with pytest.raises(ConfigurationError, match="INSTALLED_APPS"):
        async_to_sync(socket.send)("refused")


def test_a_hub_is_refused_before_the_layer_is_used(configure, default_database):
    configure({"default": default_database}, {"autostart": False}, CHANNEL_LAYERS=layers(stream="room"))
    with pytest.raises(ConfigurationError, match="private"):
        with_hub(print, "room")
    with pytest.raises(ConfigurationError, match="not running"):
        Socket()


@pytest.mark.parametrize(
    ("config", "says"),
    [({}, "name of a stream"), ({"stream": "room", "hosts": []}, "redis_url"), ({"stream": "x"}, "add the stream 'x'")],
)
def test_a_wrong_layer_is_reported_by_every_command(config, says, configure, default_database):
    configure({"default": default_database}, CHANNEL_LAYERS=layers(**config))
    (message,) = checks.run_checks(tags=["zzol_relay"])
    assert re.search(says, message.msg)
