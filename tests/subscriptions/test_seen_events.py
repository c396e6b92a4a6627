"""A reader recognises exactly those repaired events that it has had."""

import random

import msgspec
import pytest

from zzol_relay.base.redis.entry import Entry
from zzol_relay.subscriptions import seen_events
from zzol_relay.subscriptions.seen_events import SeenEvents

pytestmark = pytest.mark.quick


def entry(at, event, former=(), **more):
    fields = {"id": event, "subject": "room:A", "sequence": 1, "prevsequence": 0, **more}
    if former:
        fields["formerids"] = " ".join(f"{each}-0" for each in former)
    return Entry(f"{at}-0", [str(part).encode() for pair in fields.items() if pair[1] is not None for part in pair])


@pytest.mark.parametrize("seed", range(30))
def test_each_event_is_news_once_through_any_losses(seed, monkeypatch):
    """Redis loses any end of the stream, the reader is anywhere, and it goes on from a saved copy of its memory."""
    monkeypatch.setattr(seen_events, "_EVENTS_PER_GENERATION", 8)
    monkeypatch.setattr(seen_events, "_MAX_CLOSED_MARKS", 32)
    chance, seen = random.Random(seed), SeenEvents.up_to("0-0")
    stream, ids_of, news, now, position = [], {}, [], 0, 0

    def add(event):
        nonlocal now
        now += 1
        stream.append((now, event, entry(now, event, ids_of.setdefault(event, []))))
        ids_of[event].insert(0, now)

    def read(until):
        nonlocal position
        news.extend(event for at, event, each in stream if position < at <= until and not seen.check_repeat(each))
        position = until

    for _ in range(8):
        repaired = now
        for _ in range(chance.randrange(40)):
            add(len(ids_of))
        read(chance.randint(repaired, now))
        kept = chance.randint(0, len(stream))
        lost, stream[kept:] = stream[kept:], []
        seen = msgspec.json.decode(msgspec.json.encode(seen), type=SeenEvents)
        seen.lost(f"{now}-0")
        for _, event, _ in lost:
            add(event)
    read(now)
    assert news == list(ids_of)


@pytest.mark.parametrize("again", [{"restored": "true"}, {"replay": 1}, {"prevsequence": None}], ids=str)
def test_what_is_sent_again_on_purpose_is_news(again):
    seen = SeenEvents.up_to("0-0")
    assert not seen.check_repeat(entry(1, "event"))
    seen.lost("1-0")
    assert not seen.check_repeat(entry(2, "event", **again))
    assert seen.check_repeat(entry(3, "event"))


def test_former_ids_that_another_program_has_written_do_no_harm():
    assert not SeenEvents.up_to("5-0").check_repeat(entry(9, "event", formerids="x-y - ٣-1 7"))


def test_without_a_key_a_recorded_event_repeats_only_a_recorded_one():
    no_key = {"subject": "room", "sequence": None, "prevsequence": None}
    seen = SeenEvents.up_to("0-0")
    direct, recorded, repaired = (
        entry(1, "a", **no_key),
        *(entry(at, "a", zzolorigin="db", **no_key) for at in (2, 3)),
    )
    assert [seen.check_repeat(each) for each in (direct, recorded, repaired)] == [False, False, True]
    assert not seen.check_repeat(entry(4, "b", **no_key))
    assert seen.check_repeat(entry(5, "b", [4], zzolorigin="db", **no_key))
