"""The plan and the verdict of a chaos run in which the database loses commits."""

import dataclasses
from typing import Any

import pytest

from loadtest.chaos.evidence import read_expired_claims
from loadtest.chaos.facts import Client, Direct, Entry, Got, Handled, Listed, Row, Setback, Span
from loadtest.chaos.history import History, Version
from loadtest.chaos.plan import MISTAKES, SETBACKS, Plan, schedule
from loadtest.chaos.shared import streams
from loadtest.chaos.verdict import verify
from tests.loadtest.chaos_evidence import SHARD, told
from tests.loadtest.setback_evidence import (
    GONE,
    GOOD,
    LOST,
    ROWS,
    SETBACK,
    C,
    U,
    client,
    entries,
    heard,
    pairs,
    span,
    state,
)

pytestmark = pytest.mark.load


def found(**changes: Any) -> list[str]:
    return [f"{one.path} {one.kind} {one.event_id}".strip() for one in verify(dataclasses.replace(GOOD, **changes))]


def test_a_setback_that_the_relay_has_handled_has_no_findings():
    assert found() == []


@pytest.mark.parametrize(
    ("changes", "findings"),
    [
        ({"listed": [C], "undone_alert": False}, ["undone lost u"]),
        ({"listed": [U, U, C]}, ["undone duplicated u"]),
        ({"listed": [dataclasses.replace(U, payload=b"2"), C]}, ["undone invented u"]),
        ({"listed": [U, C, Listed("x", "1-0", "room:A", 1, "UNDONE")]}, ["undone invented x"]),
        ({"listed": [U, C, Listed("x", "1-0", "room:B", 1, "REPLACED")]}, ["undone invented x"]),
        ({"undone_alert": False}, ["operator lost"]),
        ({**GONE, "lossy": [(6.0, 6.5)], "undone_alert": True}, ["operator invented"]),
        ({"handled": Handled("room", pairs("aubc"))}, ["consumer invented u"]),
        ({"handled": Handled("room", pairs("aCb"))}, ["consumer out_of_order b"]),
        ({"handled": Handled("room", pairs("ac"), outcomes={"b": "stale"})}, ["consumer lost b"]),
        ({"last_posted": {"u": 20.0}}, ["webhook invented u"]),
        ({"told": told(3.5)}, ["subscription invented u"]),
        (heard("auCc"), ["subscription lost b"]),
        (state("auCc"), ["projection lost b"]),
        (state("auuCbc"), ["projection invented room:A#2"]),
        (heard("aucb") | state("aucb"), ["subscription out_of_order b", "projection out_of_order b"]),
        (client(span("aubc")), ["durable_client duplicated b", "durable_client invented u"]),
        (client(span("auc")), ["durable_client invented u"]),
        (client(span("auC"), span("c", began=8.5, after=1)), ["durable_client lost b"]),
        (client(span("aau"), span("bc", began=8.5, after=1)), ["durable_client duplicated a"]),
        (client(span("a"), span("bc", began=1.5, after=1)), ["durable_client lost"]),
    ],
)
def test_a_setback_excuses_no_broken_promise(changes, findings):
    assert found(**changes) == findings


@pytest.mark.parametrize(("last_load", "is_excused"), [(8.5, True), (3.8, False)])
def test_an_undone_event_is_excused_by_any_load_after_the_setback(last_load, is_excused):
    """The client also loads its room at 3.5, for another reason, while the database still has the event."""
    spans = span("au"), span("", began=3.5, after=2), span("bc", began=last_load, after=1)
    assert ("durable_client invented u" not in found(**client(*spans))) == is_excused


@pytest.mark.parametrize(("position", "findings"), [(1, []), (2, ["durable_client duplicated b"])])
def test_a_durable_client_gets_again_what_lies_behind_the_position_that_it_has_loaded(position, findings):
    """A pause can hold back an event that another hub has read from the outbox before."""
    spans = span("a"), span("b", began=8.5, after=1), span("bc", began=11.0, after=position)
    assert found(**client(*spans)) == findings


@pytest.mark.parametrize(
    ("unsent", "lossy", "is_excused"), [({"b"}, [(6.0, 6.5)], True), ({"b"}, [], False), ((), [(6.0, 6.5)], False)]
)
def test_an_ordinary_client_gets_an_event_again_only_if_both_servers_forgot_its_sending(unsent, lossy, is_excused):
    setback = dataclasses.replace(SETBACK, lost={}, unsent=unsent)
    before_the_loss = Span(0.0, 0, [Got("a", 1, "1000-0"), Got("b", 2, "1500-0")])
    ann = Client("ann", "room:A", False, [before_the_loss, span("bc", began=8.5, after=1)], subscribed=True)
    findings = found(setbacks=[setback], lossy=lossy, clients=[ann])
    assert ("ordinary_client duplicated b" not in findings) == is_excused


@pytest.mark.parametrize(
    ("kills", "lossy", "first_entry_id", "is_excused"),
    [
        ([(6.1, 6.2)], [(7.0, 7.5)], "", True),
        ([(5.1, 5.2)], [(7.0, 7.5)], "", False),
        ([(6.1, 6.2)], [], "", False),
        ([(6.1, 6.2)], [(7.0, 7.5)], "6050-0", False),
    ],
)
def test_or_if_its_sender_was_killed_before_it_marked_the_row(kills, lossy, first_entry_id, is_excused):
    rows = ROWS | {"b": dataclasses.replace(ROWS["b"], first_entry_id=first_entry_id)}
    before_the_loss = Span(0.0, 0, [Got("a", 1, "1000-0"), Got("b", 2, "6050-0")])
    ann = Client("ann", "room:A", False, [before_the_loss, span("bc", began=8.5, after=1)], subscribed=True)
    findings = found(setbacks=[], rows=rows, kills=kills, lossy=lossy, clients=[ann])
    assert ("ordinary_client duplicated b" not in findings) == is_excused


@pytest.mark.parametrize(
    ("expired", "deploys", "first_entry_id", "is_excused"),
    [
        pytest.param("06.500", [(7.0, 7.5)], "", True, id="unmarked in a move"),
        pytest.param("", [(7.0, 7.5)], "", False, id="no claim expired"),
        pytest.param("06.000", [(7.0, 7.5)], "", False, id="it expired before the first entry"),
        pytest.param("59.000", [(7.0, 7.5)], "", False, id="it expired after the second entry"),
        pytest.param("06.500", [], "", False, id="the loss was no move"),
        pytest.param("06.500", [(5.0, 5.5)], "", False, id="the move came before the first entry"),
        pytest.param("06.500", [(7.0, 7.5)], "6050-0", False, id="the first entry was marked"),
    ],
)
def test_or_if_a_claim_expired_and_the_deployment_moved(tmp_path, expired, deploys, first_entry_id, is_excused):
    message = "WARNING zzol_relay.upkeep: requeued events that were claimed by a poller that died or hung rows=1"
    (tmp_path / "worker-0.log").write_text(f"1970-01-01T00:00:{expired}+00:00 {message}\n" if expired else "")
    rows = ROWS | {"b": dataclasses.replace(ROWS["b"], first_entry_id=first_entry_id)}
    before_the_move = Span(0.0, 0, [Got("a", 1, "1000-0"), Got("b", 2, "6050-0")])
    ann = Client("ann", "room:A", False, [before_the_move, span("bc", began=8.5, after=1)], subscribed=True)
    faults = {"expired_claims": read_expired_claims(tmp_path), "deploys": deploys, "lossy": [(7.0, 7.5)]}
    findings = found(setbacks=[], rows=rows, clients=[ann], **faults)
    assert ("ordinary_client duplicated b" not in findings) == is_excused
    # A snapshot that includes the event must keep it from arriving again.
    cem = Client("cem", "room:A", False, [before_the_move, span("bc", began=8.5, after=2)], subscribed=True)
    assert "ordinary_client duplicated b" in found(setbacks=[], rows=rows, clients=[cem], **faults)
    # A client that never got the first entry sees a reordering, which the expired claim doesn't explain.
    skipped_it = Span(0.0, 0, [Got("a", 1, "1000-0"), Got("c", 3, "6060-0")])
    bob = Client("bob", "room:A", False, [skipped_it, span("b", began=8.5, after=1)], subscribed=True)
    assert "ordinary_client out_of_order b" in found(setbacks=[], rows=rows, clients=[bob], **faults)


@pytest.mark.parametrize(
    ("names", "findings"),
    [
        ("auC", []),
        ("aC", []),
        ("uC", ["durable_client lost a"]),
        ("C", ["durable_client lost a"]),
        ("auuC", ["durable_client duplicated u"]),
        ("aCu", ["durable_client out_of_order u"]),
    ],
)
def test_a_span_that_a_setback_ends_is_judged_to_its_end(names, findings):
    assert found(**client(span(names), span("bc", began=8.5, after=1))) == findings


@pytest.mark.parametrize(("lossy", "is_excused"), [([(3.2, 3.3)], True), ([], False)])
def test_a_sequence_may_come_again_before_the_setback_is_noticed_only_if_redis_has_lost_it(lossy, is_excused):
    spans = [Span(began, None, span(names).events) for names, began in (("au", 0.0), ("b", 3.4), ("c", 9.5))]
    findings = found(lossy=lossy, clients=[Client("ann", "room:A", False, spans, subscribed=True)])
    assert ("ordinary_client duplicated b" not in findings) == is_excused


def test_a_listener_gets_an_undone_entry_only_once():
    assert found(**heard("auuCbc")) == ["subscription invented u"]


def test_an_entry_that_followed_an_undone_one_must_be_listed():
    assert {"outbox out_of_order b", "outbox duplicated c"} <= set(found(listed=[U]))


def test_listeners_and_projections_may_take_only_the_entry_that_has_slipped_in():
    assert found(**heard("auCb"), **state("auCb")) == []


@pytest.mark.parametrize(("first_is_judged", "has_slipped_in"), [(8.0, True), (5.5, False)])
def test_an_event_can_slip_in_behind_two_setbacks(first_is_judged, has_slipped_in):
    """The second one begins after b was recorded, and loses w. Then d follows w, before b is sent."""
    w, d = Entry(SHARD, "6600-0", "w", "room:A", 3), Entry(SHARD, "7500-0", "d", "room:A", 4)
    first = dataclasses.replace(SETBACK, judged=first_is_judged)
    second = Setback(since=6.5, began=6.7, over=6.8, lost={"w": Row("room:A", 3, 6.6, w.id)}, judged=8.0)
    rows = ROWS | {"d": Row("room:A", 4, 7.5, d.id)}
    sent = [*entries("au"), w, d, *entries("bc")]
    history = History(dataclasses.replace(GOOD, setbacks=[first, second], rows=rows, entries=sent, heard_entries=sent))
    slip = history.slip_ahead_of(Version("d", 4, "room:A", 7.5), Version("b", 2, "room:A", 6.0))
    assert (slip is not None) == has_slipped_in


@pytest.mark.parametrize(("retention", "is_excused"), [(4.0, True), (60.0, False)])
def test_an_entry_stays_where_it_has_slipped_in_if_the_undone_one_was_trimmed(retention, is_excused):
    of_all = found(
        entries=entries("Cb"), listed=[], handled=Handled("room", pairs("aCb")), retention={"room": retention}
    )
    assert ({"outbox out_of_order b", "consumer out_of_order b"} & set(of_all) == set()) == is_excused


@pytest.mark.parametrize(("retention", "findings"), [(4.0, []), (60.0, ["outbox out_of_order a"])])
def test_a_trimmed_event_that_is_sent_again_may_come_behind_newer_ones(retention, findings):
    again = Entry(SHARD, "11000-0", "a", "room:A", 1)
    rows = ROWS | {"a": Row("room:A", 1, 1.0, again.id, first_entry_id="1000-0")}
    changes = {"entries": [*entries("bc"), again], "rows": rows, "notices": ["repaired"]}
    assert found(**changes, retention={"room": retention}) == findings


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"handled": Handled("room", [("12000-0", "b"), ("11000-0", "a"), ("13000-0", "c")])}, "consumer"),
        ({"posted": list("bac")}, "webhook"),
        (state("bac"), "projection"),
    ],
)
def test_trimmed_events_that_are_sent_again_in_order_must_arrive_in_order(changes, finding):
    again = {"a": "11000-0", "b": "12000-0", "c": "13000-0"}
    rows = {
        id_: dataclasses.replace(row, entry_id=again[id_], first_entry_id=row.entry_id) for id_, row in ROWS.items()
    }
    repaired = {"rows": rows, "notices": ["repaired"], "retention": {"room": 4.0}, "lossy": [(10.5, 10.6)]}
    assert found(**repaired, **changes) == [f"{finding} out_of_order a"]


@pytest.mark.parametrize(
    ("changes", "is_excused"),
    [
        ({}, False),
        ({"retention": {"room": 4.0}, "sightings": {("3000-0", "u"): [7.0]}}, True),
        ({"retention": {"room": 4.0}, "sightings": {("3000-0", "u"): [7.0, 8.5]}}, False),
        ({"lossy": [(6.0, 6.5)], "copies": {(6.0, 6.5): (2.5, 2.6)}}, True),
        ({"lossy": [(6.0, 6.5)], "copies": {(6.0, 6.5): (3.5, 3.6)}}, False),
        ({"lossy": [(6.0, 6.5)]}, True),
        ({"lossy": [(2.0, 2.5), (8.5, 9.0)]}, False),
        ({"lossy": [(6.0, 6.5)], "entries": entries("auCbc")}, False),
        ({"retention": {"room": 4.0}}, True),
        ({"retention": {"room": 6.0}}, False),
        ({"lossy": [(8.5, 9.0)], "setbacks": [SETBACK, Setback(7.0, 11.0, 12.0, {}, judged=13.0)]}, True),
        ({"lossy": [(8.5, 9.0)], "setbacks": [SETBACK, Setback(10.0, 11.0, 12.0, {}, judged=13.0)]}, False),
    ],
)
def test_an_undone_event_may_be_unlisted_only_if_its_entry_was_gone_before_the_look(changes, is_excused):
    assert found(**GONE | changes) == ([] if is_excused else ["undone lost u"])


def test_a_lost_row_proves_that_its_event_was_sent():
    assert found(**GONE, **heard("abc")) == ["undone lost u"]


@pytest.mark.parametrize(
    ("unhandled", "retention", "findings"),
    [({"tap"}, 4.0, []), ({"tap"}, 60.0, ["consumer stuck tap"]), (set(), 4.0, ["consumer stuck tap"])],
)
def test_a_direct_event_is_handled_again_unless_redis_has_trimmed_it(unhandled, retention, findings):
    tap = Direct("tap", "room:A", 2.4, "acknowledged", 2.6, "2500-0")
    setback = dataclasses.replace(SETBACK, unhandled=unhandled)
    of_all = found(direct=[[tap]], setbacks=[setback], retention={"room": retention})
    assert [one for one in of_all if one.startswith("consumer")] == findings


@pytest.mark.parametrize(
    ("retention", "faults", "is_excused"),
    [
        pytest.param(4.0, {"lossy": [(11.0, 12.0)], "copies": {(11.0, 12.0): (2.8, 2.9)}}, True, id="a copy has it"),
        pytest.param(4.0, {"lossy": [(11.0, 12.0)], "copies": {(11.0, 12.0): (2.1, 2.2)}}, False, id="an older copy"),
        pytest.param(
            4.0, {"lossy": [(6.0, 6.5)], "copies": {(6.0, 6.5): (2.8, 2.9)}}, False, id="back before the later events"
        ),
        pytest.param(4.0, {"lossy": [(11.0, 12.0)], "deploys": [(11.0, 12.0)]}, False, id="a deploy"),
        pytest.param(4.0, {}, False, id="no loss"),
        pytest.param(60.0, {"lossy": [(11.0, 12.0)], "copies": {(11.0, 12.0): (2.8, 2.9)}}, False, id="not trimmed"),
    ],
)
def test_a_trimmed_direct_event_may_be_handled_late_only_if_redis_got_it_back(retention, faults, is_excused):
    tap = Direct("tap", "room:A", 2.4, "acknowledged", 2.6, "2500-0")
    setback = dataclasses.replace(SETBACK, unhandled={"tap"})
    handled = Handled("room", [*pairs("abc"), (tap.entry_id, "tap")])
    of_all = found(direct=[[tap]], setbacks=[setback], handled=handled, retention={"room": retention}, **faults)
    assert ("consumer out_of_order tap" not in of_all) == is_excused


@pytest.mark.parametrize(("first_entry", "findings"), [("3100-0", []), ("8500-0", ["subscription duplicated b"])])
def test_a_listener_gets_an_event_again_only_if_it_was_lost_and_recorded_again(first_entry, findings):
    setback = dataclasses.replace(SETBACK, lost=LOST | {"b": Row("room:A", 2, 3.0)})
    assert found(setbacks=[setback], heard=[*pairs("auC"), (first_entry, "b"), *pairs("bc")]) == findings


@pytest.mark.parametrize(("projected_from", "findings"), [(2.0, []), (0.5, ["projection lost a"])])
def test_after_a_move_a_projection_may_lack_only_what_no_stream_had_to_keep(projected_from, findings):
    assert found(projected_from=projected_from, **state("bc")) == findings


def test_after_a_move_a_projection_needs_all_that_the_new_redis_has_got():
    assert found(projected_from=2.0, is_on_new_redis={("1000-0", "a"): True}, **state("bc")) == ["projection lost a"]
    seen = {"projected_from": 2.0, "sightings": {("1000-0", "a"): [12.0]}, **state("bc")}
    assert found(**seen, moved=11.0) == ["projection lost a"]
    assert found(**seen, moved=13.0) == []


def test_with_setbacks_the_durable_stream_always_keeps_its_entries():
    assert [stream.retention for stream in streams(Plan(seed=11).activities)] == [5.0, 5.0]
    assert [stream.retention for stream in streams(Plan(seed=11, setbacks=True).activities)] == [5.0, 3600.0]


@pytest.mark.parametrize("seconds", [8.0, 60.0])
@pytest.mark.parametrize("seed", range(1, 5))
def test_each_run_has_all_setbacks_and_redis_loses_nothing_before_the_second(seed, seconds):
    plan = Plan(seconds=seconds, seed=seed, setbacks=True)
    faults = schedule(plan)
    assert {fault.kind for fault in faults} >= SETBACKS.keys()
    assert {fault.kind for fault in faults} >= ({"stray-redis-process"} if seed % 2 else MISTAKES.keys())
    second = [fault for fault in faults if "mysql" in fault.kind][1]
    assert not [fault for fault in faults if plan.loses_entries(fault.kind) and fault.at < second.at]
