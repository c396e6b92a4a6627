"""The snippets of the pages run as they are written."""

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.outbox import column, execute
from tests.support.streams import entries
from zzol_relay import Event, InvalidEventError, Relay, Stream
from zzol_relay.streams.entry import Entry


@pytest.fixture
def relay(engine, make_relay, relay_tables) -> Relay:
    return make_relay(engine, [Stream(name="room", shards=4)], worker=False)


async def test_direct_events(page, redis_client, capsys, relay_tables):
    direct = page("direct.md")
    mails = []

    async def send_mail(data, idempotency_key):
        mails.append(idempotency_key)

    direct.names["send_mail"] = send_mail
    await direct.run(1)
    async with direct.names["relay"]:
        await direct.run()
        (answer,) = [entry for entry in entries(redis_client, shards=4) if entry.type == "entered"]
        result = Entry("1-1", [b"id", answer.event_id.encode(), b"data", b"{}"])
        await direct.names["on_result"](result)
        await direct.names["on_result"](result)
    assert mails == [answer.event_id]
    taps = [entry.data["count"] for entry in entries(redis_client, shards=4) if entry.type == "tap"]
    assert taps == [3, 4, 5, 6, 7]
    assert "seat 1" in capsys.readouterr().out


async def test_events(page, engine, relay, redis_client, capsys):
    events = page("events.md")
    events.names |= {
        "asyncio": asyncio, "engine": engine, "relay": relay,
        "Event": Event, "InvalidEventError": InvalidEventError, "Session": Session,
    }  # fmt: skip
    await events.run()
    assert "NaN and infinities are not JSON" in capsys.readouterr().out
    upcast = events.names["upcast"]
    old = Entry("1-0", [b"schemaversion", b"1", b"data", b'{"host":"ann"}'])
    new = Entry("2-0", [b"schemaversion", b"2", b"data", b'{"players":["ann"]}'])
    assert upcast(old) == upcast(new) == {"players": ["ann"]}


async def test_state_machine(page, capsys):
    await page("consumers.md").run()
    assert "captured" in capsys.readouterr().out


async def test_sqlalchemy_core(page, engine, relay):
    execute(engine, "CREATE TABLE room (code VARCHAR(8))")
    core = page("embedding.md")
    core.names |= {"engine": engine, "relay": relay, "text": text}
    await core.run()
    assert column(engine, "SELECT channel FROM zzol_outbox_event") == ["room:CORE"]


async def test_projections(page, capsys, relay_tables):
    await page("projections.md").run()
    assert capsys.readouterr().out == "accepted 30\nsold for 30\n"


async def test_scheduled_events(page, engine, relay):
    scheduled = page("scheduled.md")
    scheduled.names |= {"engine": engine, "relay": relay, "Session": Session}
    await scheduled.run()
    assert sorted(each.event_type for each in relay.events.of_channel("room:ABCD")) == ["round.ended", "round.started"]
