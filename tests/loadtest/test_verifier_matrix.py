"""Every planted delivery fault fails the run or appears under ``not_judged``. No server is needed."""

import itertools
from collections import Counter
from unittest.mock import Mock

import pytest
from centrifuge import StreamPosition

from tests.loadtest.measurements import plan_with
from zzol_relay.hub.rooms.positions import offset_of
from zzol_relay.hub.rooms.publication import latest_only
from zzol_relay.loadtest.game.channel import Channel
from zzol_relay.loadtest.game.departure import Departure
from zzol_relay.loadtest.game.log import ChannelLog, LoggedEvent, Membership, Segment
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.game.shared import Shared
from zzol_relay.loadtest.game.verifier import Findings, Verifier
from zzol_relay.loadtest.sql.recorded import PublishedRow

pytestmark = pytest.mark.load

EVENTS = (1, 2, 3, 4, 5)
PLACES = {"first": 0, "middle": 2, "last": 4}
STAGED_ROOMS = ["starts late", "first, stops early", "starts late, stops early"]


def planted(fault, place):
    events = list(EVENTS)
    index = PLACES[place]
    if fault == "lose":
        del events[index]
    elif fault == "duplicate":
        events.insert(index, events[index])
    else:
        other = index - 1 if index else 1
        events[index], events[other] = events[other], events[index]
    return events


def judged(deliveries, *, room, stream, kind, snapshot=None, entered_after=(0, 0, 0), hidden=()):
    """Return the result of a run in which each of three players receives its list of ``deliveries``.

    The players enter the first room before the load. They enter a later one during the load, and may leave it again.
    A room that stops early is disconnected whatever it lacks, which shows that the verdict doesn't rely on its waiting.
    """

    def offset(number):
        if stream == "durable":
            return number if kind == "recorded" else 0
        return offset_of(f"1800000000000-{number}")

    shared = Shared(50, None, load_has_begun=not room.startswith("first"))
    channels = [Channel(shared, name, "room:A") for name in ("ann", "bob", "cy")]
    for channel, start in zip(channels, entered_after, strict=True):
        position = StreamPosition(offset(start), "db-1" if stream == "durable" else "1")
        channel.begin_segment(position, snapshot, recovered=False, requested_at=0)
    for channel, events in zip(channels, deliveries, strict=True):
        for number in events:
            tags = {"id": str(number), "type": "moved"} | ({"sequence": str(number)} if kind == "recorded" else {})
            channel.receive(Mock(offset=offset(number), tags=tags), None)
        channel.membership.before_load |= room.startswith("starts late")
        if room == "later, then left":
            channel.membership.state = "left"
    rows = [PublishedRow(str(each), "secret" if each in hidden else "moved", each, True) for each in EVENTS]
    if room.endswith("stops early"):
        log = shared.logs["room:A"]
        Departure("room:A", log, log.memberships, rows if kind == "recorded" else []).record()
        for membership in log.memberships:
            membership.state = "left"
        # A timer fires after the players have gone.
        rows.append(PublishedRow("6", "moved", 6, True))
    findings = Findings()
    Verifier("room:A", shared.logs["room:A"], rows if kind == "recorded" else [], {"moved"}).add_to(findings)
    result = GameResult(plan_with(), "here", outbox_unknown="", durable=stream == "durable")
    result.total.counts.update(Counter(sent=5, acknowledged=5, delivered=15))
    result.verdict = findings.counts
    result.hidden = findings.hidden
    return result


def acceptable_phrases(fault, victims, stream, kind):
    """Return what ``not_judged`` may say about this fault. A line on another subject doesn't count."""
    if fault == "swap" and (victims, stream, kind) == ("all", "durable", "direct"):
        return ["same wrong order"]
    if fault != "lose":
        return []
    if victims == "one":
        return ["entered or left"]
    return ["reached no player"] if kind == "recorded" else ["missed the same direct event"]


@pytest.mark.parametrize("kind", ["recorded", "direct"])
@pytest.mark.parametrize("stream", ["plain", "durable"])
@pytest.mark.parametrize("room", ["first", "later", "later, then left", *STAGED_ROOMS])
def test_no_planted_fault_goes_unmentioned(room, stream, kind):
    unnoticed = []
    cells = itertools.product(("lose", "duplicate", "swap"), PLACES, ("one", "all"), (None, {}))
    for fault, place, victims, snapshot in cells:
        wrong = planted(fault, place)
        deliveries = [wrong] * 3 if victims == "all" else [EVENTS, wrong, EVENTS]
        result = judged(deliveries, room=room, stream=stream, kind=kind, snapshot=snapshot)
        phrases = acceptable_phrases(fault, victims, stream, kind)
        is_provable = kind == "recorded" and (room in ("first", *STAGED_ROOMS) or place == "middle")
        is_listed = any(phrase in line for phrase in phrases for line in result.not_judged)
        if result.exact and (is_provable or not is_listed):
            unnoticed.append((fault, place, victims, snapshot))
    assert not unnoticed


@pytest.mark.parametrize("snapshot", [None, {}])
@pytest.mark.parametrize("stream", ["plain", "durable"])
@pytest.mark.parametrize("room", ["first", "later", "later, then left", *STAGED_ROOMS])
def test_nothing_is_listed_without_a_fault(room, stream, snapshot):
    result = judged([EVENTS] * 3, room=room, stream=stream, kind="recorded", snapshot=snapshot)
    assert (result.exact, result.not_judged) == (True, [])


@pytest.mark.parametrize("kind", ["recorded", "direct"])
@pytest.mark.parametrize("stream", ["plain", "durable"])
def test_stopping_early_changes_no_verdict(stream, kind):
    for fault, place, victims in itertools.product(("lose", "duplicate", "swap"), PLACES, ("one", "all")):
        wrong = planted(fault, place)
        deliveries = [wrong] * 3 if victims == "all" else [EVENTS, wrong, EVENTS]
        stayed = judged(deliveries, room="starts late", stream=stream, kind=kind)
        stopped = judged(deliveries, room="starts late, stops early", stream=stream, kind=kind)
        assert stopped.flaws == stayed.flaws, (fault, place, victims)


@pytest.mark.parametrize("stream", ["plain", "durable"])
def test_an_event_known_to_predate_a_subscription_is_not_listed(stream):
    deliveries = [EVENTS, EVENTS[2:], EVENTS]
    result = judged(deliveries, room="later", stream=stream, kind="recorded", entered_after=(0, 2, 0))
    assert (result.exact, result.not_judged) == (True, [])


def test_a_first_event_with_a_type_of_its_own_is_listed_too():
    result = judged([EVENTS[1:]] * 3, room="later", stream="plain", kind="recorded", hidden=[1])
    assert result.exact
    assert "1 recorded event that reached no player" in result.not_judged[0]


LABELS = list(itertools.product(("ann", "bob", None), repeat=4))
"""The ``latest`` labels of events 2 to 5, which a player has to catch up on. Events 6 and 7 reach it live."""


def kept_by_the_hub(labels):
    missed = [Mock(latest=label, number=number) for number, label in enumerate(labels, 2)]
    return [each.number for each in latest_only(missed)]


def judged_after_catching_up(received, *, began="recovered", durable=False, recorded=()):
    """Return the result of a run in which event N is published at second N, and bob subscribes at second 5.5."""
    log = ChannelLog(durable)
    for number in range(1, 8):
        offset = 0 if durable else offset_of(f"{1_800_000_000 + number}000-0")
        sequence = number if number in recorded else None
        log.events[str(number)] = LoggedEvent(str(number), "moved", sequence, offset, known_since=number)
    events = [log.events[str(number)] for number in received]
    segments = [Segment(began, events=events, requested_at=5.4, subscribed_at=5.5)]
    if began == "recovered":
        segments[0].recovered = sum(number <= 5 for number in received)
        segments.insert(0, Segment("entered", events=[log.events["1"]]))
    log.memberships.append(Membership("ann", True, [Segment("entered", events=list(log.events.values()))], "inside"))
    log.memberships.append(Membership("bob", True, segments, "inside"))
    findings = Findings()
    Verifier("room:A", log, [], {"moved"}).add_to(findings)
    result = GameResult(plan_with(), "here", outbox_unknown="", durable=durable, verdict=findings.counts)
    result.total.counts.update(Counter(sent=7, acknowledged=7, delivered=14))
    return result


@pytest.mark.parametrize(("began", "durable"), [("recovered", False), ("entered", False), ("entered", True)])
def test_events_that_latest_labels_replace_are_listed_and_not_lost(began, durable):
    for labels in LABELS:
        kept = kept_by_the_hub(labels)
        earlier = [1] if began == "entered" else []
        result = judged_after_catching_up([*earlier, *kept, 6, 7], began=began, durable=durable)
        is_listed = any("'latest'" in line for line in result.not_judged)
        assert (result.exact, is_listed) == (True, len(kept) < len(labels)), labels


@pytest.mark.parametrize("fault", ["newest lost", "all lost", "live lost", "recorded lost", "duplicate", "swap"])
def test_latest_labels_excuse_no_provable_fault(fault):
    for labels in LABELS:
        kept = kept_by_the_hub(labels)
        received = {
            "newest lost": [*kept[:-1], 6, 7],
            "all lost": [6, 7],
            "live lost": [*kept, 7],
            "recorded lost": [*(number for number in kept if number != 3), 6, 7],
            "duplicate": [kept[0], *kept, 6, 7],
            "swap": [*kept[:-1], 6, 5, 7],
        }[fault]
        result = judged_after_catching_up(received, recorded=[3] if fault == "recorded lost" else [])
        assert not result.exact, labels


@pytest.mark.parametrize("in_reply", [[], [2]])
def test_a_live_event_just_after_a_recovery_replaces_nothing(in_reply):
    missing = 2 + len(in_reply)
    times = {1: 1.0, 2: 10.05, 3: 10.1, 4: 10.2}
    events = {number: LoggedEvent(str(number), "moved", None, number, at) for number, at in times.items()}
    received = [events[number] for number in (2, 3, 4) if number != missing]
    recovery = Segment("recovered", 1, events=received, requested_at=9.9, subscribed_at=10)
    recovery.recovered = len(in_reply)
    witness = Membership("ann", True, [Segment("entered", events=list(events.values()))], "inside")
    returned = Membership("bob", True, [Segment("entered", events=[events[1]]), recovery], "inside")
    log = ChannelLog(events={each.id: each for each in events.values()}, memberships=[witness, returned])
    findings = Findings()
    Verifier("room:A", log, [], {"moved"}).add_to(findings)
    assert (findings.counts["lost"], findings.counts["replaced"]) == (1, 0)


@pytest.mark.parametrize(("resent_at", "inverted"), [(3, 0), (1, 1)])
def test_a_resent_event_is_judged_by_its_new_offset(resent_at, inverted):
    """Redis lost a recorded event, and the repair sends it again after a newer direct event."""
    shared = Shared(50, None)
    channel = Channel(shared, "ann", "room:A")
    recorded = {"id": "recorded", "type": "moved", "sequence": "1"}
    channel.begin_segment(StreamPosition(0, "1"), None, recovered=False, requested_at=0)
    channel.receive(Mock(offset=1, tags=recorded), None)
    channel.begin_segment(StreamPosition(0, "2"), None, recovered=False, requested_at=0)
    channel.receive(Mock(offset=2, tags={"id": "direct", "type": "moved"}), None)
    channel.receive(Mock(offset=resent_at, tags=recorded), None)
    findings = Findings()
    Verifier("room:A", shared.logs["room:A"], None, {"moved"}).add_to(findings)
    assert findings.counts["inverted"] == inverted


def test_players_in_one_epoch_may_not_get_different_offsets_for_an_event():
    shared = Shared(50, None)
    events = [{"id": "recorded", "type": "moved", "sequence": "1"}, {"id": "direct", "type": "moved"}]
    for player, order in (("ann", events), ("bob", events[::-1])):
        channel = Channel(shared, player, "room:A")
        channel.begin_segment(StreamPosition(0, "1"), None, recovered=False, requested_at=0)
        for offset, tags in enumerate(order, 1):
            channel.receive(Mock(offset=offset, tags=tags), None)
    findings = Findings()
    Verifier("room:A", shared.logs["room:A"], None, {"moved"}).add_to(findings)
    assert findings.counts["inverted"] == 1
