"""When a client is told to try again, and when to stay away."""

import asyncio
import time

import pytest

from tests.support.hub import TOKENS
from tests.support.site import Site
from zzol_relay import BrokerUnavailableError
from zzol_relay.hub import Backend, Forward, RefusedError, Rules, TokenError, Tokens
from zzol_relay.hub.codes import try_again


@pytest.fixture
async def site():
    async with Site().running() as site:
        yield site


def backend(site, *calls):
    return Backend(secret="the-secret-of-the-tests", timeout=20, **{name: site.url(name) for name in calls})


def refusal(answer):
    return answer.get("closed") or (answer.get("code"), answer.get("temporary"))


@pytest.mark.parametrize("command", ["rpc", "publish"])
async def test_a_callback_that_may_have_committed_invites_no_repeat(serve, command):
    errors = [KeyError("bug"), BrokerUnavailableError("down"), TimeoutError(), try_again("from a method of the hub")]

    def commit_and_raise(*arguments):
        raise errors.pop()

    peer = await (await serve(**{command: commit_and_raise})).peer("A")
    assert [refusal(await peer.ask(command, channel="room:A")) for _ in range(4)] == [(100, False)] * 4
    # Only the application knows that it has done nothing.
    errors.append(RefusedError("busy", 503, temporary=True))
    assert refusal(await peer.ask(command, channel="room:A")) == (503, True)


@pytest.mark.parametrize("callback", ["subscribe", "snapshot"])
async def test_a_subscription_whose_callback_fails_is_repeated(serve, callback):
    peer = await (await serve(**{callback: lambda member: 1 / 0})).peer()
    assert refusal(await peer.subscribe()) == (100, True)


async def test_a_publication_that_the_backend_has_seen_invites_no_repeat(serve, site, monkeypatch):
    def redis_is_away(*arguments):
        raise BrokerUnavailableError("down")

    monkeypatch.setattr("zzol_relay.hub.forwarding.Forwarder.forward", redis_is_away)
    rules = {"room": Rules(publish="backend")}
    served = await serve(backend=backend(site, "publish"), rules=rules, publish=Forward(), command_timeout=60)
    peer = await served.peer("A")
    assert refusal(await peer.ask("publish", channel="room:A", data=1)) == (100, False)
    await peer.ask("subscribe", channel="chat:1")
    assert refusal(await peer.ask("publish", channel="chat:1", data=1)) == (100, True)


async def test_an_admission_that_has_expired_lets_nobody_in(serve, site):
    rules = {"room": Rules(subscribe="backend")}
    options = {"backend": backend(site, "connect", "subscribe"), "command_timeout": 60, "publish": Forward()}
    served = await serve(rules=rules, **options)
    expired = {"result": {"user": "ann", "allow": ["chat"], "expire_at": time.time() - 3600}}
    site.answers = {"connect": expired, "subscribe": expired}
    stranger = await served.open()
    answers = await asyncio.gather(stranger.ask("connect"), stranger.ask("subscribe", channel="chat:1"))
    assert [refusal(each) for each in answers] == [(110, True), (100, True)]
    peer = await served.peer()
    answers = await asyncio.gather(*(peer.ask(each, channel="room:A") for each in ("subscribe", "history", "publish")))
    assert [refusal(each) for each in answers] == [(110, True), (103, False), (103, False)]


async def test_an_expired_token_of_a_removed_key_gets_the_client_a_new_one(serve):
    served = await serve()
    removed = Tokens({"last year": b"o" * 32})
    expired = removed.issue("ann", lifetime=-3600)
    assert refusal(await (await served.open()).ask("connect", token=expired)) == (109, True)
    assert refusal(await (await served.open()).ask("connect", token=removed.issue("ann"))) == 3500
    # An application may take TokenExpiredError for the proof that the token was valid once.
    with pytest.raises(TokenError, match="unknown key"):
        TOKENS.check(expired)
