"""The page of ``serve --dev`` gets a copy of the newest messages."""

from unittest.mock import Mock

from tests.support.subscriptions import add
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.server.dev import DevPage


async def test_of_a_burst_the_page_gets_only_what_it_can_show(sqlite_engine, make_relay, redis_client):
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False)
    sent = []
    hub = Mock(send=lambda channel, messages: sent.append([int(each["data"]) for each in messages]))
    async with relay:
        await DevPage(relay, hub, "http://127.0.0.1:8000").start()
        with redis_client.pipeline() as transaction:
            add(transaction, *range(300))
            transaction.execute()
        await until(lambda: sent and sent[-1][-1] == 299)
    assert sent == [list(range(200, 300))]
