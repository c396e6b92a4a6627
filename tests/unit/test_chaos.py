"""The plan and the verdict of a chaos run. The verdict must find every kind of fault."""

import dataclasses
import itertools
from collections.abc import Sequence
from typing import Any

import pytest

from loadtest.chaos.plan import PARTS, Plan, schedule
from loadtest.chaos.verdict import Entry, Evidence, Handled, judge
from loadtest.run.plan import FAULTS, PlanError


def entry(event_id: str, sequence: int | None = None, place: int = 0, channel: str = "room:A") -> Entry:
    return Entry("room:0", f"{place}-0", event_id, channel, sequence)


GOOD = Evidence(
    committed={"a", "b"},
    outbox={"a": "PUBLISHED", "b": "PUBLISHED"},
    entries=[entry("a", 1), entry("tap"), entry("b", 2), entry("tip")],
    handled=Handled(reads=["room:0"], events=["a", "tap", "b", "tip"], outcomes={"a": "applied"}),
    direct=[[("tap", "acknowledged"), ("gone", "refused"), ("lost", "uncertain"), ("tip", "acknowledged")]],
)
HEARD = [(one.id, one.event_id) for one in GOOD.entries]


def found(**changes: Any) -> list[tuple[str, str, str]]:
    evidence = dataclasses.replace(GOOD, **changes)
    return [(finding.path, finding.kind, finding.event_id) for finding in judge(evidence)]


def handled(events: Sequence[str], **changes: Any) -> Handled:
    return dataclasses.replace(GOOD.handled, events=events, **changes)


def test_a_good_run_has_no_findings():
    assert found() == []


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"committed": {"a", "b", "c"}}, ("outbox", "lost", "c")),
        ({"committed": {"a"}}, ("outbox", "invented", "b")),
        ({"outbox": {"a": "PUBLISHED", "b": "DEAD_LETTER"}}, ("outbox", "dead", "b")),
        ({"outbox": {"a": "PUBLISHED", "b": "IN_PROGRESS"}}, ("outbox", "stuck", "b")),
        ({"entries": [*GOOD.entries, entry("a", 1)]}, ("outbox", "duplicated", "a")),
        ({"direct": [[*GOOD.direct[0], ("c", "acknowledged")]]}, ("direct", "lost", "c")),
        ({"direct": [[("tap", "refused"), ("tip", "acknowledged")]]}, ("direct", "invented", "tap")),
        ({"entries": [*GOOD.entries, entry("tap")]}, ("direct", "duplicated", "tap")),
        ({"direct": [[("tip", "acknowledged"), ("tap", "acknowledged")]]}, ("direct", "out_of_order", "tap")),
        ({"heard": HEARD[:-1]}, ("subscription", "lost", "tip")),
        ({"heard": [*HEARD, HEARD[0]]}, ("subscription", "duplicated", "a")),
        ({"heard": [*HEARD[1:], HEARD[0]]}, ("subscription", "out_of_order", "a")),
        ({"heard": [*HEARD, ("1-0", "x")]}, ("subscription", "invented", "x")),
        ({"handled": handled(["a", "tap", "b", "tip", "a"])}, ("consumer", "duplicated", "a")),
        ({"handled": handled(["a", "tap", "b", "tip", "x"])}, ("consumer", "invented", "x")),
        ({"handled": handled(["a", "b", "tap", "tip"])}, ("consumer", "out_of_order", "tap")),
        ({"handled": handled(["tap", "b", "tip"])}, ("consumer", "lost", "a")),
        ({"handled": handled(["a", "b", "tip"])}, ("consumer", "stuck", "tap")),
        ({"handled": handled(["a", "b", "tip"], dead={"tap": "it failed"})}, ("consumer", "dead", "tap")),
    ],
)
def test_each_kind_of_fault_is_found_once(changes, finding):
    assert found(**changes) == [finding]


def test_a_failover_of_redis_excuses_only_direct_events_of_its_own_time():
    gone = {
        "direct": [[*GOOD.direct[0], ("x", "acknowledged")]],
        "acknowledged_as": {"x": "5000-0"},
        "heard": [*HEARD, ("5000-0", "x")],
        "handled": handled([*GOOD.handled.events, "x"], entry_ids={"x": "5000-0"}),
    }
    assert found(**gone, lossy=[(4, 6)]) == []
    assert [path for path, _, _ in found(**gone, lossy=[(6, 8)])] == ["direct", "consumer", "subscription"]
    assert found(committed={"a", "b", "c"}, lossy=[(0, 9)]) == [("outbox", "lost", "c")]


def test_events_of_one_channel_out_of_order_are_found():
    entries = [entry("b", 2), entry("a", 1), entry("tap"), entry("tip")]
    assert ("outbox", "out_of_order", "a") in found(entries=entries)
    # Each channel has its own order.
    elsewhere = [entry("b", 2, channel="room:B"), entry("a", 1), entry("tap"), entry("tip")]
    assert ("outbox", "out_of_order", "a") not in found(entries=elsewhere)


@pytest.mark.parametrize("seconds", [10.0, 60.0])
@pytest.mark.parametrize("seed", range(20))
def test_a_seed_always_gives_the_same_schedule(seed, seconds):
    faults = schedule(Plan(seconds=seconds, seed=seed))
    assert faults == schedule(Plan(seconds=seconds, seed=seed))
    kinds = [fault.kind for fault in faults]
    assert kinds.count("silence-mysql") == kinds.count("mysql-restart") == 1
    assert {kind[:4] for kind in kinds} >= {"kill"}
    assert all(fault.at + fault.seconds <= seconds for fault in faults)
    for part in ("redis", "mysql"):
        same = [fault for fault in faults if part in fault.kind]
        assert all(one.at + one.seconds <= other.at for one, other in itertools.pairwise(same))


def test_leaving_out_a_part_does_not_change_the_others():
    everything = schedule(Plan(seed=3))
    rest = schedule(Plan(seed=3, without=frozenset({"stall-redis"})))
    assert rest == [fault for fault in everything if fault.kind != "stall-redis"]
    with pytest.raises(PlanError, match="fire"):
        Plan(without=frozenset({"fire"}))
    assert {fault.kind for fault in everything} <= PARTS.keys() & FAULTS.keys()
