"""For a member with a start offset, a durable channel's earlier events count as deleted."""

import contextlib
import time
from types import SimpleNamespace
from unittest import mock

import jwt
import pytest

from tests.support import event_source
from tests.support.directives import Backend, Player, player
from tests.support.hub import TOKENS
from tests.support.site import Site
from zzol_relay import hub
from zzol_relay.hub import Rules, Tokens

GUILD = "log:A"
RULES = {"log": Rules(history=100)}


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve):
    async with contextlib.AsyncExitStack() as exits:
        made = Backend(sqlite_engine, make_relay, serve, exits)
        made.record(GUILD, "old", "secret", "new", "newer")
        yield made


def admit(member):
    member.start_offset = 2
    return True


async def check_sees_only_later_events(served):
    epoch = (await served.hub.history(GUILD))["epoch"]
    for offset, claimed, recovered, data in (
        (0, "", False, ["new", "newer"]),
        (0, epoch, False, []),
        (1, epoch, False, []),
        (2, epoch, True, ["new", "newer"]),
    ):
        eve = await player(served, "eve", allow=["log"])
        reply = await eve.ask("subscribe", channel=GUILD, recover=True, offset=offset, epoch=claimed)
        assert reply["recovered"] == recovered
        await eve.has(*data)
    await check_history(eve, epoch)


async def check_history(eve, epoch):
    for reverse in (False, True):
        page = await eve.ask("history", channel=GUILD, limit=-1, reverse=reverse)
        assert sorted(each["data"] for each in page["publications"]) == ["new", "newer"]
    assert (await eve.ask("history", channel=GUILD, limit=-1, since={"offset": 1, "epoch": epoch}))["code"] == 112


async def test_from_the_subscribe_callback(backend):
    served = await backend.serve({"http_transports": True}, adapter="asgi", subscribe=admit, rules=RULES)
    await check_sees_only_later_events(served)
    async with event_source.listeners() as listen:
        page = await listen(f"http://127.0.0.1:{served.port}", GUILD, token=TOKENS.issue("eve"), since="0")
        await page.gets("zzol:subscribed", "new", "newer")


@pytest.mark.extended
@pytest.mark.regular
async def test_from_the_backend(backend):
    async with Site().running() as site:
        served = await backend.serve(
            backend=hub.Backend(secret="s" * 20, subscribe=site.url("subscribe"), timeout=20),
            rules={"log": Rules(subscribe="backend", history=100)},
            command_timeout=60,
        )
        site.answers["subscribe"] = {"result": {"start_offset": 2}}
        await check_sees_only_later_events(served)
        eve = await player(served, "eve")
        site.answers["subscribe"] = {"result": {"start_offset": 2, "data": "stale", "offset": 1}}
        assert (await eve.ask("subscribe", channel=GUILD))["temporary"]
        site.answers["subscribe"] = {"result": {"start_offset": 2, "offset": 0}}
        await eve.ask("subscribe", channel=GUILD)
        await eve.has("new", "newer")


async def test_from_hub_subscribe_also_after_a_renewal_and_a_reconnect(backend):
    here, there = await backend.serve(rules=RULES), await backend.serve(rules=RULES)
    eve = await player(there, "eve")
    await here.hub.subscribe(GUILD, "eve", since=(0, ""), start_offset=2)
    await eve.has("new", "newer")
    await there.hub.subscribe(GUILD, "eve")
    await check_history(eve, eve.positions[GUILD]["epoch"])

    eve.positions[GUILD]["offset"] = 1
    again = await player(there, "eve", like=eve)
    assert (again.subs[GUILD]["recovered"], again.subs[GUILD]["offset"], again.data) == (False, 4, [])
    await check_sees_only_later_events(there)


@pytest.mark.parametrize(("channel", "message"), [("room:A", "needs a durable"), ("log:empty", "2 is beyond")])
async def test_an_offset_that_cannot_be_enforced_is_an_error(backend, caplog, channel, message):
    served = await backend.serve(subscribe=admit)
    with pytest.raises(ValueError, match=message):
        await served.hub.subscribe(channel, "eve", start_offset=2)
    with pytest.raises(ValueError, match="whole number"):
        await served.hub.subscribe(channel, "eve", start_offset="2")
    assert (await (await player(served, "eve")).ask("subscribe", channel=channel))["code"] == 100
    assert message in caplog.text


async def test_an_offset_beyond_a_restored_channel_leaves_out_only_that_channel(backend, caplog):
    served = await backend.serve(rules=RULES)
    token = TOKENS.issue("eve", channels=["room:A"])
    # A restore leaves such a subscription in Redis.
    with mock.patch("zzol_relay.hub.hub.check_start_offset_applies"):
        await served.hub.subscribe(GUILD, "eve", start_offset=9)
    eve = await served.open()
    reply = await eve.ask("connect", token=token, subs={GUILD: {"recover": True, "offset": 0}})
    assert list(reply.get("subs", reply)) == ["room:A"]
    assert "could not be subscribed" in caplog.text


async def test_from_the_subs_claim(backend, caplog):
    secret = "s" * 32

    def token(channel, offset):
        return jwt.encode({"sub": "eve", "exp": time.time() + 600, "subs": {channel: {"start_offset": offset}}}, secret)

    tokens = Tokens({"k": secret}, subscriptions=True)
    served = await backend.serve({"http_transports": True}, adapter="asgi", tokens=tokens, rules=RULES)
    claim = SimpleNamespace(positions={GUILD: {"recover": True, "offset": 0}})
    eve = await player(served, token=token(GUILD, 2), like=claim)
    await check_history(eve, eve.subs[GUILD]["epoch"])
    assert eve.data == ["new", "newer"]
    async with event_source.listeners() as listen:
        page = await listen(f"http://127.0.0.1:{served.port}", GUILD, token=token(GUILD, 2), since="0")
        await page.gets("zzol:subscribed", "new", "newer")

    for channel, offset, message in (("room:A", 2, "needs a durable"), (GUILD, "2", "whole number")):
        served.peers.append(peer := await Player.open(served.url))
        assert (await peer.ask("connect", token=token(channel, offset)))["code"] == 100
        assert message in caplog.text
