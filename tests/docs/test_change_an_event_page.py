"""The recipe of docs/guides/change-an-event.md loses nothing, on a stream with several types."""

import pytest
from sqlalchemy.orm import Session

from zzol_relay import Event, InboundEvent, Stream
from zzol_relay.testing import run_consumers

pytestmark = pytest.mark.docs


async def test_the_recipe(page, relay_tables, engine, make_relay, capsys):
    old = make_relay(engine, [Stream(name="room", groups=True)], start=False)
    old.consumer("statistics", stream="room", types=["rolled"], versions={"rolled": 1})(
        lambda session, event: print("old", event.data["pips"])
    )

    def record_as_old(pips):
        with Session(engine) as session, session.begin():
            old.record(session, "room:A", "rolled", {"player": "ann", "pips": pips})
            old.record(session, "room:A", "closed")

    page = page("guides/change-an-event.md")
    await page.run(1)
    new = page.names["relay"]
    try:
        record_as_old(0)
        await run_consumers(old, timeout=60)
        with Session(engine) as session, session.begin():
            new.record(session, "room:A", "joined", {"player": "bob"})
            new.record(session, "room:A", "rolled", page.names["OldRolled"](player="bob", pips=1))
        await page.run()
        record_as_old(2)
        await run_consumers(new, timeout=60)
    finally:
        old.stop()
        new.stop()
        page.names["engine"].dispose()
    assert capsys.readouterr().out.splitlines() == [
        "old 0",
        "Joined(player='bob')",
        "Rolled(player='bob', points=2)",
        "Rolled(player='ann', points=6)",
        "Rolled(player='ann', points=3)",
    ]


async def test_a_consumer_of_all_types_waits_only_for_a_newer_version(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [Stream(name="room", groups=True)], start=False)
    relay.declare("room", rolled=None, closed=None)
    got = []

    @relay.consumer("statistics", stream="room", versions={"rolled": 1})
    def count(session, event: InboundEvent):
        got.append(event.type)

    relay.publish_sync("room:A", "closed")
    relay.publish_sync(Event("room:A", "rolled", schema_version=2))
    with pytest.raises(AssertionError, match="knows rolled in version 2"):
        await run_consumers(relay, timeout=60)
    await relay.__aexit__()
    assert got == ["closed"]
