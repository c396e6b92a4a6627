"""The baseline for ``bench end_to_end``: a minimal outbox and inbox, without ordering, leases or loss recovery.

Each process handles the same control messages as its counterpart in ``end_to_end_processes``.
"""

from __future__ import annotations

import threading
import time
import uuid
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any

import orjson
import redis
from sqlalchemy import Engine, bindparam, create_engine, text
from sqlalchemy.orm import Session

from loadtest.bench.end_to_end_processes import ORDER, RETENTION, THREADS, Application, Handler, System
from loadtest.harness.hub_processes import KEY, PLAIN, broadcast_server

__all__ = ["BASELINE"]

_POLL_INTERVAL = 0.5
_CLEANUP_BATCH = 500
_GROUP = "results"

_RECORD = text("INSERT INTO bench_outbox VALUES (NULL, :event_id, :channel, :data, 0, UTC_TIMESTAMP(6))")
_MARK = text("UPDATE bench_outbox SET sent = 1 WHERE id = :id")
_OVERDUE = text(
    "SELECT id, event_id, channel, data FROM bench_outbox"
    " WHERE sent = 0 AND created_at < UTC_TIMESTAMP(6) - INTERVAL 10 SECOND"
)
_DEDUPLICATE = text("INSERT IGNORE INTO bench_inbox VALUES (:id, UTC_TIMESTAMP(6))")
_EXPIRED = f"created_at < UTC_TIMESTAMP(6) - INTERVAL {RETENTION} SECOND"


def _publish(engine: Engine, client: redis.Redis, row: dict[str, Any]) -> None:
    client.xadd(KEY, {"id": row["event_id"], "subject": row["channel"], "data": row["data"]}, maxlen=100_000)
    with engine.begin() as connection:
        connection.execute(_MARK, {"id": row["id"]})


def application(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """For each event, insert an outbox row, publish it with XADD after the commit, and mark it as sent."""
    engine = create_engine(database_url, pool_size=THREADS)
    client = redis.Redis.from_url(redis_url)

    def commit_event(room: str, data: Any) -> None:
        row: dict[str, Any] = {"event_id": uuid.uuid4().bytes, "channel": f"room:{room}", "data": orjson.dumps(data)}
        with engine.begin() as connection:
            connection.execute(ORDER, {"room": room, "event": data["t"]})
            row["id"] = connection.execute(_RECORD, row).lastrowid
        _publish(engine, client, row)

    Application(commit_event, engine, number).serve(pipe)


def consumer(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Handle each event in its own transaction, which also inserts the event's ID into the inbox."""
    engine = create_engine(database_url)
    client = redis.Redis.from_url(redis_url)
    client.xgroup_create(KEY, _GROUP, "0", mkstream=True)
    handler = Handler()

    def handle_once(fields: dict[bytes, bytes]) -> None:
        with Session(engine) as session, session.begin():
            inserted: Any = session.execute(_DEDUPLICATE, {"id": fields[b"id"]})
            if inserted.rowcount:
                room = fields[b"subject"].decode().partition(":")[2]
                handler.save(session, room, orjson.loads(fields[b"data"]))
        handler.count_committed(inserted.rowcount)

    def read() -> None:
        while True:
            reply: Any = client.xreadgroup(_GROUP, "baseline", {KEY: ">"}, count=100, block=1000)
            for _, entries in reply:
                for _, fields in entries:
                    handle_once(fields)
                client.xack(KEY, _GROUP, *(entry_id for entry_id, _ in entries))

    threading.Thread(target=read, name="baseline", daemon=True).start()
    handler.serve(pipe)


def worker(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Poll for unsent rows. On any message, run one cleanup and reply with (deleted rows, elapsed seconds)."""
    engine = create_engine(database_url, isolation_level="READ COMMITTED")
    client = redis.Redis.from_url(redis_url)

    def poll() -> None:
        with engine.connect() as connection:
            rows = connection.execute(_OVERDUE).mappings().all()
        for row in rows:
            _publish(engine, client, dict(row))

    with suppress(EOFError):
        pipe.send("ready")
        while True:
            while not pipe.poll(_POLL_INTERVAL):
                poll()
            pipe.recv()
            began = time.perf_counter()
            deleted = _delete(engine, "bench_outbox", f"sent = 1 AND {_EXPIRED}")
            deleted += _delete(engine, "bench_inbox", _EXPIRED)
            pipe.send((deleted, time.perf_counter() - began))


def _delete(engine: Engine, table: str, condition: str) -> int:
    select = text(f"SELECT id FROM {table} WHERE {condition} LIMIT {_CLEANUP_BATCH}")
    delete = text(f"DELETE FROM {table} WHERE id IN :ids").bindparams(bindparam("ids", expanding=True))
    deleted = 0
    with engine.connect() as connection:
        while ids := connection.scalars(select).all():
            deleted += connection.execute(delete, {"ids": ids}).rowcount
            connection.commit()
    return deleted


def _create_tables(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TABLE bench_outbox (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16),"
            " channel VARCHAR(64), data BLOB, sent BOOL, created_at DATETIME(6), KEY (sent, created_at))"
        )
        connection.exec_driver_sql(
            "CREATE TABLE bench_inbox (id BINARY(16) PRIMARY KEY, created_at DATETIME(6), KEY (created_at))"
        )


BASELINE = System(
    create_tables=_create_tables,
    application=application,
    hub=broadcast_server,
    dialect=PLAIN,
    consumer=consumer,
    worker=worker,
    count_unpublished="SELECT COUNT(*) FROM bench_outbox WHERE sent = 0",
    expiry_columns={"bench_outbox": "created_at", "bench_inbox": "created_at"},
)
