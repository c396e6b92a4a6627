"""Each excuse of the chaos verdict is in the manual, and covers nothing that the manual does not name."""

import dataclasses
from typing import Any, NamedTuple

import pytest

from loadtest.chaos.accounts import uses
from loadtest.chaos.facts import (
    Applied,
    Client,
    Direct,
    Entry,
    Evidence,
    Got,
    Handled,
    Listed,
    Row,
    Scheduled,
    Setback,
    Span,
)
from loadtest.chaos.verdict import examine
from loadtest.harness.excuses import CHAOS_EXCUSES, Excuse
from tests.loadtest import chaos_evidence as plain
from tests.loadtest import setback_evidence as back
from tests.loadtest.chaos_evidence import SHARD, direct, durable, entries, got, handled, ordinary, span, told
from tests.support.processes import ROOT

pytestmark = pytest.mark.load

replace = dataclasses.replace


class Planted(NamedTuple):
    """The ``excuse`` covers an event in ``sound``. With the changes of ``fault``, the verdict has the ``finding``."""

    excuse: Excuse
    name: str
    sound: Evidence
    fault: dict[str, Any]
    finding: str


def heard(pairs: list[tuple[str, str]]) -> dict[str, Any]:
    """The listener gets each entry 0.1 s after Redis has added it."""
    rows = plain.ROWS
    return {
        "heard": pairs,
        "heard_entries": [
            Entry("", id_, name, "room:A", rows[name].sequence if name in rows else None) for id_, name in pairs
        ],
        "heard_at": {(id_, name): int(id_.partition("-")[0]) / 1000 + 0.1 for id_, name in pairs},
    }


def tap_again(*entry_ids: str) -> list[tuple[str, str]]:
    return [*got("a tap"), *((entry_id, "tap") for entry_id in entry_ids), *got("b tip c")]


def twice_at_client(first_entry_id: str) -> dict[str, Any]:
    before_the_loss = Span(0.0, 0, [Got("a", 1, "1000-0"), Got("b", 2, first_entry_id)])
    spans = [before_the_loss, Span(8.5, 1, [Got("b", 2, "9000-0"), Got("c", 3, "10000-0")])]
    return {"clients": [Client("ann", "room:A", False, spans, subscribed=True)]}


def sent_again_as(entry_id: str) -> dict[str, Any]:
    """The stream had a at 1 s, and has it again behind b."""
    stream = [Entry(SHARD, "1500-0", "b", "room:A", 2), Entry(SHARD, entry_id, "a", "room:A", 1)]
    rows = {"a": Row("room:A", 1, 1.0, entry_id, first_entry_id="1000-0"), "b": Row("room:A", 2, 1.5, "1500-0")}
    return {"entries": stream, "rows": rows, "committed": set(rows), "outbox": dict.fromkeys(rows, "PUBLISHED")}


def ahead_of_the_third(*first: Entry) -> dict[str, Any]:
    """The database has lost the second and the third event. The listener gets the new fourth before the new third."""
    new = {
        "b": Row("room:A", 2, 6.0, "6500-0"),
        "c": Row("room:A", 3, 6.1, "7500-0"),
        "d": Row("room:A", 4, 6.2, "6800-0"),
    }
    last = [Entry("", "6800-0", "d", "room:A", 4), Entry("", "7500-0", "c", "room:A", 3)]
    all_heard = [*back.entries("au"), Entry("", "3500-0", "v", "room:A", 3), *first, *last]
    return {
        "rows": {"a": back.ROWS["a"], **new},
        "committed": {"a", *new},
        "heard_entries": all_heard,
        "heard": [(entry.id, entry.event_id) for entry in all_heard],
    }


def applied(*events: tuple[int, str]) -> dict[str, Any]:
    return {"states": {"hub": {"room:A": [Applied(*one) for one in events]}}}


def loads_again(*later: tuple[float, str]) -> dict[str, Any]:
    """The relay has judged the setback at 8 s. The client loads its room for that, and then at these (time, epoch).

    It gets a direct event after each of these loads.
    """
    spans = [replace(back.span("au"), epoch="old"), Span(8.5, 1, [Got("b", 2), Got("c", 3), Got("d", 4)], "new")]
    spans += [Span(began, 4, [Got(f"tap{place}", 0)], epoch) for place, (began, epoch) in enumerate(later)]
    taps = [Direct(f"tap{place}", "room:A", began + 0.1) for place, (began, _) in enumerate(later)]
    return {"direct": [taps], **back.client(*spans)}


FLUSH = (2.4, 2.6)
RESTORE = (3.4, 3.6)
DEPLOY = (1.5, 2.6)
TAP = ("2000-0", "tap")
LOST_TAP = replace(plain.GOOD, **heard(got("a b tip c")), lossy=[FLUSH], told=told(2.7))
IN_A_DEPLOY = replace(plain.GOOD, lossy=[DEPLOY], split=[DEPLOY], deploys=[DEPLOY], told=told(2.7))
REPEATED = replace(
    plain.GOOD, direct=[[direct("tap", repeated=True), direct("tip")]], heard=tap_again("2080-0"), lossy=[(2.0, 2.05)]
)
UNHANDLED = replace(
    plain.GOOD,
    entries=entries("b tip c"),
    kept_from={"room": 2.5},
    retention={"room": 4.0},
    handled=handled("a b tip c"),
    setbacks=[Setback(5.5, 6.0, 7.0, {}, unhandled={"tap"}, judged=8.0)],
)
UNDONE = replace(back.GOOD, heard_at={("9000-0", "b"): 9.1, ("10000-0", "c"): 10.1})
RECORDED_AGAIN = replace(
    back.GOOD,
    setbacks=[replace(back.SETBACK, lost=back.LOST | {"b": Row("room:A", 2, 3.0)})],
    heard=[*back.pairs("auC"), ("3100-0", "b"), *back.pairs("bc")],
)
WITH_ANOTHER_SEQUENCE = replace(
    back.GOOD,
    setbacks=[replace(back.SETBACK, lost=back.LOST | {"c": Row("room:A", 2, 3.0)})],
    **applied((1, "a"), (2, "c"), (2, "b")),
)
PAST_THE_SETBACK = Evidence(
    committed={*back.ROWS, "d"},
    outbox=dict.fromkeys([*back.ROWS, "d"], "PUBLISHED"),
    rows=back.ROWS | {"d": Row("room:A", 4, 10.5, "10500-0")},
    entries=[*back.entries("aubc"), Entry(SHARD, "10500-0", "d", "room:A", 4)],
    setbacks=[back.SETBACK],
    listed=[back.U],
    undone_alert=True,
)
SENT_AGAIN = Evidence(
    **sent_again_as("6000-0"),
    notices={"repaired"},
    retention={"room": 2.0},
    setbacks=[Setback(3.5, 4.0, 5.0, {}, judged=8.0)],
)
FORGOTTEN = replace(
    Evidence(back.GOOD.committed, back.GOOD.outbox, back.entries("abc"), back.ROWS),
    kills=[(6.6, 6.7)],
    lossy=[(7.0, 7.5)],
    **twice_at_client("6500-0"),
)
MOVE = (4.0, 6.0)
REPAIRED_IN_A_MOVE = Evidence(
    committed={"a", "b"},
    outbox={"a": "PUBLISHED", "b": "PUBLISHED"},
    rows={"a": Row("room:A", 1, 1.0, "5900-0", first_entry_id="1000-0"), "b": Row("room:A", 2, 7.0, "7000-0")},
    entries=[Entry(SHARD, "5900-0", "a", "room:A", 1), Entry(SHARD, "7000-0", "b", "room:A", 2)],
    redis_of={("1000-0", "a"): "old", ("5900-0", "a"): "new", ("7000-0", "b"): "new"},
    heard=[("7000-0", "b")],
    told=told(2.7),
    notices={"repaired"},
    lossy=[FLUSH, MOVE],
    split=[MOVE],
    deploys=[MOVE],
    moved=6.0,
)
OWED_DESPITE_A_MOVE = {
    "the deploy was no move": {"moved": float("inf")},
    "the old Redis has lost nothing": {"lossy": [MOVE]},
    "the entry has survived the loss": {"sightings": {("1000-0", "a"): [2.8]}},
    "on_loss was not called": {"told": []},
    "the old Redis got the repair": {"redis_of": {**REPAIRED_IN_A_MOVE.redis_of, ("5900-0", "a"): "old"}},
    "it was first sent during the move": {"deploys": [(0.5, 6.0)]},
    "the subscription has read past it": {
        "heard": [TAP, ("7000-0", "b")],
        "sightings": {("1000-0", "a"): [2.2], TAP: [2.2]},
    },
}

PLANTED = [
    *(
        Planted(Excuse.BEFORE_THE_SUBSCRIPTION, name, REPAIRED_IN_A_MOVE, fault, "subscription lost a")
        for name, fault in OWED_DESPITE_A_MOVE.items()
    ),
    Planted(
        Excuse.LOST_BY_REDIS, "on_loss follows a later entry", LOST_TAP, {"told": told(3.5)}, "subscription lost tap"
    ),
    Planted(
        Excuse.LOST_BY_REDIS,
        "on_loss names another shard",
        LOST_TAP,
        {"told": told(2.7, "zzol:{room:1.36}")},
        "subscription lost tap",
    ),
    Planted(
        Excuse.LOST_BY_REDIS, "Redis has kept the entry", LOST_TAP, {"sightings": {TAP: [2.8]}}, "subscription lost tap"
    ),
    Planted(
        Excuse.OTHER_REDIS,
        "the client reads this Redis",
        replace(IN_A_DEPLOY, **ordinary(span("a b tip c")), redis_of={TAP: "new", ("3000-0", "b"): "old"}),
        {"redis_of": {TAP: "old", ("3000-0", "b"): "old"}},
        "ordinary_client lost tap",
    ),
    Planted(
        Excuse.OTHER_REDIS,
        "the subscription reads this Redis",
        replace(IN_A_DEPLOY, **heard(got("a b tip c"))),
        {"sightings": {TAP: [2.8]}},
        "subscription lost tap",
    ),
    Planted(
        Excuse.REPEATED_BY_SENDER,
        "the same entry",
        REPEATED,
        {"heard": tap_again("2000-0")},
        "subscription duplicated tap",
    ),
    Planted(
        Excuse.REPEATED_BY_SENDER,
        "three times for one loss",
        REPEATED,
        {"heard": tap_again("2080-0", "2090-0")},
        "subscription duplicated tap",
    ),
    Planted(
        Excuse.REPEATED_BY_SENDER,
        "at the consumer",
        REPEATED,
        {"handled": Handled("room", tap_again("2080-0"))},
        "consumer duplicated tap",
    ),
    Planted(
        Excuse.OLDER_COPY,
        "the copy was made after the loss",
        replace(plain.GOOD, heard=got("a b tap tip c"), lossy=[FLUSH, RESTORE], copies={RESTORE: (2.2, 2.3)}),
        {"copies": {RESTORE: (2.7, 2.8)}},
        "subscription out_of_order tap",
    ),
    Planted(
        Excuse.HANDLING_LOST,
        "Redis still has the entry",
        UNHANDLED,
        {"entries": entries(plain.ALL)},
        "consumer stuck tap",
    ),
    Planted(
        Excuse.HANDLING_LOST,
        "the event is only late",
        UNHANDLED,
        {"handled": handled("a b tap tip c")},
        "consumer out_of_order tap",
    ),
    Planted(
        Excuse.TRIMMED,
        "an older entry is kept",
        replace(plain.GOOD, entries=entries("tip c"), kept_from={"room": 3.5}),
        {"entries": entries("a tap tip c")},
        "outbox lost b",
    ),
    Planted(
        Excuse.RELOADED,
        "the event is newer than the loaded state",
        replace(plain.GOOD, **ordinary(span("a tap"), span("c", began=6.0, after=2))),
        ordinary(span("a tap"), span("c", began=6.0, after=1)),
        "ordinary_client lost b",
    ),
    Planted(
        Excuse.RELOADED,
        "a durable client, within one epoch",
        replace(PAST_THE_SETBACK, **back.client(back.span("a"), Span(11.0, 4, epoch="new"))),
        loads_again((12.0, "new")),
        "durable_client lost ",
    ),
    Planted(
        Excuse.NOT_RECOVERED,
        "a recorded event",
        replace(plain.GOOD, **durable(span("a b c", after=0))),
        durable(span("a c", after=0)),
        "durable_client lost b",
    ),
    Planted(Excuse.UNDONE, "on_loss follows the new event", UNDONE, {"told": told(9.5)}, "subscription invented u"),
    Planted(
        Excuse.UNDONE,
        "on_loss names another stream",
        UNDONE,
        {"told": told(8.0, "zzol:{chat:0}")},
        "subscription invented u",
    ),
    Planted(
        Excuse.SLIPPED_IN,
        "the replaced entry is older than the lost events",
        back.GOOD,
        {"listed": [back.U, back.C, Listed("a", "900-0", "room:A", 1, "REPLACED")]},
        "undone invented a",
    ),
    Planted(
        Excuse.SLIPPED_IN,
        "Redis has the new numbers already",
        back.GOOD,
        ahead_of_the_third(Entry("", "6500-0", "b", "room:A", 2)),
        "subscription out_of_order c",
    ),
    Planted(
        Excuse.RECORDED_AGAIN,
        "three times for one setback",
        RECORDED_AGAIN,
        {"heard": [*back.pairs("auC"), ("3100-0", "b"), ("3200-0", "b"), *back.pairs("bc")]},
        "subscription duplicated b",
    ),
    Planted(Excuse.RECORDED_AGAIN, "at the projection", RECORDED_AGAIN, back.state("abbc"), "projection duplicated b"),
    Planted(
        Excuse.UNDONE,
        "a projection applies both sequences of an event",
        WITH_ANOTHER_SEQUENCE,
        applied((1, "a"), (2, "c"), (2, "b"), (3, "c")),
        "projection duplicated c",
    ),
    Planted(Excuse.SENT_AGAIN, "before the setback", SENT_AGAIN, sent_again_as("3200-0"), "outbox out_of_order a"),
    Planted(
        Excuse.SENT_AGAIN, "within the retention", SENT_AGAIN, {"retention": {"room": 6.0}}, "outbox out_of_order a"
    ),
    Planted(
        Excuse.FORGOTTEN_SENDING,
        "the kill came before the sending",
        FORGOTTEN,
        {"kills": [(6.1, 6.2)]},
        "ordinary_client duplicated b",
    ),
    Planted(
        Excuse.FORGOTTEN_SENDING,
        "the loss came before the sending",
        FORGOTTEN,
        {"lossy": [(6.1, 6.2)]},
        "ordinary_client duplicated b",
    ),
    Planted(
        Excuse.GONE_BEFORE_THE_LOOK,
        "the loss came after the look",
        replace(back.GOOD, **back.GONE, lossy=[(6.0, 6.5)]),
        {"lossy": [(8.5, 9.0)]},
        "undone lost u",
    ),
    Planted(
        Excuse.LEFT_BEHIND,
        "the event was sent late",
        replace(back.GOOD, projected_from=2.0, **back.state("bc")),
        {"rows": back.ROWS | {"b": Row("room:A", 2, 1.5, "9000-0")}, **back.state("c")},
        "projection lost b",
    ),
]


def findings_of(evidence: Evidence) -> list[str]:
    return [f"{one.path} {one.kind} {one.event_id}" for one in examine(evidence).findings]


@pytest.mark.parametrize("excuse", Excuse, ids=str)
def test_the_manual_has_the_words_of_each_excuse(excuse):
    page = (ROOT / "docs" / excuse.page).read_text()
    assert excuse.words in " ".join(page.split())


def test_each_excuse_has_a_planted_fault():
    assert {one.excuse for one in PLANTED} == set(CHAOS_EXCUSES)


@pytest.mark.parametrize("planted", PLANTED, ids=lambda one: f"{one.excuse}: {one.name}")
def test_an_excuse_does_not_cover_a_fault_that_resembles_its_case(planted):
    sound = examine(planted.sound)
    assert sound.findings == []
    assert uses(sound.accounts)[planted.excuse] > 0
    assert planted.finding in findings_of(replace(planted.sound, **planted.fault))


@pytest.mark.parametrize(
    ("second", "findings"),
    [
        pytest.param(Scheduled("b", 0.95, 0.96, 0.1), [], id="due later"),
        pytest.param(Scheduled("b", 0.5, 0.6, 0.1), ["scheduled out_of_order b"], id="due earlier"),
        pytest.param(Scheduled("b", 0.5, 0.85, 0.1), [], id="due at about the same time"),
        pytest.param(Scheduled("b", 0.5, 0.6, 0.85), [], id="committed when the other was due"),
        pytest.param(Scheduled("b", 3.5, 3.6, 0.1), ["scheduled out_of_order b"], id="recorded early"),
        pytest.param(Scheduled("x", 0.5, 0.6, 0.1), [], id="cancelled"),
    ],
)
def test_scheduled_events_follow_each_other_by_their_due_times(second, findings):
    scheduled = [Scheduled("a", 0.8, 0.9, 0.1), second]
    assert findings_of(replace(plain.GOOD, scheduled=scheduled)) == findings


@pytest.mark.parametrize(("flush", "findings"), [((3.6, 3.7), []), ((4.4, 4.5), ["consumer stuck tap"])])
def test_an_entry_of_a_wrong_deploy_does_not_prove_that_a_reader_has_passed_a_direct_event(flush, findings):
    """The consumer has b from the wrong Redis. The right one keeps tap until the flush, and gets tip at 4 s."""
    deploy = (1.5, 3.2)
    faults = {"lossy": [deploy, flush], "split": [deploy], "deploys": [deploy]}
    evidence = replace(plain.GOOD, handled=handled("a b tip c"), sightings={TAP: [3.4]}, **faults)
    assert findings_of(evidence) == findings


@pytest.mark.parametrize(("first_copy", "findings"), [([Applied(2, "c")], []), ([], ["projection lost c"])])
def test_a_projection_skips_an_event_that_is_recorded_again_only_if_it_has_applied_it(first_copy, findings):
    setback = replace(back.SETBACK, lost=back.LOST | {"c": Row("room:A", 2, 3.0)})
    states = {"hub": {"room:A": [Applied(1, "a"), *first_copy, Applied(2, "b")]}}
    assert findings_of(replace(back.GOOD, setbacks=[setback], states=states)) == findings


def test_a_projection_applies_only_one_of_two_undone_sequences_of_an_event():
    second = Setback(5.2, 5.4, 5.6, {"u": Row("room:A", 3, 5.3)}, judged=8.0)
    evidence = replace(back.GOOD, setbacks=[back.SETBACK, second])
    once = applied((1, "a"), (3, "u"), (2, "b"), (3, "c"))
    twice = applied((1, "a"), (2, "u"), (3, "u"), (2, "b"), (3, "c"))
    assert findings_of(replace(evidence, **once)) == []
    assert findings_of(replace(evidence, **twice)) == ["projection duplicated u"]


@pytest.mark.parametrize(
    ("epochs", "changes", "has_reasons"),
    [
        pytest.param([], {}, True, id="once for the setback"),
        pytest.param(["new"], {}, False, id="within one epoch"),
        pytest.param(["new"], {"lossy": [(11.0, 11.5)]}, False, id="after a loss in Redis"),
        pytest.param(["newer"], {}, True, id="a hub was behind"),
        pytest.param([""], {}, True, id="a backend was slow"),
        pytest.param(["newer", "newest"], {}, False, id="an epoch without a setback"),
        pytest.param(["", ""], {}, False, id="again and again, in unknown epochs"),
        pytest.param(["newer", "newest"], {"lossy": [(6.0, 6.5)]}, True, id="the operator reports the restore"),
        pytest.param(["", "", ""], {"lossy": [(6.0, 6.5)]}, False, id="the operator reports it only once"),
        pytest.param(["newer", "newest"], {"possible_restores": [11.0]}, True, id="both servers restart"),
        pytest.param(["", "", ""], {"possible_restores": [11.0]}, False, id="both servers restart only once"),
        pytest.param(["new"], {"possible_restores": [11.0]}, False, id="a restart without a new epoch"),
        pytest.param(["newer", "newest"], {"last_noticed": 8.2}, True, id="the relay notices the setback again"),
        pytest.param(
            ["new", "new", "new"],
            {"setbacks": [replace(back.SETBACK, judged=20.0)]},
            True,
            id="the relay has not judged the setback",
        ),
        pytest.param(
            ["new"],
            {"setbacks": [replace(back.SETBACK, lost=back.LOST | {"w": Row("room:A", 4, 3.6)})]},
            True,
            id="the channel is not past its lost sequences",
        ),
    ],
)
def test_a_durable_client_needs_a_reason_for_each_load(epochs, changes, has_reasons):
    loads = loads_again(*((12.0 + place, epoch) for place, epoch in enumerate(epochs)))
    findings = findings_of(replace(PAST_THE_SETBACK, **loads, **changes))
    assert findings == ([] if has_reasons else ["durable_client lost "])


@pytest.mark.parametrize(
    ("restarts", "epochs", "has_reasons"),
    [
        ([1.0], ["new"], True),
        ([20.0], ["new"], False),
        ([1.0], ["new", "newer"], False),
        ([1.0, 10.5], ["new", "newer"], True),
        ([1.0, 10.5], ["new", "new"], False),
        ([1.0, 20.0], ["new", "newer"], False),
    ],
)
@pytest.mark.parametrize(
    "setbacks", [[], [replace(back.SETBACK, since=30.0, began=30.0, over=31.0, judged=32.0, lost={})]]
)
def test_before_any_setback_a_durable_client_loads_again_once_per_restart_of_both_servers(
    restarts, epochs, has_reasons, setbacks
):
    (client,) = (each for each in plain.GOOD.clients if each.durable)
    (span,) = client.spans
    position = max(got.offset for got in span.events)
    reloads = [Span(10.0 + place, position, epoch=epoch) for place, epoch in enumerate(epochs)]
    clients = [replace(client, spans=[span, *reloads])]
    findings = findings_of(replace(plain.GOOD, clients=clients, possible_restores=restarts, setbacks=setbacks))
    assert findings == ([] if has_reasons else ["durable_client lost "])


def test_a_position_that_a_durable_client_may_never_have_used_needs_no_reason():
    """The SDK asks for the position again if its connection ends before it has subscribed."""
    unused = [Span(began, 4) for began in (11.0, 12.0, 13.0, 14.0)]
    assert findings_of(replace(PAST_THE_SETBACK, **back.client(back.span("au"), *unused))) == []
