"""For each excuse of the schedules' verdict: a made-up end that it excuses, and a fault beside it that it does not."""

import dataclasses

import pytest

from loadtest.harness.excuses import SCHEDULE_EXCUSES
from loadtest.schedules.end import End, Row
from loadtest.schedules.ledger import Ledger, Overlap
from loadtest.schedules.process import Subscriber
from loadtest.schedules.servers import Entry
from loadtest.schedules.steps import MAX_ATTEMPTS, Schedule
from loadtest.schedules.verdict import Verdict

TOO_OLD = "the stream held events that are older than the outbox keeps them"


class Story:
    """Times are seconds. The retention is 300."""

    def __init__(self):
        self.ledger = Ledger()
        self.history = []
        self.all_entries = []
        self.rows = {}
        self.more = {"faults_ended_at": 100.0, "known_origins": {"known"}}
        self.schedule = Schedule((), retention=300)

    def event(self, channel="room:A", *, is_scheduled=False, has_poison=False, undone_at=None, **row):
        event = self.ledger.new(channel, is_scheduled=is_scheduled, has_poison=has_poison)
        self.ledger.commit([event])
        event.undone_at = undone_at
        if undone_at is None:
            self.rows[event.number] = Row(event.number, **row)
        return event

    def entry(self, event, at, *, origin="known", sequence=None, **state):
        earlier = tuple(self.history)
        entry = Entry("key", f"{at * 1000}-0", event.number, origin, sequence, earlier, last_seen_at=at, **state)
        self.all_entries.append(entry)
        if not entry.was_lost:
            self.history.append(entry)
        return entry

    def findings(self):
        end = End(self.schedule, self.ledger, self.history, self.all_entries, self.rows, **self.more)
        return Verdict(end).findings()


def trimmed(story, is_fault):
    story.more["faults_ended_at"] = 1000.0
    story.entry(story.event(), 800 if is_fault else 600, was_lost=True)


def refused(story, is_fault):
    error = "its poller died" if is_fault else "WRONGTYPE"
    story.event(has_poison=not is_fault, status="DEAD_LETTER", attempts=MAX_ATTEMPTS, error=error)


def cleaned_up(story, is_fault):
    """The fault: the cleanup has deleted another event than the lost one."""
    story.more |= {"alerts": [TOO_OLD], "faults_ended_at": 1000.0}
    lost, other = story.event(), story.event("room:D")
    story.entry(lost, 1, was_lost=True)
    story.entry(other, 2)
    del story.rows[(other if is_fault else lost).number]


def cannot_tell(story, is_fault):
    story.schedule = dataclasses.replace(story.schedule, readers=True)
    story.more["alerts"] = [TOO_OLD]
    story.ledger.checks = [0, 200, 400, 600] if is_fault else [0, 600]


def forgotten(story, is_fault):
    event = story.event("room")
    story.entry(event, 1)
    story.entry(event, 2, was_lost=True)
    story.entry(event, 500 if is_fault else 700)


def marking_lost(story, is_fault):
    """The fault: the database lost commits, but kept this marking."""
    event = story.event("room")
    story.entry(event, 1)
    story.ledger.setbacks = [50]
    event.markings_undone_at = [] if is_fault else [50]
    story.entry(event, 700)


def trimmed_unread(story, is_fault):
    """The fault: it was told of an earlier trimming."""
    story.entry(story.event(), 50, is_trimmed=True)
    story.more["subscribers"] = [Subscriber(started_after=-1, trim_notified_at=[10 if is_fault else 60])]


def gone_before_the_look(story, is_fault):
    story.ledger.setbacks = [10]
    story.entry(story.event(undone_at=10), 5, is_trimmed=True, checked_at=[6, 20] if is_fault else [6])


def sent_late(story, is_fault):
    story.ledger.setbacks = [10]
    story.entry(story.event(undone_at=10), 60 if is_fault else 80)


def unknown_server(story, is_fault):
    story.ledger.setbacks = [10, 20]
    story.more["redis_has_failed"] = True
    story.entry(story.event(undone_at=20), 15, origin="known" if is_fault else "unknown")


def looks_deleted(story, is_fault):
    event = story.event("room")
    story.entry(event, 1)
    story.ledger.restore_backup(9 if is_fault else 4, {event.number: "PUBLISHED"}, {}, has_restarted=False)
    story.rows.clear()


def looks_cleaned_up(story, is_fault):
    """The fault: a worker has looked before the cleanup."""
    event = story.event("room")
    story.entry(event, 1, checked_at=[20, 710] if is_fault else [710])
    story.ledger.restore_backup(10, {event.number: "PUBLISHED"}, {}, has_restarted=True)
    story.ledger.cleanups = [700]
    story.rows.clear()


def recorded_again(story, is_fault):
    """The fault: the failover has not touched this event."""
    event = story.event(is_scheduled=True)
    story.entry(event, 1)
    story.ledger.back_up(2)
    row = {event.number: "PUBLISHED"}
    story.ledger.restore_backup(10, row, row if is_fault else {}, has_restarted=True)
    story.more["subscribers"] = [Subscriber(started_after=-1, numbers=[event.number] * 2)]


def sent_again(story, is_fault):
    """The fault: the repeat came before the setback."""
    event = story.event()
    story.entry(event, 1, is_trimmed=True)
    story.entry(event, 400)
    story.ledger.setbacks = [500 if is_fault else 350]


def given_up(story, is_fault):
    """The fault: it was within its retention."""
    first, second = story.event(), story.event()
    story.entry(first, 1, was_lost=True)
    story.entry(second, 2)
    story.ledger.setbacks = first.markings_undone_at = [200 if is_fault else 400]
    story.entry(first, 500)


def slipped_in(story, is_fault):
    """The fault: a worker has seen the undone entry, and has not sent the later event again."""
    story.ledger.setbacks = [10]
    undone, first, second = story.event(undone_at=10), story.event(), story.event()
    old = story.entry(undone, 5, is_trimmed=True, checked_at=[20] if is_fault else [])
    story.more["listed"] = {(undone.number, old.id): "UNDONE"}
    story.entry(second, 11)
    story.entry(first, 12)


def replaced_again(story, is_fault):
    """The fault: the second failover has kept the repair."""
    event = story.event()
    overtaker = story.entry(event, 11)
    story.more["listed"] = {(event.number, overtaker.id): "REPLACED"}
    story.entry(event, 12)
    story.ledger.setbacks = [10, 20]
    event.replacements_undone_at = [] if is_fault else [20]
    story.entry(event, 700)


def lease_lost(story, is_fault):
    story.ledger.lease_losses = [10]
    story.ledger.overlaps = [Overlap(0, 1, at=12, is_one_process=is_fault)]


@pytest.mark.parametrize("excuse", SCHEDULE_EXCUSES)
@pytest.mark.parametrize("is_fault", [False, True])
def test_an_excuse_covers_its_case_and_no_more(excuse, is_fault):
    story = Story()
    globals()[excuse.name.lower()](story, is_fault)
    excuses = {finding.excuse for finding in story.findings()}
    assert (None in excuses, excuse in excuses) == (is_fault, not is_fault), story.findings()


def kinds(story):
    return [finding.kind for finding in story.findings() if finding.excuse is None]


@pytest.mark.parametrize(("channel", "cleanup_at"), [("room", 500), ("room:A", 700)])
def test_a_cleanup_hides_no_young_event_and_none_of_a_known_channel(channel, cleanup_at):
    story = Story()
    story.entry(story.event(), 0)
    story.ledger.back_up(0.5)
    event = story.event(channel)
    story.entry(event, 1, checked_at=[710])
    story.ledger.restore_backup(10, {event.number: "PUBLISHED"}, {}, has_restarted=True)
    story.ledger.cleanups = [cleanup_at]
    del story.rows[event.number]
    assert kinds(story) == ["undone, but not listed"]


def test_a_repaired_event_without_a_key_must_reach_a_subscription_once():
    story = Story()
    event = story.event("room")
    story.entry(event, 1, was_lost=True)
    story.entry(event, 2)
    story.more["subscribers"] = [Subscriber(started_after=-1, numbers=[event.number] * 2)]
    assert kinds(story) == ["twice in a subscription"]


def test_a_scheduled_event_must_not_be_in_the_stream_twice_after_a_failover():
    story = Story()
    event = story.event(is_scheduled=True)
    story.ledger.setbacks = event.recordings_undone_at = [10]
    story.entry(event, 5, checked_at=[11])
    story.entry(event, 20)
    assert kinds(story) == ["twice in the stream"]


@pytest.mark.parametrize("second_is_scheduled", [False, True])
def test_scheduled_events_keep_their_place(second_is_scheduled):
    story = Story()
    first = story.event(is_scheduled=True, sequence=1)
    second = story.event(is_scheduled=second_is_scheduled, sequence=2)
    first.due_at = 3
    story.entry(second, 1)
    story.entry(first, 2)
    assert kinds(story) == ["sent before it was due", "out of order in the stream"]


@pytest.mark.parametrize("at", [9, 20])
def test_a_lost_lease_excuses_no_overlap_before_it_or_a_whole_lease_later(at):
    story = Story()
    story.ledger.lease_losses = [10]
    story.ledger.overlaps = [Overlap(0, 1, at, is_one_process=False)]
    assert kinds(story) == ["overlapping requests"]
