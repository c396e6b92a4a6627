"""Two replies of one type have one id. Each way to record them says so, and names a cure that works."""

import uuid
from datetime import timedelta

import pytest

from tests.support.consumers import add_numbers
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from zzol_relay import Event, InvalidEventError
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerHandled

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

CAUSE = Event("room:A", "ended", event_id=uuid.UUID(int=1))
CURE = "event.reply(type, data, event_id=None)"
WAYS = {
    "now": lambda relay, session, event: relay.record_now(session, event),
    "at commit": lambda relay, session, event: relay.record(session, event),
    "later": lambda relay, session, event: relay.record(session, event, at=timedelta(hours=1)),
}


@pytest.mark.parametrize(
    ("first", "second"),
    [("now", "now"), ("now", "at commit"), ("at commit", "now"), ("at commit", "at commit"), ("later", "later")],
)
def test_the_error_names_the_cure(first, second, producer, session):
    WAYS[first](producer, session, CAUSE.reply("rewarded", "ann"))
    with pytest.raises(InvalidEventError) as refused:
        WAYS[second](producer, session, CAUSE.reply("rewarded", "bob", channel="room:B"))
    assert CURE in str(refused.value)
    assert "consumers" not in str(refused.value)
    cured = WAYS[second](producer, session, CAUSE.reply("rewarded", "bob", event_id=None))
    assert cured.causation_id == str(CAUSE.event_id)
    session.commit()


def test_other_ids_get_no_advice_on_replies(producer, session):
    event = Event("room:A", "created", event_id=uuid.uuid4())
    with pytest.raises(InvalidEventError, match=r"recorded once$"):
        producer.record_all(session, [event, event])


def test_the_ids_of_replies_never_change():
    """Processes of two releases must agree on them."""
    assert CAUSE.reply("rewarded").event_id == uuid.uuid5(CAUSE.event_id, "reply:rewarded")


@pytest.mark.extended
def test_a_handler_rewards_two_players(engine, make_shop, redis_client):
    relay = make_shop(max_attempts=1)

    @relay.consumer("rewards", stream="orders")
    def reward(session, event):
        changes = {"event_id": None} if event.key == "cured" else {}
        if event.type != "rewarded":
            relay.record_all(session, [event.reply("rewarded", name, **changes) for name in ("ann", "bob")])

    add_numbers(redis_client, "plain", [1])
    relay.start().facts.wait_for(ConsumerDeadLettered)
    assert CURE in column(engine, "SELECT last_error FROM zzol_inbox_dead_letter")[0]
    add_numbers(redis_client, "cured", [1])
    relay.facts.wait_for(lambda fact: isinstance(fact, ConsumerHandled) and fact.applied)
    assert column(engine, "SELECT payload FROM zzol_outbox_event ORDER BY id") == [b'"ann"', b'"bob"']
