"""The snippets of docs/clients/recovery.md run as they are written."""

import pytest
from sqlalchemy.orm import Session

pytestmark = pytest.mark.docs


async def test_durable_streams(page, engine, relay_tables, redis_server, monkeypatch):
    monkeypatch.setenv("ZZOL_REDIS_URL", redis_server.url)
    durable = page("clients/recovery.md")
    durable.names |= {"engine": engine, "Session": Session, "read_messages": lambda session, key: [key]}
    await durable.run()
    async with durable.names["relay"] as relay, relay.hub("chat", tokens=None) as hub:
        with Session(engine) as session, session.begin():
            for number in range(101):
                relay.record(session, "chat:42", "said", number)
        epoch = (await hub.history("chat:42"))["epoch"]
        assert durable.names["load_chat"]("42") == {"messages": ["42"], "offset": 101, "epoch": epoch}
        assert [each["offset"] async for each in durable.names["all_messages"](hub, "chat:42")] == list(range(1, 102))
