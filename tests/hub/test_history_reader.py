"""Reading the past of a shard from Redis."""

import asyncio
from typing import Any

import pytest

from tests.support.hub import add, key
from tests.support.timeouts import SHORT, relaxed_settings
from zzol_relay import BrokerUnavailableError, Entry
from zzol_relay.hub.redis.history import HistoryReader
from zzol_relay.hub.redis.quiet_channels import quiet_until, read_marker, write_markers


async def test_entries_that_are_trimmed_during_a_read_are_noticed(redis_server, redis_client):
    """The history is read in pages, and Redis trims between two of them."""
    ids = add(redis_client, "A", *range(400))

    def trim_meanwhile(entry: Entry) -> Entry:
        if entry.id == ids[-1]:
            redis_client.xtrim(key("A"), minid=ids[40], approximate=False)
        return entry

    reader = HistoryReader(relaxed_settings(redis_url=redis_server.url), key("A"), trim_meanwhile)
    assert (await reader.read("A", ids[0])).verdict == "trimmed"
    whole = await reader.read("A", ids[40])
    assert (whole.verdict, [entry.id for entry in whole.items]) == ("complete", ids[41:])
    await reader.close()


@pytest.mark.extended
async def test_reading_the_history_ends_when_redis_hangs(redis_proxy, proxied_url, redis_client):
    """All readers get an error within the timeout, and the next read works."""
    settings = relaxed_settings(redis_url=proxied_url, redis_timeout=SHORT)
    reader = HistoryReader(settings, key("A"), lambda entry: entry)
    ids = add(redis_client, "A", 1, 2, 3)
    assert [entry.id for entry in (await reader.read("A", ids[0])).items] == ids[1:]
    redis_proxy.stall("server")
    outcomes = await asyncio.gather(*(reader.read("A", ids[0]) for _ in range(20)), return_exceptions=True)
    assert {type(each) for each in outcomes} == {BrokerUnavailableError}
    redis_proxy.resume()
    # A reader that is cancelled does not affect the others.
    quitter = asyncio.create_task(reader.read("A", ids[0]))
    patient = asyncio.create_task(reader.read("A", ids[1]))
    await asyncio.sleep(0)
    quitter.cancel()
    found: Any = await patient
    assert [entry.id for entry in found.items] == ids[2:]
    assert found.verdict == "complete"
    waiting = asyncio.create_task(reader.read("A", ids[1]))
    await asyncio.sleep(0)
    await reader.close()
    with pytest.raises(BrokerUnavailableError, match="closed"):
        await waiting


async def test_the_history_of_an_empty_shard(redis_server):
    reader: HistoryReader[Entry] = HistoryReader(
        relaxed_settings(redis_url=redis_server.url), "zzol:{room:0}", lambda entry: entry
    )
    history = await reader.read("A", "0-0")
    assert (history.epoch, history.verdict, list(history.items)) == (await reader.epoch(), "complete", [])
    assert (await reader.read("A", "5-0")).verdict == "future"
    await reader.close()


def test_notes_of_a_quiet_channel_are_joined_only_if_they_overlap(redis_client):
    def after_noting(since, until, epoch="e"):
        redis_client.execute_command(*next(write_markers(key("A"), epoch, {"A": f"{since}-0"}, f"{until}-0")))
        note = redis_client.execute_command(*read_marker(key("A"), "A")).encode()
        return [int(quiet_until(note, "e", f"{at}-0")[:-2]) for at in (1, 9, 25, 40)]

    assert after_noting(9, 20) == [1, 20, 25, 40]
    assert after_noting(20, 30) == [1, 30, 30, 40]
    assert after_noting(1, 5) == [1, 30, 30, 40], "a server that lags knows nothing of what came in between"
    assert after_noting(31, 100) == [1, 9, 25, 100]
    assert after_noting(1, 200, epoch="another") == [1, 9, 25, 40]
