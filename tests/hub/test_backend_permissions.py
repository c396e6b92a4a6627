"""What the backend has decided holds, whatever the client does next."""

import asyncio
import json
import time

import pytest

from tests.support.hub import TOKENS
from tests.support.site import Site
from tests.support.waiting import until
from zzol_relay.hub import Backend, Forward, Rules
from zzol_relay.hub.control import directives


@pytest.fixture
async def site():
    async with Site().running() as site:
        yield site


@pytest.fixture
def start(site, serve, monkeypatch):
    """A hub that asks the site about ``room``."""
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 30)

    async def start(*calls, **options):
        backend = Backend(secret="the-secret-of-the-tests", timeout=20, **{name: site.url(name) for name in calls})
        rules = {"room": Rules(**{name: "backend" for name in calls if name != "connect"})}
        return await serve(backend=backend, rules=rules, publish=Forward(), **options)

    return start


async def test_the_backend_gets_one_name_for_a_channel_of_the_default_stream(site, start):
    served = await start("subscribe", "publish", default_stream="room")
    for name in ("vip", "room:vip"):
        peer = await served.peer()
        await peer.ask("subscribe", channel=name)
        await peer.ask("publish", channel=name, data=1)
    assert [each.json["channel"] for each in site.seen] == ["room:vip"] * 4


async def test_a_new_token_keeps_the_end_and_the_info_of_the_backend(site, start):
    served, end = await start("subscribe", refresh_grace=25), int(time.time()) + 1000
    site.answers["subscribe"] = {"result": {"expire_at": end, "info": "guest"}}
    peer = await served.peer()
    await peer.subscribe(token=TOKENS.issue("ann", channel="room:A", lifetime=100))
    token = TOKENS.issue("ann", channel="room:A", lifetime=9000, info="host")
    assert (await peer.ask("sub_refresh", channel="room:A", token=token))["ttl"] > 8000
    (member,) = served.hub.members("room:A")
    assert (member.grant.expires, member.info) == (end - 25, "guest")


async def test_a_client_that_is_unsubscribed_while_it_enters_must_ask_again(site, start):
    served = await start("subscribe")
    released = site.hold("subscribe", {"result": {}})
    ann, bob = await served.peer(), await served.peer(user="bob")
    entering = asyncio.gather(ann.subscribe(), bob.subscribe())
    await until(lambda: len(site.seen) == 2)
    await served.hub.unsubscribe("room:A", "ann")
    released.set()
    assert [each.get("temporary") for each in await entering] == [True, None]
    assert [member.user for member in served.hub.members("room:A")] == ["bob"]


async def test_the_waiting_publications_of_a_blocked_user_are_dropped(site, start):
    served = await start("publish")
    released = site.hold("publish", {"result": {}})
    ann = await served.peer("A")
    lines = [json.dumps({"id": 100 + n, "publish": {"channel": "room:A", "data": n}}) for n in range(3)]
    ann._take = lambda reply: None
    await ann.websocket.send("\n".join(lines))
    await until(lambda: site.seen)
    await served.hub.block("ann")
    released.set()
    await until(lambda: not served.hub.clients)
    assert (len(site.seen), (await served.hub.history("room:A", -1))["publications"]) == (1, [])


async def test_little_can_wait_behind_a_connect(site, start):
    served = await start("connect", max_message=1000)
    site.hold("connect", {"result": {}})
    peer = await served.open()
    await peer.websocket.send('{"id": 1, "connect": {}}')
    for id_ in range(2, 11):
        await peer.websocket.send(json.dumps({"id": id_, "rpc": {"data": "x" * 950}}))
    assert await peer.closed() == 3013


async def test_a_name_or_version_that_is_no_text_is_ignored(site, start):
    peer = await (await start("connect")).open()
    assert "client" in await peer.ask("connect", name=None, version=3)
    assert not site.asked("connect")[0].keys() & {"name", "version"}
