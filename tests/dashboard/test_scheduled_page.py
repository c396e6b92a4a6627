"""An operator can find a scheduled event, see what it is, and cancel it once."""

from datetime import UTC, datetime, timedelta
from urllib.parse import urlencode

import pytest

from tests.support.databases import ON_ONE_DATABASE

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.extended]


@pytest.fixture
def timer(producer, engine):
    with producer.begin(engine) as connection:
        producer.record(connection, "room:ABCDE", "turn.ended", at=timedelta(hours=1))
        at = datetime(2090, 1, 17, 18, 30, tzinfo=UTC)
        return str(
            producer.record(connection, "room:ABCD", "tournament.ended", {"prize": "a-gold-cup"}, at=at).event_id
        )


def test_the_filter_takes_what_an_operator_knows(admin, timer):
    def found(text):
        return admin.get(f"/scheduled?{urlencode({'q': text})}").text.count("Cancel…")

    for text in ("ABCD", "room:ABCD", "tournament", "tournament.ended", timer.upper(), timer.replace("-", "")):
        assert found(text) == 1, text
    assert [found(text) for text in ("room", "abcd", "BCD", "%", "방", "0" * 8)] == [2, 0, 0, 0, 0, 0]
    assert timer in admin.get(f"/scheduled?q={timer[:8]}").text
    assert ">2090-01-17 18:30:00</time>" in admin.get("/scheduled").text


def test_a_repeated_cancel_leads_to_the_same_filtered_list(admin, timer, producer):
    assert "a-gold-cup" in admin.get(f"/scheduled/events/{timer}").text
    (place,) = {admin.post("/scheduled/cancel?q=ABCD", {"id": timer}).place for _ in range(2)}
    page = admin.get(place).text
    assert ("ann (dashboard) canceled the event" in page, 'value="ABCD"' in page) == (True, True)
    assert [entry.action for entry in producer.dead_letters.audit()] == ["cancel"]


@ON_ONE_DATABASE
def test_no_page_claims_a_cancel_that_did_not_happen(admin, timer):
    assert "canceled the event" not in admin.get(f"/scheduled?canceled={timer}").text
    assert admin.post("/scheduled/cancel", {"id": "0" * 32}).status == 409
    assert admin.get("/scheduled/events/nonsense").status == 404


@ON_ONE_DATABASE
@pytest.mark.parametrize("options", [{"payloads": False}, {"hidden_types": ["tournament.*"]}])
def test_a_hidden_payload_stays_hidden(visit, timer, options):
    visitor = visit(**options)
    visitor.log_in()
    page = visitor.get(f"/scheduled/events/{timer}").text
    assert ("Cancel this event" in page, "a-gold-cup" in page) == (True, False)
