"""Stores one of everything with the code of 676a3a6, and prints what it has stored as JSON.

Its settings come from the environment. With the argument "run" it only starts a relay, and waits.
"""

import asyncio
import json
import os
import sys
import time
import uuid

import redis
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from zzol_relay import Event, Relay, Settings, Stream, migrate
from zzol_relay.migrations import migration_sql

engine = create_engine(os.environ["ZZOL_DATABASE_URL"])
settings = Settings.load()
OUTBOX = f"{settings.table_prefix}outbox_event"
STREAMS = [Stream(name="room", shards=3, groups=True), Stream(name="log", groups=True), Stream(name="tap", shards=2)]
AGGREGATES = [("room", "A"), ("player", "A"), ("room", "player/A"), ("room", "방 B"), ("player", "x" * 128)]
stored = {"published": [], "unsent": [], "direct": []}


def event(aggregate, type="moved", stream="room", **more):
    kind, key = aggregate or (None, None)
    return Event(type=type, stream=stream, aggregate_type=kind, aggregate_id=key, data={"text": "é"}, **more)


def record(relay, into, *arguments, **more):
    with Session(engine) as session, session.begin():
        recorded = relay.record(session, event(*arguments, **more))
    stored[into].append(str(recorded.event_id))
    return recorded.event_id


def change(event_id, assignments):
    with engine.begin() as connection:
        connection.execute(text(f"UPDATE {OUTBOX} SET {assignments} WHERE event_id = :id"), {"id": event_id.bytes})


def count(query):
    with engine.connect() as connection:
        return connection.execute(text(f"SELECT COUNT(*) FROM {query}")).scalar()


def wait_until(condition):
    end = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.02)


def all_published():
    return not count(f"{OUTBOX} WHERE status != 'PUBLISHED'")


async def guard(relay):
    async with relay, relay.guard("mail", "once") as first:
        assert first


migrate(engine)
if sys.argv[1:] == ["run"]:
    with Relay(engine, STREAMS, name="old-web-1"):
        print("ready")
        sys.stdin.read()

# A consumer handles these, and gives two of them up.
relay = Relay(engine, STREAMS, max_attempts=1)


@relay.consumer("ledger", stream="room")
def book(session, event):
    if event.type == "poison":
        raise ValueError("cannot book this")


with relay:
    for aggregate in [*AGGREGATES, *AGGREGATES, None]:
        record(relay, "published", aggregate, correlation_id="c-1")
    stored["poison"] = [str(record(relay, "published", each, "poison")) for each in (AGGREGATES[1], None)]
    wait_until(lambda: count(f"{settings.table_prefix}inbox_event") == len(stored["published"]) and all_published())
stored["handled"] = list(stored["published"])

# It has not read these.
with Relay(engine, STREAMS) as relay:
    for aggregate in [*AGGREGATES, None]:
        record(relay, "published", aggregate)
    stored["log"] = [str(record(relay, "published", ("line", "L"), stream="log")) for _ in range(3)]
    wait_until(all_published)
    for number in range(6):
        tap = event(("room", f"R{number}") if number else None, stream="tap", event_id=uuid.uuid4())
        relay.publish_sync(tap, once=True)
        stored["direct"].append(str(tap.event_id))
asyncio.run(guard(Relay(engine, STREAMS)))

# A relay that is not started sends nothing.
relay = Relay(engine, STREAMS)
record(relay, "unsent", AGGREGATES[0])
record(relay, "unsent", None)
change(record(relay, "unsent", AGGREGATES[1]), "status = 'IN_PROGRESS', due_at = created_at")
for name in ("dead", "discarded"):
    stored[name] = str(record(relay, "unsent", ("room", name)))
    change(uuid.UUID(stored["unsent"].pop()), "status = 'DEAD_LETTER', last_error = 'too large', claim_token = NULL")
relay.dead_letters.discard([uuid.UUID(stored["discarded"])], actor="ann")
# This one is in Redis, but its process died before it could mark the row.
change(uuid.UUID(stored["published"][-5]), "status = 'PENDING', stream_entry_id = NULL, published_at = NULL")
with engine.begin() as connection:
    connection.execute(text(f"UPDATE {OUTBOX} SET due_at = created_at WHERE status = 'PENDING'"))

# Members have died with entries in their hands. Another program has written an entry of its own.
client, prefix = redis.Redis.from_url(settings.redis_url), settings.key_prefix
client.xreadgroup("ledger", "dead-member", {f"{prefix}:{{room:{number}}}": ">" for number in range(3)}, count=1)
log = f"{prefix}:{{log:0}}"
client.xgroup_create(log, "archive", 0)
((_, (first, _)),) = client.xreadgroup("archive", "go-1", {log: ">"}, count=2)
client.xack(log, "archive", first[0])
client.xadd(log, {b"\xff": b"\xfe"})
stored["ddl"] = [each for each in migration_sql("mysql+pymysql://").split(";") if each.strip()]
print(json.dumps(stored))
