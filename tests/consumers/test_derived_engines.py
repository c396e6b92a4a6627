"""A session class may derive an engine from its bind, for example to add a ``schema_translate_map``."""

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from zzol_relay.consumers.sql import isolation


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_engine_derived_from_the_consumers_uses_read_committed(is_async, monkeypatch):
    engine = create_async_engine("sqlite+aiosqlite://") if is_async else create_engine("sqlite://")
    monkeypatch.setattr(engine.dialect, "name", "mysql")
    switched = []
    monkeypatch.setattr(isolation, "set_for_transaction", lambda connection, level: switched.append(connection))

    def switches(bind):
        switched.clear()
        with getattr(bind, "sync_engine", bind).begin():
            return len(switched)

    ours = isolation.read_committed(engine)
    derived = ours.execution_options(schema_translate_map={"tenant": "a"})
    with_own_level = ours.execution_options(isolation_level="SERIALIZABLE")
    binds = [ours, derived, derived.execution_options(), with_own_level, engine, engine.execution_options()]
    counts = [await greenlet_spawn(switches, bind) for bind in binds]
    await greenlet_spawn(getattr(engine, "sync_engine", engine).dispose)
    assert counts == [1, 1, 1, 0, 0, 0]
