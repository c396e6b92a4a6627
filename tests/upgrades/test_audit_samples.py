"""Samples of audit entries, as literal bytes. Never edit a sample: users' databases contain such rows."""

import pytest

from tests.dashboard.forms import words
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute

pytestmark = [pytest.mark.upgrades, ON_ONE_DATABASE]

EVENT_ID = "5edf712d-b35b-c100-6ade-88a556354da3"
ENTRIES = [
    ("block", 1, b'{"user":"eve","channel":"room:A","until":"2027-02-04 06:00:00 UTC"}'),
    ("unblock", 1, b'{"user":"joe"}'),
    (
        "consumer-replay",
        2,
        b'{"event_ids":["5edf712d-b35b-c100-6ade-88a556354da3","0b7e4d21-c9a8-5f36-e3a9-167cd04b82f5"],'
        b'"ids":[17,18,19],"job":"5f0c1e9a7b3d2c485f0c1e9a","channel":"orders:A","letters":'
        b'[{"consumer":"billing","type":"paid","cause":"KeyError at app.py:21 in pay","count":2}],"skipped":1}',
    ),
]
WITH_OLDER_LETTERS = (
    b'{"ids":[17,18],"older_letters_included":1,"filter":{"error":"iban"},"job":"0b7e4d21c9a85f36e3a9167c",'
    b'"channel":"orders:A","letters":[{"consumer":"billing","type":"paid","cause":"KeyError","count":2}]}'
)
LETTERS = "2 paid for billing (KeyError at app.py:21 in pay)"


def add(engine, action, affected, detail):
    execute(
        engine,
        "INSERT INTO zzol_relay_audit (at, actor, action, affected, detail)"
        " VALUES ('2027-01-05 06:00:00', 'ann', :action, :affected, :detail)",
        action=action,
        affected=affected,
        detail=detail,
    )


@pytest.fixture(autouse=True)
def samples(relay_tables, engine):
    for entry in ENTRIES:
        add(engine, *entry)


def test_the_dashboard_shows_the_details(admin):
    page = admin.get("/audit")
    assert "user evechannel room:Auntil 2027-02-04 06:00:00 UTC" in words(page)
    assert "user joe" in words(page)
    assert LETTERS in words(page)
    assert "first channel orders:Askipped 1" in words(page)
    assert 'href="/jobs/5f0c1e9a7b3d2c485f0c1e9a"' in page.text
    assert LETTERS in words(admin.get(f"/audit?event={EVENT_ID}"))


def test_a_replay_that_included_older_letters(admin, engine, database_url):
    add(engine, "consumer-replay", 2, WITH_OLDER_LETTERS)
    page = words(admin.get("/audit"))
    assert "older letters included 1" in page
    assert 'error contains "iban"' in page
    newest = run_cli("--database-url", database_url, "dead-letters", "audit").rows[1]
    assert "2 paid for billing (KeyError)" in newest[-1]


def test_the_command_line_shows_the_details(database_url):
    rows = run_cli("--database-url", database_url, "dead-letters", "audit").rows
    assert [row[2:] for row in rows[1:]] == [
        ["consumer-replay", "2", f"{EVENT_ID} and 1 more (first in orders:A): {LETTERS}; 1 skipped"],
        ["unblock", "1", '{"user":"joe"}'],
        ["block", "1", '{"user":"eve","channel":"room:A","until":"2027-02-04 06:00:00 UTC"}'],
    ]
