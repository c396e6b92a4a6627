"""The verdict on the user's players. Capital letters are recorded events, and small ones direct events."""

from collections import Counter

import pytest

from zzol_relay.loadtest.game.log import ChannelLog, Membership, Segment
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.game.verifier import Findings, Verifier
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.sql.recorded import PublishedRow

pytestmark = pytest.mark.load

RETURNS = {"|": "recovered", "!": "reloaded"}
ENDS = {"?": "away", ".": "left"}


def place(letter):
    return ord(letter.lower()) - ord("a") + 1


def verdict(players, outbox="", *, durable=False, snapshot=False, before_load=False, start=0, in_doubt=()):
    """Each word of ``players`` is what one has got, with the signs of ``RETURNS`` and ``ENDS``."""
    log = ChannelLog(durable)
    for word in players.split():
        membership = Membership("ann", before_load, [Segment("entered", start, snapshot)], ENDS.get(word[-1], "inside"))
        log.memberships.append(membership)
        for sign in word.rstrip("?."):
            if sign in RETURNS:
                subscribed_at = 3 if sign == "|" else 0
                membership.segments.append(
                    Segment(RETURNS[sign], offset=3, requested_at=3, subscribed_at=subscribed_at)
                )
                continue
            event = log.event(sign, "t", place(sign) if sign.isupper() else None)
            event.offset = 0 if durable and sign.islower() else place(sign)
            event.known_since = place(sign)
            segment = membership.segments[-1]
            segment.events.append(event)
            segment.recovered += event.known_since <= segment.subscribed_at
    findings = Findings()
    rows = None if outbox is None else [PublishedRow(each, "t", place(each), True) for each in outbox]
    Verifier("room:A", log, rows, {"t"}, in_doubt).add_to(findings)
    return {kind: count for kind, count in findings.counts.items() if count and kind not in ("expected", "direct")}


@pytest.mark.parametrize(
    ("players", "options", "found"),
    [
        ("AbC AbC", {"outbox": "AC"}, {}),
        ("abc bc ac ab", {}, {"lost": 3}),
        ("B B", {"outbox": "ABC", "before_load": True}, {"lost": 4, "lost_by_all": 4}),
        ("abb ABA", {"start": 9}, {"duplicated": 2}),
        ("ba ba", {}, {"inverted": 2}),
        ("abc acb", {"durable": True}, {"inverted": 1}),
        ("Ab bA", {"durable": True}, {}),
        ("BA BA", {"durable": True}, {"inverted": 2}),
        ("ABC C", {"durable": True, "start": 1}, {"lost": 1}),
        ("AD AD", {"outbox": None}, {"skipped": 2}),
        # A data loss in Redis excuses only the direct events of its time. Event "c" has the time 3.
        ("abcde ae", {"durable": True, "in_doubt": [(3, 4)]}, {"live_only": 1, "lost": 2}),
        ("BCD BD", {"durable": True, "in_doubt": [(3, 4)]}, {"lost": 1}),
        # Before a player has entered, and after it has left.
        ("abc c", {"start": 2}, {}),
        ("AB B", {"snapshot": True}, {"uncertain_subscriptions": 1}),
        ("AB B", {"snapshot": True, "outbox": "AB", "before_load": True}, {"lost": 1}),
        ("abc a.", {}, {"uncertain_subscriptions": 1}),
        ("B. B.", {"outbox": "ABC"}, {"unreceived": 2}),
        ("abc a?", {}, {"unreached": 2}),
        # The server names the position 3 when it tells a player to load again.
        ("abcde a!e", {}, {"announced": 2, "lost": 1}),
        ("abcd ac!d", {}, {"lost": 1}),
        ("AB!BC ABC", {}, {}),
        ("ABC A|C", {"durable": True}, {"lost": 1}),
        ("AB|BC ABC", {}, {"duplicated": 1}),
        ("abc a|c", {"durable": True}, {"live_only": 1}),
        ("abc a|c", {}, {"replaced": 1}),
        ("abC a|C", {}, {"lost": 1}),
    ],
)
def test_only_what_is_missing_without_a_reason_is_lost(players, options, found):
    assert verdict(players, **options) == found


def test_a_room_that_plays_on_does_not_raise_the_rate():
    plan = LoadPlan(rooms=1, players=1, publishers=1, rate=1, size=60, seconds=2, drops=0, patience=1)
    result = GameResult(plan, "here")
    for second in range(6):
        result.add(second, Meter(Counter(delivered=10)))
    assert dict(result.summary)["deliveries"].endswith(", 10 received per second")


@pytest.mark.parametrize(
    ("failed", "ending"),
    [(47, "Of 48 planned turns, 47 were refused."), (2, ", 2 were refused."), (0, "could be checked.")],
)
def test_the_headline_gives_each_count_that_is_not_zero(failed, ending):
    plan = LoadPlan(rooms=1, players=1, publishers=1, rate=1, size=60, seconds=2, drops=0, patience=1)
    result = GameResult(plan, "here")
    counts = {
        "sent": 48,
        "acknowledged": 1,
        "delivered": 1,
        "step play": 48,
        "turns ok": 48 - failed,
        "turns refused": failed,
    }
    meter = Meter(Counter(counts))
    meter.took["step play"].add(0.1)
    result.add(0, meter)
    assert result.exact
    assert result.headline.endswith(ending)
