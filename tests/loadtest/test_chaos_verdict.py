"""The plan and the verdict of a chaos run. The verdict must find every kind of fault."""

import dataclasses
import itertools
import re
from typing import Any

import pytest

from loadtest.chaos.accounts import Account, coverage_gaps
from loadtest.chaos.facts import Call, Client, Finding, Got, Handled, Span
from loadtest.chaos.plan import LOSSES, PARTS, Plan, operations, schedule
from loadtest.chaos.session import settle
from loadtest.chaos.tasks import PAYOUT
from loadtest.chaos.verdict import examine, verify
from loadtest.harness.excuses import CHAOS_EXCUSES, Excuse
from tests.loadtest.chaos_evidence import (
    ALL,
    GOOD,
    ROWS,
    direct,
    durable,
    entries,
    got,
    handled,
    ordinary,
    span,
    states,
    told,
)
from tests.support.processes import ROOT
from zzol_relay.loadtest.errors import PlanError

pytestmark = pytest.mark.load


ALWAYS_LOSSY = {"lossy": [(0.0, 99.0)], "split": [(0.0, 99.0)], "told": told(99.0)}
REPAIRED = {"rows": ROWS | {"a": dataclasses.replace(ROWS["a"], first_entry_id="100-0")}, "notices": {"repaired"}}


def found(**changes: Any) -> list[str]:
    return [f"{one.path} {one.kind} {one.event_id}".strip() for one in verify(dataclasses.replace(GOOD, **changes))]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        REPAIRED,
        {"posted": f"a tap {ALL} a".split()},
        {"entries": entries("tip c"), "kept_from": {"room": 3.5}},
        ordinary(span("a"), span("c", began=4.5)),
        ordinary(span("b tip c", began=2.5)),
        ordinary(span("a tap"), span("c", began=6.0, after=2)),
        durable(span("b c", began=6.0, after=1)),
    ],
)
def test_a_good_run_has_no_findings(changes):
    assert found(**changes) == []


@pytest.mark.parametrize("excuses", [{}, ALWAYS_LOSSY], ids=["calm", "lossy"])
@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"committed": {*ROWS, "x"}}, "outbox lost x"),
        ({"entries": entries("a tap tip c"), "kept_from": {"room": 2.5, "chat": 9.0}}, "outbox lost b"),
        ({"entries": entries(f"{ALL} x")}, "outbox invented x"),
        ({"outbox": {**GOOD.outbox, "b": "DEAD_LETTER"}}, "outbox dead b"),
        ({"outbox": {**GOOD.outbox, "b": "IN_PROGRESS"}}, "outbox stuck b"),
        ({"entries": entries(f"{ALL} a")}, "outbox duplicated a"),
        ({"entries": entries("tap b tip c a")}, "outbox out_of_order a"),
        ({"earlier": [entries("a"), entries("b a"), entries("b a c")]}, "outbox out_of_order a"),
        ({"entries": entries(f"{ALL} no")}, "direct invented no"),
        ({"entries": entries(f"{ALL} tap")}, "direct duplicated tap"),
        ({"entries": entries("a tip b tap c")}, "direct out_of_order tap"),
        ({"heard": got("a tap tip c")}, "subscription lost b"),
        ({"heard": [*got(ALL), ("9000-0", "a")]}, "subscription duplicated a"),
        ({"heard": got(f"{ALL} tap")}, "subscription duplicated tap"),
        ({"heard": [*got("a tap tip c"), ("9000-0", "b")]}, "subscription out_of_order b"),
        ({"heard": got(f"{ALL} x")}, "subscription invented x"),
        ({"handled": handled(f"{ALL} a")}, "consumer duplicated a"),
        ({"handled": handled(f"{ALL} no")}, "consumer invented no"),
        ({"handled": Handled("room", [*got("a tap tip c"), ("9000-0", "b")])}, "consumer out_of_order b"),
        ({"handled": handled("tap b tip c", outcomes={"a": "stale"})}, "consumer lost a"),
        ({"handled": handled("a tap b tip")}, "consumer stuck c"),
        ({"handled": handled("a b tip c", dead={"tap": "it failed"})}, "consumer dead tap"),
        ({"posted": f"{ALL} x".split()}, "webhook invented x"),
        ({"posted": ["tap", "b", "a", "b", "tip", "c"]}, "webhook out_of_order a"),
        ({"posted": ["a", "tap", "tip", "c"]}, "webhook stuck b"),
        (states(1, 3), "projection lost b"),
        (states(1, 2, 3, 1), "projection duplicated a"),
        (states(1, 3, 2), "projection out_of_order b"),
        (states(1, 2, 3, 4), "projection invented room:A#4"),
        (durable(span("b c", after=0)), "durable_client lost a"),
        (durable(span("a b", after=0)), "durable_client lost c"),
        (durable(span("a", after=0), span("c", after=2)), "durable_client lost"),
        (durable(span("a b b c", after=0)), "durable_client duplicated b"),
        (durable(span("a b c", after=1)), "durable_client duplicated a"),
        (durable(span("a c b", after=0)), "durable_client out_of_order b"),
        (durable(Span(0.0, 2, [Got("c", 4)])), "durable_client invented c"),
        (durable(Span(0.0, 3, [Got("tip", 3)])), "durable_client invented tip"),
        ({"clients": [Client("bob", "room:A", True)]}, "durable_client stuck"),
        (ordinary(span("a tap tip c"), span("", began=9.0)), "ordinary_client lost b"),
        (ordinary(span("a tap b tip")), "ordinary_client lost c"),
        (ordinary(span("c", began=6.0, after=1)), "ordinary_client lost b"),
        (ordinary(span(ALL), span("a", began=9.0)), "ordinary_client duplicated a"),
        (ordinary(span("b c", began=6.0, after=2)), "ordinary_client duplicated b"),
        (ordinary(span("a", began=100.0)) | REPAIRED | {"lossy": [(6.0, 7.0)]}, "ordinary_client duplicated a"),
        ({"alerts": ["Redis lost events"]}, "operator invented"),
        (REPAIRED | {"notices": set()}, "operator lost"),
    ],
)
def test_each_fault_is_found_once_whatever_happened_to_redis(changes, finding, excuses):
    assert found(**excuses | changes) == [finding]


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"entries": entries("a b tip c")}, "direct lost tap"),
        ({"heard": got("a b tip c")}, "subscription lost tap"),
    ],
)
def test_a_loss_excuses_a_direct_event_only_if_it_came_before_the_next_entry(changes, finding):
    assert found(**changes, lossy=[(2.4, 2.6)], told=told(2.7)) == []
    assert found(**changes, lossy=[(1.4, 1.6), (3.4, 3.6)], told=told(3.7)) == [finding]


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"heard": got("a b tap tip c")}, "subscription out_of_order tap"),
        ({"handled": handled("a b tap tip c")}, "consumer out_of_order tap"),
        ({"posted": ["a", "b", "tap", "tip", "c"], "first_posted": {"b": 3.1}}, "webhook out_of_order tap"),
    ],
)
def test_a_direct_event_may_be_late_only_if_it_came_back_with_a_copy_or_was_on_another_redis(changes, finding):
    flush, restore = (2.4, 2.6), (3.4, 3.6)
    assert found(**changes, lossy=[flush, restore], copies={restore: (2.2, 2.3)}) == []
    assert found(**changes, lossy=[flush, restore], copies={restore: (1.2, 1.3)}) == [finding]
    assert found(**changes, lossy=[flush]) == [finding]
    assert found(**changes, lossy=[(1.4, 1.6), restore], copies={restore: (2.2, 2.3)}) == [finding]
    move = (1.5, 3.5)
    assert found(**changes, split=[move]) == []
    assert found(**changes, split=[flush]) == [finding]
    assert found(**changes, split=[move], redis_of=dict.fromkeys(got("tap b"), "old")) == [finding]
    assert found(**changes, split=[move], sightings=dict.fromkeys(got("tap b"), (3.2,))) == [finding]


@pytest.mark.parametrize(
    ("changes", "proof", "finding"),
    [
        ({"handled": handled("a b tip c")}, {"acknowledged": {"consumer": {"tap"}}}, "consumer stuck tap"),
        ({"posted": ["a", "b", "tip", "c"]}, {"acknowledged": {"webhook": {"tap"}}}, "webhook stuck tap"),
        ({"heard": got("a b tip c")}, {"sightings": dict.fromkeys(got("tap b"), (3.2,))}, "subscription lost tap"),
        ({"heard": got("a b tip c")}, {"copies": {(2.4, 2.6): (2.2, 2.3)}}, "subscription lost tap"),
    ],
)
def test_a_loss_does_not_excuse_a_direct_event_that_the_reader_has_passed_or_redis_has_kept(changes, proof, finding):
    loss = {"lossy": [(2.4, 2.6)], "told": told(2.7)}
    assert found(**changes, **loss) == []
    assert found(**changes, **loss, **proof) == [finding]


def test_a_deploy_hides_no_entry_of_the_webhooks_events():
    """Redis has a again at 4 s. That is after the post, so a came by its first entry, which is ahead of tap."""
    deploys = [(0.5, 3.5), (3.6, 4.5)]
    changes = {
        "rows": ROWS | {"a": dataclasses.replace(ROWS["a"], entry_id="4000-1", first_entry_id="1000-0")},
        "notices": {"repaired"},
        "posted": ["tap", "a", "b", "tip", "c"],
        "first_posted": {"a": 2.5},
        "lossy": deploys,
        "split": deploys,
        "redis_of": dict.fromkeys(got("a tap"), "old"),
    }
    assert found(**changes) == []
    assert found(**changes, deploys=deploys) == ["webhook out_of_order a"]


def test_an_event_may_overtake_a_direct_one_at_the_webhook_by_its_entry_on_another_redis():
    """The old Redis has tap and then b. A deploy sends b to the new one at 3.2 s, and is rolled back later."""
    changes = {
        "posted": ["a", "b", "tap", "tip", "c"],
        "first_posted": {"b": 3.3},
        "lossy": [(3.1, 3.9)],
        "split": [(3.1, 3.9)],
        "deploys": [(3.1, 3.9)],
        "sightings": dict.fromkeys(got("tap b"), (3.05,)),
    }
    old = dict.fromkeys(got("tap b"), "old")
    assert found(**changes, redis_of=old | {("3200-0", "b"): "new"}) == []
    assert found(**changes, redis_of=old | {("3200-0", "b"): "old"}) == ["webhook out_of_order tap"]
    assert found(**changes, redis_of=old | {("3400-0", "b"): "new"}) == ["webhook out_of_order tap"]
    assert found(**changes, redis_of=old) == ["webhook out_of_order tap"]


@pytest.mark.parametrize("path", ["consumer", "webhook"])
def test_an_event_that_is_fetched_on_another_redis_may_overtake_a_direct_one(path):
    """The old Redis has every event but x. A deploy takes the reader to a new one, which has x, and is rolled back."""
    deploy = [(5.5, 7.5)]
    old = dict.fromkeys(got(ALL), "old")

    def late(names, at=5.8, **changes):
        calls = {name: Call(at, name, "", "1", None) for name in "bc"}
        read = {"handled": None, "posted": names.split()}
        if path == "consumer":
            read = {"handled": handled(names, calls=calls)}
        run = {
            "direct": [[direct("tap"), direct("tip")], [direct("x", channel="room:B")]],
            "first_posted": dict.fromkeys("bc", at),
            "lossy": deploy,
            "split": deploy,
            "deploys": deploy,
            "sightings": dict.fromkeys(old, (5.2,)),
            "redis_of": old | dict.fromkeys(got("x"), "new"),
        }
        return [one.split()[-1] for one in found(**run | read | changes) if one.startswith(f"{path} out_of_order")]

    assert late("a b c x tap tip") == []
    assert late("a b c tap tip x") == ["tap", "tip"]
    assert late("a b c x tip tap") == ["tap"]
    assert late("a b tip c x tap") == ["tap"]
    assert late("a b c x tap tip", deploys=[]) == ["tap", "tip"]
    assert late("a b c x tap tip", redis_of=old | dict.fromkeys(got("x"), "old")) == ["tap", "tip"]
    assert late("a b c x tap tip", at=5.3) == ["tap", "tip"]


@pytest.mark.parametrize("path", ["task", "callback"])
def test_the_call_of_a_fetched_event_shows_whether_it_overtook_on_another_redis(path, monkeypatch):
    """Only x is on the new Redis. Calls are a second apart from 6 s on, and "b:1" is a call of b in process 1."""
    monkeypatch.setattr("loadtest.chaos.task_verdict.sells", lambda channel: True)
    deploy = [(5.5, 20.0)]
    old = dict.fromkeys(got(ALL), "old")

    def late(script, **changes):
        steps = [one.split(":") for one in script.split()]
        calls = [Call(6.0 + at, name, "room:A", process, f"for {name}") for at, (name, process) in enumerate(steps)]
        run = {
            "calls": {PAYOUT: calls},
            "settled": handled(" ".join(name for name, _ in steps)),
            "receipts": {call.event_id: call.receipt for call in calls},
            "direct": [[direct("tap"), direct("tip")], [direct("x", channel="room:B")]],
            "lossy": deploy,
            "split": deploy,
            "deploys": deploy,
            "sightings": dict.fromkeys(old, (5.2,)),
            "redis_of": old | dict.fromkeys(got("x"), "new"),
        }
        return [one.split()[-1] for one in found(**run | changes) if one.startswith(f"{path} out_of_order")]

    assert late("a:1 x:1 b:1 c:1 tap:2 tip:2") == []
    assert late("a:1 x:1 b:1 c:1 tip:2 tap:2") == ["tap"]
    assert late("a:1 x:1 b:1 c:1 tap:2 tip:2", deploys=[]) == ["tap", "tip"]
    # The overtaking call came after the deploy, or before it.
    assert late("a:1 x:1 b:1 c:1 tap:2 tip:2", deploys=[(5.5, 7.5)]) == ["tap", "tip"]
    assert late("a:1 b:1 c:1 x:2 tap:3 tip:3", deploys=[(5.5, 6.0), (8.5, 20.0)]) == ["tap", "tip"]
    # The overtaking process was on the old Redis, or nothing shows where it was.
    assert late("a:2 b:2 c:2 x:1 tap:2 tip:2") == ["tap", "tip"]
    assert late("a:1 x:1 b:3 c:3 tap:2 tip:2") == ["tap", "tip"]
    # Its Redis is unknown, but the task got x in between.
    assert late("a:3 b:3 c:3 x:1 tap:2 tip:2") == []


def test_a_resent_event_may_overtake_a_direct_one_at_the_webhook_that_comes_back_with_a_backup():
    """Redis has tap and then b, and is saved and flushed. b is sent again at 3.4 s, before the backup is restored."""
    flush, restore = (3.2, 3.3), (3.7, 3.8)
    changes = {
        "rows": ROWS | {"b": dataclasses.replace(ROWS["b"], entry_id="3400-0", first_entry_id="3000-0")},
        "notices": {"repaired"},
        "posted": ["a", "b", "tap", "tip", "c"],
        "first_posted": {"b": 3.5},
        "lossy": [flush, restore],
        "copies": {restore: (3.1, 3.15)},
        "sightings": dict.fromkeys(got("tap b"), (3.05,)),
    }
    assert found(**changes) == []
    posted_before_the_flush = {"first_posted": {"b": 3.1}}
    saved_after_the_flush = {"copies": {restore: (3.35, 3.36)}}
    seen_together = {"sightings": dict.fromkeys([*got("tap b"), ("3400-0", "b")], (3.45,))}
    for proof in (posted_before_the_flush, saved_after_the_flush, seen_together):
        assert found(**changes | proof) == ["webhook out_of_order tap"]


def test_an_older_event_at_the_webhook_does_not_prove_that_a_direct_one_was_passed():
    """The backend got a during a restore, by one of its entries. Then Redis was flushed, with tap still in it."""
    restore, flush = (2.4, 2.6), (2.7, 2.8)
    sent_again = dataclasses.replace(ROWS["a"], entry_id="2900-0", first_entry_id="1000-0")
    changes = {
        "rows": ROWS | {"a": sent_again},
        "notices": {"repaired"},
        "posted": ["a", "b", "tip", "c"],
        "first_posted": {"a": 2.5, "b": 3.1},
        "copies": {restore: (2.2, 2.3)},
    }
    assert found(**changes, lossy=[restore, flush]) == []
    assert found(**changes, lossy=[restore]) == ["webhook stuck tap"]


def test_a_fetched_event_does_not_prove_that_the_consumer_passed_a_direct_one():
    """Redis loses tap and b. The consumer fetches b from the outbox, with the entry ID that it had before."""
    changes = {"handled": handled("a b tip c"), "lossy": [(3.2, 3.3)]}
    assert found(**changes) == []
    assert found(**changes, acknowledged={"consumer": {"tap"}}) == ["consumer stuck tap"]
    assert found(**changes | {"lossy": [(1.4, 1.6), (4.4, 4.6)]}) == ["consumer stuck tap"]


def test_an_event_at_the_webhook_proves_that_a_direct_one_was_passed_only_if_it_came_before_the_loss():
    changes = {"posted": ["a", "b", "tip", "c"], "lossy": [(3.2, 3.3)]}
    assert found(**changes, first_posted={"b": 3.5}) == []
    assert found(**changes, first_posted={"b": 3.1}) == ["webhook stuck tap"]


def test_the_accounts_say_for_each_reader_what_was_judged_and_what_was_excused():
    verdict = examine(dataclasses.replace(GOOD, handled=handled("a b tip c"), lossy=[(2.4, 2.6)]))
    assert verdict.findings == []
    assert verdict.accounts["consumer", "recorded"] == Account(judged=3)
    assert verdict.accounts["consumer", "direct"] == Account(judged=1, excused={Excuse.LOST_BY_REDIS: 1})
    # The subscription has this event. It is gone all the same.
    assert verdict.gone == {"tap"}


def test_an_event_that_a_slow_consumer_still_lacks_counts_as_judged():
    """Otherwise the producers would go on until it had caught up, and so keep it from catching up."""
    verdict = examine(dataclasses.replace(GOOD, handled=handled("a")))
    assert verdict.accounts["consumer", "direct"] == Account(judged=2)
    assert {"tap", "tip"} <= {one.event_id for one in verdict.findings if one.kind == "stuck"}


@pytest.mark.parametrize(
    ("path", "judged", "excused", "is_enough"),
    [
        ("consumer", 20, 0, True),
        ("consumer", 19, 0, False),
        ("consumer", 100, 100, True),
        ("consumer", 100, 110, False),
        ("ordinary_client", 100, 300, True),
        ("ordinary_client", 100, 330, False),
        ("undone", 5, 100, True),
        ("undone", 0, 100, False),
    ],
)
def test_a_run_that_has_judged_too_little_fails_as_such(path, judged, excused, is_enough):
    accounts = {(path, "recorded"): Account(judged, {Excuse.LOST_BY_REDIS: excused})}
    findings = coverage_gaps(accounts, [(path, "recorded")])
    assert [(one.path, one.kind) for one in findings] == [(path, "unjudged")] * (not is_enough)


def test_a_reader_that_has_got_nothing_is_unjudged():
    assert [one.kind for one in coverage_gaps({}, [("webhook", "direct")])] == ["unjudged"]


def test_the_module_that_the_readme_links_to_lists_every_excuse():
    section = (ROOT / "loadtest" / "README.md").read_text().partition("### Excuses")[2].partition("\n#")[0]
    assert "(chaos/accounts.py)" in section
    source = (ROOT / "loadtest" / "chaos" / "accounts.py").read_text()
    assert sorted(re.findall(r"^- ``(.+?)`` \(", source, re.MULTILINE)) == sorted(map(str, CHAOS_EXCUSES))


def test_a_subscription_must_be_told_that_it_missed_a_direct_event():
    assert found(heard=got("a b tip c"), lossy=[(2.4, 2.6)], told=told(1.0)) == ["subscription lost tap"]


def test_a_client_must_not_recover_across_a_direct_event_that_redis_lost():
    loss = {"lossy": [(2.4, 2.6)]}
    assert found(**ordinary(span("a b"), span("", began=9.0)), **loss) == ["ordinary_client lost tap"]
    assert found(**ordinary(span("a"), span("b tip c", began=2.7)), **loss) == []
    assert found(**ordinary(span("a b tip c")), **loss, split=[(1.5, 2.6)]) == []


def test_a_direct_event_may_come_twice_only_if_its_sender_repeated_it_across_a_loss():
    heard = [*got("a tap"), ("2090-0", "tap"), *got("b tip c")]
    twice = {"direct": [[direct("tap", repeated=True), direct("tip")]], "heard": heard}
    assert found(**twice, lossy=[(2.0, 2.05)]) == []
    assert found(**twice, lossy=[(3.0, 3.05)]) == ["subscription duplicated tap"]


def test_settling_ends_and_says_what_is_missing():
    missing = [Finding("consumer", "stuck", name, "") for name in "abc"]
    polls = iter([missing, missing[1:], []])
    seconds, findings = settle(lambda: next(polls), patience=60.0, pause=0.0)
    assert seconds is not None
    assert findings == []
    assert settle(lambda: missing, patience=0.01, pause=0.0) == (None, missing)


@pytest.mark.parametrize("seconds", [10.0, 60.0])
@pytest.mark.parametrize("seed", range(20))
def test_a_seed_always_gives_the_same_schedule(seed, seconds):
    plan, again = Plan(seconds=seconds, seed=seed), Plan(seconds=seconds, seed=seed)
    faults = schedule(plan)
    assert (faults, operations(plan)) == (schedule(again), operations(again))
    kinds = [fault.kind for fault in faults]
    assert kinds.count("silence-mysql") == kinds.count("mysql-restart") == 1
    assert {kind[:4] for kind in kinds} >= {"kill"}
    assert all(fault.at + fault.seconds <= seconds for fault in faults)
    for part in ("redis", "mysql"):
        same = [fault for fault in faults if part in fault.kind]
        assert all(one.at + one.seconds <= other.at for one, other in itertools.pairwise(same))
    if seconds == 60.0:
        assert set(kinds) >= LOSSES.keys()
        assert len({step.kind for step in operations(plan)}) == 5


def test_four_seeds_in_a_row_have_all_combinations_of_activities():
    assert len({tuple(Plan(seed=seed).activities) for seed in range(5, 9)}) == 4


def test_leaving_out_a_part_does_not_change_the_others():
    everything, less = Plan(seed=3), Plan(seed=3, without=frozenset({"stall-redis", "pauses", "short-retention"}))
    assert schedule(less) == [fault for fault in schedule(everything) if fault.kind != "stall-redis"]
    assert operations(less) == [step for step in operations(everything) if step.kind.startswith("reshard")]
    assert set(everything.activities) - set(less.activities) == {"short-retention"}
    with pytest.raises(PlanError, match="fire"):
        Plan(without=frozenset({"fire"}))
    assert {fault.kind for fault in schedule(everything)} <= {*PARTS, "save-redis"}
