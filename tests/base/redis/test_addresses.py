"""Connecting to a host that has several addresses."""

import asyncio
import ssl
from unittest import mock

import pytest

from tests.support.waiting import MAX_WAIT, until
from zzol_relay.base.redis.connections import async_client


class Network:
    """Stands in for the resolver and for ``create_connection``. Each attempt ends as its address's future does."""

    def __init__(self, monkeypatch):
        loop = asyncio.get_running_loop()
        self.outcomes = {address: loop.create_future() for address in ("127.0.0.2", "127.0.0.3")}
        self.first, self.second = self.outcomes.values()
        self.tried = []
        monkeypatch.setattr(loop, "create_connection", self._create_connection)
        found = [(0, 0, 0, "", (address, 1)) for address in self.outcomes]
        monkeypatch.setattr("socket.getaddrinfo", lambda *arguments, **options: found)

    async def _create_connection(self, protocol, address, port, **options):
        self.tried.append(address)
        return await self.outcomes[address]

    def open(self):
        return asyncio.create_task(async_client.Connector("redis://redis.test:1", timeout=MAX_WAIT).open())


def connected():
    return mock.Mock(), mock.Mock(log_in=mock.AsyncMock())


@pytest.fixture
async def network(monkeypatch):
    return Network(monkeypatch)


async def test_a_silent_address_does_not_hide_the_next_one(network):
    network.second.set_result(connected())
    assert await network.open() is network.second.result()[1]
    await until(network.first.cancelled)


@pytest.mark.extended
@pytest.mark.parametrize("error", [ConnectionRefusedError(), ssl.SSLError()])
async def test_a_slow_address_still_wins_if_the_next_one_fails(network, error):
    network.second.set_exception(error)
    opening = network.open()
    await until(lambda: len(network.tried) == 2)
    network.first.set_result(connected())
    assert await opening is network.first.result()[1]


async def test_a_tls_error_is_not_hidden_by_another_address(network):
    network.first.set_exception(ssl.SSLError("bad certificate"))
    with pytest.raises(ssl.SSLError, match="bad certificate"):
        await network.open()
    assert len(network.tried) == 1


@pytest.mark.extended
@pytest.mark.parametrize("is_canceled", [False, True])
async def test_no_unused_connection_stays_open(network, is_canceled):
    opening = network.open()
    await until(lambda: len(network.tried) == 2)
    transports = []
    for outcome in network.outcomes.values():
        outcome.set_result(connected())
        transports.append(outcome.result()[0])
    if is_canceled:
        opening.cancel()
    await asyncio.wait([opening])
    await until(lambda: [each.abort.called for each in transports] == [is_canceled, True])
