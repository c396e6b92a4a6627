"""A state that does not fit its type concerns only its own channel, and a full Redis stops no projection."""

import contextlib
import dataclasses
import json
from typing import Annotated

import msgspec
import pytest

from tests.support.waiting import until
from zzol_relay import ConfigurationError, Stream, stream_keys
from zzol_relay.projections import Timer, projection, shard

(KEY,) = stream_keys("zzol", "auction", 1)
SNAPSHOT = f"{KEY}:projection:auctions:1"


@dataclasses.dataclass(frozen=True)
class Auction:
    price: int


def bid(auction, entry):
    return Auction(entry.json()), "accepted"


@pytest.fixture
async def process(sqlite_engine, make_relay, monkeypatch):
    monkeypatch.setattr(shard, "_ROUND_SECONDS", 0.05)
    async with contextlib.AsyncExitStack() as exits:

        async def start(state=Auction, apply=bid, **options):
            relay = make_relay(sqlite_engine, [Stream(name="auction")], start=False, worker=False)
            await exits.enter_async_context(relay)
            auctions = relay.projection("auctions", stream="auction", state=state, apply=apply, **options)
            auctions.relay = relay
            return await auctions.start()

        yield start


async def save(process, keys):
    one = await process()
    for key in keys:
        await one.publish(f"auction:{key}", "bid", 30)
    await one.stop()


@pytest.mark.extended
async def test_an_event_that_makes_an_invalid_state_changes_nothing(process):
    await save(process, range(100))
    one = await process()
    change = await one.publish("auction:7", "bid", 30.5)
    assert (change.state, change.outcome, one.errors) == (Auction(30), None, 1)
    await one.stop()
    assert await process() == {str(key): Auction(30) for key in range(100)}


@pytest.mark.extended
@pytest.mark.parametrize("others", [0, 100])
async def test_an_invalid_saved_state_is_set_aside_until_it_is_repaired(others, process, redis_client, monkeypatch):
    await save(process, ["vase", *range(others)])
    redis_client.hset(SNAPSHOT, "state:vase", '{"price":30.5}')
    monkeypatch.setattr(projection, "_SNAPSHOT_INTERVAL_SECONDS", 0.0)
    one, two = await process(), await process()
    assert (len(one), "vase" in one) == (others, False)
    assert (await one.publish("auction:vase", "bid", 1)).outcome is None
    last = await two.publish("auction:lamp", "bid", 5)
    await until(lambda: json.loads(redis_client.hget(SNAPSHOT, "snapshot"))["position"] == last.id)
    await two.stop()
    assert redis_client.hget(SNAPSHOT, "state:vase") == '{"price":30.5}'
    redis_client.hset(SNAPSHOT, "state:vase", '{"price":31}')
    await until(lambda: one.get("vase") == Auction(31))
    assert len(one) == others + 2


@pytest.mark.extended
async def test_a_changed_type_is_refused_and_leaves_the_snapshot_alone(process, redis_client):
    await save(process, "AB")
    before = redis_client.hmget(SNAPSHOT, "snapshot", "state:A", "state:B")
    with pytest.raises(ConfigurationError, match="raise its version"):
        await process(state=dataclasses.make_dataclass("Other", [("price", str)]))
    assert redis_client.hmget(SNAPSHOT, "snapshot", "state:A", "state:B") == before


@pytest.mark.extended
async def test_of_a_large_state_only_the_new_items_are_checked(process):
    made = []

    @dataclasses.dataclass(frozen=True)
    class Bid:
        price: int

        def __post_init__(self):
            made.append(self.price)

    history = dataclasses.make_dataclass("History", [("bids", tuple[Bid, ...]), ("by_name", dict[str, Bid])])

    def add(state, entry):
        state = state or history((), {})
        new = {f"{entry.id}/{number}": Bid(price) for number, price in enumerate(entry.json())}
        return history((*state.bids, *new.values()), state.by_name | new), "accepted"

    one = await process(history, add)
    await one.publish("auction:A", "bids", [1] * 1000)
    made.clear()
    assert (await one.publish("auction:A", "bids", [2])).outcome == "accepted"
    assert set(made) == {2}
    assert (await one.publish("auction:A", "bids", [2.5])).outcome is None


Bids = Annotated[list[int], msgspec.Meta(max_length=100)]
History = msgspec.defstruct("History", [("bids", Bids), ("name", str, "")])
MaybeHistory = dataclasses.make_dataclass("MaybeHistory", [("bids", Annotated[Bids, msgspec.Meta(title="a")] | None)])


@pytest.mark.parametrize(("state", "make"), [(Bids, list), (History, History), (MaybeHistory | None, MaybeHistory)])
async def test_a_large_collection_that_outgrows_its_limit_is_rejected(state, make, process, caplog):
    one = await process(state, lambda _, entry: (make([1] * entry.json()), "accepted"))
    for length, outcome in [(99, "accepted"), (100, "accepted"), (101, None), (102, None)]:
        change = await one.publish("auction:vase", "bids", length)
        assert (change.state, change.outcome) == (make([1] * min(length, 100)), outcome)
    assert "length <= 100" in caplog.text


@pytest.mark.extended
async def test_a_timer_without_a_time_stops_no_other_channel(process):
    await save(process, "AB")
    one = await process(timers=lambda auction: [Timer(None, "ended")])
    assert (len(one), one.errors, one.available) == (2, 2, True)


@pytest.mark.extended
async def test_operators_see_invalid_states(process, redis_client):
    def finding():
        return next((each for each in one.relay.diagnose() if each.name == "projection:auctions"), None)

    await save(process, ["vase"])
    one = await process()
    await one.publish("auction:vase", "bid", 30.5)
    await until(finding)
    assert finding().level == "warning"
    assert "'vase' is: Expected `int`, got `float` - at `$.price`" in finding().problem
    await one.stop()
    redis_client.hset(SNAPSHOT, "state:vase", '{"price":30.5}')
    await process()
    await until(lambda: finding().level == "critical")


@pytest.mark.extended
async def test_a_projection_loads_and_saves_while_redis_is_full(process, redis_client, monkeypatch):
    await save(process, "A")
    last = redis_client.xadd(KEY, {"subject": "auction:B", "type": "bid", "data": "5"})
    redis_client.config_set("maxmemory", 1)
    monkeypatch.setattr(projection, "_SNAPSHOT_INTERVAL_SECONDS", 0.0)
    one = await process()
    assert one == {"A": Auction(30), "B": Auction(5)}
    await until(lambda: json.loads(redis_client.hget(SNAPSHOT, "snapshot"))["position"] == last)
    assert one.available
