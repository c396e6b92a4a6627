"""The dashboard's list of undone events."""

import re
import uuid

import pytest

from tests.dashboard.forms import act
from tests.support.dashboard import READONLY
from tests.support.databases import ON_ONE_DATABASE
from tests.support.undone import add_undone

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_undone_events_are_paged_filtered_and_discarded(producer, engine, admin):
    add_undone(engine, *range(1, 61))
    add_undone(engine, 61, status="REPLACED")
    add_undone(engine, 62, channel="room:B")
    first = admin.get("/undone").text
    second = admin.get(re.search(r'rel="next" href="([^"]+)"', first)[1].replace("&amp;", "&")).text
    assert [int(id) for id in re.findall(r'href="/undone/(\d+)"', first + second)] == [62, *range(60, 0, -1)]
    assert admin.get("/undone/61").status == 404
    assert admin.get("/undone?error=no").status == 400
    for do in ("replay-matching", "retry-matching", "None-matching"):
        assert admin.query("/undone/preview", {"do": do}).status == 400

    preview, job = act(admin, "undone", "discard-matching", ("channel", "room:A"))
    assert "Discard 60 undone events?" in preview.text
    assert ">discarded<" in job.text
    assert [event.id for event in producer.undone_events.list()] == [62]
    assert "discard undone" in admin.get("/audit").text


@pytest.mark.extended
def test_the_data_is_shown_unless_it_is_hidden(engine, visit):
    add_undone(engine, 1)
    for hidden_types, is_shown in (((), True), (["pa*"], False)):
        reader = visit(hidden_types=hidden_types)
        reader.log_in(READONLY)
        history = reader.get(reader.get(f"/find?q={uuid.UUID(int=1)}").place).text
        assert 'href="/undone/1"' in history
        for page in (history, reader.get("/undone/1").text):
            assert ">UNDONE<" in page
            assert ("4nn" in page) is is_shown
        assert reader.post("/undone/act", {"do": "discard-selected", "id": "1"}).status == 403
