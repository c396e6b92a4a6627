"""The child process whose CPU time ``bench consume`` measures. It runs one consumer at a time.

Usage: consume_process.py KIND DATABASE_URL REDIS_URL

Write a consumer's name to standard input to start it, and another line to stop it. A name combines a kind and a role,
as in ``async_shared``, and is also the name of the consumer's stream.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import orjson
import redis
import redis.asyncio
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from zzol_relay import InboundEvent, Relay, Stream
from zzol_relay.base.redis.keys import stream_key

__all__ = ["KINDS", "LINGER", "key_of", "timers_key_of"]

KINDS = ("def", "async", "django")
LINGER = 0.025
_ROLES = ("relay", "linger", "shared", "recording")
"""Roles of the relay's consumers. The baseline consumers have the roles ``baseline`` and ``recording_baseline``."""
_READ_OPTIONS: dict[str, Any] = {"count": 200, "block": 200}

_SAVE = "INSERT INTO bench_handled (consumer, room, n, sent, handled) VALUES (:consumer, :room, :n, :sent, :handled)"
_INSERT_INBOX = "INSERT IGNORE INTO bench_inbox VALUES (:consumer, :event_id, UTC_TIMESTAMP(6))"
_SAVE_IN_DJANGO = "INSERT INTO bench_handled (consumer, room, n, sent, handled) VALUES (%s, %s, %s, %s, %s)"
_INSERT_INBOX_DJANGO = "INSERT IGNORE INTO bench_inbox VALUES (%s, %s, UTC_TIMESTAMP(6))"
_RECORD = "INSERT INTO bench_outbox VALUES (NULL, :id, :subject, :data, 0, UTC_TIMESTAMP(6))"
_MARK = "UPDATE bench_outbox SET sent = 1 WHERE id = :id"
_RECORD_IN_DJANGO = "INSERT INTO bench_outbox VALUES (NULL, %s, %s, %s, 0, UTC_TIMESTAMP(6))"
_MARK_IN_DJANGO = "UPDATE bench_outbox SET sent = 1 WHERE id = %s"

_Fields = dict[bytes, bytes]


def key_of(name: str) -> str:
    """Return the Redis key of the stream that a consumer reads."""
    return stream_key("zzol", name, 0)


def timers_key_of(name: str) -> str:
    """Return the Redis key of the stream that receives the events recorded by a consumer's handler."""
    return key_of("baseline_timers" if name.endswith("baseline") else "timers")


def _timer(data: Any) -> dict[Any, Any]:
    """Return the event that the baseline records. It serves as both the outbox row and the stream entry."""
    return {"id": uuid.uuid4().bytes, "subject": f"timers:{data['room']}", "data": orjson.dumps(data["n"])}


def _options(name: str) -> dict[str, Any]:
    role = name.partition("_")[2]
    options: dict[str, dict[str, Any]] = {"linger": {"linger": LINGER}, "shared": {"own_transaction": False}}
    return options.get(role, {})


def _row(name: str, data: Any) -> dict[str, Any]:
    return {"consumer": name, "room": data["room"], "n": data["n"], "sent": data["sent"], "handled": time.time()}


def _inbox_row(name: str, fields: _Fields) -> dict[str, Any]:
    return {"consumer": name, "event_id": uuid.UUID(fields[b"id"].decode()).bytes}


def _streams(*names: str) -> list[Stream]:
    return [*(Stream(name=name, groups=True) for name in names), Stream(name="timers")]


def _names() -> Iterator[str]:
    while name := sys.stdin.readline().strip():
        yield name
        print("stopped", flush=True)


def _wait_for_stop() -> None:
    print("started", flush=True)
    sys.stdin.readline()


@contextmanager
def _baseline_in_thread(name: str, redis_url: str, handle: Callable[[str, _Fields], None]) -> Iterator[None]:
    """Run the baseline consumer: read a batch, handle each entry, then acknowledge the batch.

    ``handle`` runs one transaction per entry, which also records the entry in an inbox.
    """
    stop = threading.Event()
    key = key_of(name)

    def run() -> None:
        with redis.Redis.from_url(redis_url) as client:
            while not stop.is_set():
                reply: Any = client.xreadgroup(name, "baseline", {key: ">"}, **_READ_OPTIONS)
                for _, entries in reply:
                    for _, fields in entries:
                        handle(name, fields)
                    client.xack(key, name, *(entry_id for entry_id, _ in entries))

    thread = threading.Thread(target=run, name="baseline", daemon=True)
    thread.start()
    yield
    stop.set()
    thread.join()


def _serve_def(database_url: str, redis_url: str) -> None:
    engine = create_engine(database_url)
    client = redis.Redis.from_url(redis_url)
    save, insert_inbox = text(_SAVE), text(_INSERT_INBOX)
    record, mark = text(_RECORD), text(_MARK)

    def handle_once(name: str, fields: _Fields) -> None:
        data = orjson.loads(fields[b"data"])
        with Session(engine) as session, session.begin():
            inserted: Any = session.execute(insert_inbox, _inbox_row(name, fields))
            if not inserted.rowcount:
                return
            session.execute(save, _row(name, data))
            if "recording" not in name:
                return
            timer = _timer(data)
            recorded: Any = session.execute(record, timer)
        client.xadd(timers_key_of(name), timer)
        with engine.begin() as connection:
            connection.execute(mark, {"id": recorded.lastrowid})

    def make_relay(name: str) -> Relay:
        relay = Relay(engine, _streams(name), redis_url=redis_url, worker=False)

        @relay.consumer(name, stream=name, **_options(name))
        def handle(session: Session, event: InboundEvent) -> None:
            session.execute(save, _row(name, event.data))
            if name.endswith("recording"):
                relay.record(session, f"timers:{event.key}", "set", event.data["n"])

        return relay

    for name in _names():
        with _baseline_in_thread(name, redis_url, handle_once) if name.endswith("baseline") else make_relay(name):
            _wait_for_stop()


async def _serve_async(database_url: str, redis_url: str) -> None:
    engine = create_async_engine(make_url(database_url).set(drivername="mysql+asyncmy"))
    save, insert_inbox = text(_SAVE), text(_INSERT_INBOX)
    record, mark = text(_RECORD), text(_MARK)

    async def handle_once(client: redis.asyncio.Redis, name: str, fields: _Fields) -> None:
        data = orjson.loads(fields[b"data"])
        async with AsyncSession(engine) as session, session.begin():
            inserted: Any = await session.execute(insert_inbox, _inbox_row(name, fields))
            if not inserted.rowcount:
                return
            await session.execute(save, _row(name, data))
            if "recording" not in name:
                return
            timer = _timer(data)
            recorded: Any = await session.execute(record, timer)
        await client.xadd(timers_key_of(name), timer)
        async with engine.begin() as connection:
            await connection.execute(mark, {"id": recorded.lastrowid})

    async def run_baseline(name: str) -> None:
        stop = asyncio.create_task(asyncio.to_thread(_wait_for_stop))
        key = key_of(name)
        async with redis.asyncio.Redis.from_url(redis_url) as client:
            while not stop.done():
                reply: Any = await client.xreadgroup(name, "baseline", {key: ">"}, **_READ_OPTIONS)
                for _, entries in reply:
                    for _, fields in entries:
                        await handle_once(client, name, fields)
                    await client.xack(key, name, *(entry_id for entry_id, _ in entries))

    async def run_relay(name: str) -> None:
        relay = Relay(engine, _streams(name), redis_url=redis_url, worker=False)

        @relay.consumer(name, stream=name, **_options(name))
        async def handle(session: AsyncSession, event: InboundEvent) -> None:
            await session.execute(save, _row(name, event.data))
            if name.endswith("recording"):
                await relay.arecord(session, f"timers:{event.key}", "set", event.data["n"])

        async with relay:
            await asyncio.to_thread(_wait_for_stop)

    for name in _names():
        await (run_baseline(name) if name.endswith("baseline") else run_relay(name))
    await engine.dispose()


def _serve_django(database_url: str, redis_url: str) -> None:
    # Import lazily so that the other kinds of consumer don't load Django.
    from django.db import connection, transaction

    from loadtest.harness.django_setup import database_entry, using_django
    from zzol_relay.django import consumer, record
    from zzol_relay.django.management.commands.zzol_consumers import Command

    client = redis.Redis.from_url(redis_url)

    def execute(statement: str, values: dict[str, Any]) -> int:
        with connection.cursor() as cursor:
            cursor.execute(statement, list(values.values()))
            return int(cursor.rowcount)

    def handle_once(name: str, fields: _Fields) -> None:
        data = orjson.loads(fields[b"data"])
        with transaction.atomic():
            if not execute(_INSERT_INBOX_DJANGO, _inbox_row(name, fields)):
                return
            execute(_SAVE_IN_DJANGO, _row(name, data))
            if "recording" not in name:
                return
            timer = _timer(data)
            with connection.cursor() as cursor:
                cursor.execute(_RECORD_IN_DJANGO, list(timer.values()))
                row_id = cursor.lastrowid
        client.xadd(timers_key_of(name), timer)
        execute(_MARK_IN_DJANGO, {"id": row_id})

    def declare(name: str) -> None:
        @consumer(name, stream=name, **_options(name))
        def handle(event: InboundEvent) -> None:
            execute(_SAVE_IN_DJANGO, _row(name, event.data))
            if name.endswith("recording"):
                record(f"timers:{event.key}", "set", event.data["n"])

    def make_relay(name: str) -> Relay:
        return Command().make_relays(["default"], {"names": [name]})[0]

    names = [f"django_{role}" for role in _ROLES]
    outbox = {"streams": _streams(*names), "redis_url": redis_url, "worker": False}
    with using_django({"default": database_entry(database_url)}, ZZOL_RELAY=outbox):
        for name in names:
            declare(name)
        for name in _names():
            with _baseline_in_thread(name, redis_url, handle_once) if name.endswith("baseline") else make_relay(name):
                _wait_for_stop()


def _main(kind: str, database_url: str, redis_url: str) -> None:
    if kind == "async":
        asyncio.run(_serve_async(database_url, redis_url))
    elif kind == "django":
        _serve_django(database_url, redis_url)
    else:
        _serve_def(database_url, redis_url)


if __name__ == "__main__":
    _main(*sys.argv[1:])
