"""The dashboard after a large incident: what it shows holds for the whole queue."""

import re
import uuid

import pytest

from tests.dashboard.forms import LIST, REPLAYED, confirm, fields, listed, search, words
from tests.support.databases import ON_ONE_DATABASE
from tests.support.dead_letter_rows import add_dead_letters
from tests.support.outbox import add_consumer_dead_letter, column

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.extended]

OLD = "KeyError: price"
NEW = "RuntimeError: closed"


def estimates(page):
    return {name: int(count.replace(",", "")) for count, name in re.findall(r"≈([\d,]+) (\w+) in billing", words(page))}


@pytest.mark.release
def test_the_largest_cause_of_the_whole_queue_comes_first(engine, admin):
    add_dead_letters(engine, [OLD] * 12_000 + [NEW] * 6_000 + ["OSError: rare"])
    page = admin.get(LIST)
    assert list(estimates(page)) == ["KeyError", "RuntimeError", "OSError"]
    assert list(estimates(page).values()) == pytest.approx([12_000, 6_000, 1], rel=0.01)
    assert 'first seen ≈<time datetime="2020-01-01 00:00:01Z"' in page.text


def test_a_sample_sees_alternating_causes_and_a_narrow_filter_is_exact(engine, admin, monkeypatch):
    monkeypatch.setattr("zzol_relay.dashboard.failure_lists._MAX_GROUPED_ROWS", 500)
    add_dead_letters(engine, [OLD, NEW] * 750 + ["OSError: rare"] * 2 + [OLD, NEW] * 750)
    found = estimates(admin.get(LIST))
    assert (found["KeyError"], found["RuntimeError"]) == pytest.approx((1500, 1500), rel=0.2)
    assert " 2 OSError in billing" in words(admin.get(f"{LIST}?error=rare"))


@pytest.mark.release
def test_a_preview_counts_a_recent_cause(engine, admin, monkeypatch):
    add_dead_letters(engine, [OLD] * 26_000 + [NEW] * 3_000)
    form = fields(admin.get(f"{LIST}?error=closed"), '/preview"') | {"do": "replay-matching", "error": ""}
    preview = admin.query(f"{LIST}/preview", form)
    assert "Replay 3,000 consumer dead letters?" in words(preview)
    assert "CauseRuntimeError" in words(preview).replace(" ", "")
    monkeypatch.setattr("zzol_relay.dashboard.confirmations.SEARCH_SECONDS", 0)
    assert "No matches so far" in admin.query(f"{LIST}/preview", form).text
    assert "Replay 3,000" in admin.query(f"{LIST}/preview", form | {"count": "all"}).text
    confirm(admin, LIST, preview)
    assert column(engine, REPLAYED) == list(range(26_001, 29_001))


def test_the_first_page_of_a_filter_has_its_only_match(engine, admin, monkeypatch):
    add_dead_letters(engine, [OLD] * 11_000)
    page = admin.get(f"{LIST}?channel=orders:o7")
    assert listed(page) == [7]
    assert "Continue searching" not in page.text
    monkeypatch.setattr("zzol_relay.dashboard.failure_lists.SEARCH_SECONDS", 0)
    assert "Continue searching" in words(admin.get(f"{LIST}?channel=orders:o7"))


@ON_ONE_DATABASE
def test_the_badge_is_capped_and_is_true_right_after_an_action(engine, admin):
    add_dead_letters(engine, [OLD] * 9_990 + [NEW] * 30)
    for path in ("/audit", "/"):
        assert "Dead letters 9,999+" in words(admin.get(path))
    assert "From consumers 10,020" in words(admin.get(LIST))
    confirm(admin, LIST, admin.query(f"{LIST}/preview", {"do": "discard-matching", "error": "closed"}))
    for path in ("/", "/audit"):
        assert "Dead letters 9,990 Retries" in words(admin.get(path))


@ON_ONE_DATABASE
def test_the_search_finds_an_open_dead_letter_whose_event_is_gone(engine, admin):
    event_id = uuid.UUID(int=77)
    for number, status in enumerate(("DEAD_LETTER", "PENDING", "DONE"), 1):
        add_consumer_dead_letter(engine, number, event_id=event_id.bytes, status=status)
    assert re.findall(rf'href="{LIST}/(\d+)"', admin.get(f"/find?q={event_id}").text) == ["1", "2"]
    assert admin.get(f"/events/{event_id}").place == f"/find?q={event_id}"


@ON_ONE_DATABASE
@pytest.mark.parametrize("do", ["replay-matching", "replay-found"])
def test_a_preview_reports_dead_letters_at_the_limit_of_replays(engine, admin, monkeypatch, do):
    monkeypatch.setattr("zzol_relay.dashboard.confirmations._MAX_READ_ROWS", 2)
    for number, replays in enumerate((32_767, 32_766, 32_767, 0), 1):
        add_consumer_dead_letter(engine, number, replays=replays)
    form = fields(search(admin, LIST, "{}"), 'id="letters"') if do == "replay-found" else {}
    preview = admin.query(f"{LIST}/preview", form | {"do": do})
    skips = "This skips 2 events: at the limit of replays"
    assert f"Replay 2 consumer dead letters? {skips}" in words(preview)
    confirm(admin, LIST, preview)
    assert column(engine, REPLAYED) == [2, 4]
