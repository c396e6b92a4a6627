"""Two dashboards that share only the database and Redis, as behind a load balancer."""

import re
import signal
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from sqlalchemy import Engine, event
from sqlalchemy.exc import OperationalError

from tests.dashboard.forms import LIST, fields, listed
from tests.support.cli import WORKER
from tests.support.dashboard import PASSWORD, READONLY, resume_form
from tests.support.dashboard_jobs import RoundRobin, admin_of, blocked_discard, stop_path, wait_for_state
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import add_consumer_dead_letter, column, execute, make_dead, record
from tests.support.streams import statuses
from tests.support.undone import add_undone
from zzol_relay.base.database.audit import AuditStore
from zzol_relay.dashboard.searches import SEARCH_COOKIE

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE, pytest.mark.extended]


@pytest.fixture(autouse=True)
def long_record_wait(monkeypatch):
    for module in ("jobs", "job_pages"):
        monkeypatch.setattr(f"zzol_relay.dashboard.{module}.RECORD_WAIT_SECONDS", 30.0)


@pytest.fixture
def other(visit, worker):
    visitor = visit(worker, token=None)
    visitor.log_in(name="bob")
    return visitor


@pytest.fixture
def process(run_child, database_url, redis_server):
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url, "ZZOL_DASHBOARD_PASSWORD": PASSWORD}
    return run_child(WORKER, "dashboard", "--port", "0", ZZOL_DASHBOARD_READONLY_PASSWORD=READONLY, **env)


@pytest.mark.parametrize("through", ["admin", "other"])
def test_either_dashboard_stops_a_job(producer, engine, admin, other, through, request):
    with blocked_discard(producer, engine, admin) as place:
        path = stop_path(admin.get(place))
        for _ in range(2):
            assert request.getfixturevalue(through).post(path, {}).place == place
        waiting = [each.get(place).text for each in (admin, other)]
    for each in (admin, other):
        assert "Stopped after 1,000 events" in wait_for_state(each, place, "stopped")
    assert statuses(engine) == {"DISCARDED": 1000, "DEAD_LETTER": 1}
    assert all("not confirmed" in page and "Stopped" not in page for page in waiting)
    assert column(engine, "SELECT stop_requested_by FROM zzol_relay_job") == [
        f"{'ann' if through == 'admin' else 'bob'} (dashboard)"
    ]


def test_a_job_has_a_page_before_its_first_batch_and_a_late_stop_claims_nothing(producer, engine, admin, other):
    with blocked_discard(producer, engine, admin, count=2, after=0) as place:
        page = other.get(place)
        assert (page.status, "Discard 2 dead letters" in page.text) == (200, True)
        other.post(stop_path(page), {})
    for each in (admin, other):
        assert "finished before the request took effect" in wait_for_state(each, place, "done")


def test_the_job_records_of_release_1_11_are_no_entries_of_the_audit_log(producer, engine, database, admin):
    (recorded,) = record(producer, engine)
    audit = AuditStore(database)
    audit.write(actor="job 0-abcdefabcdef", action="job-start", affected=0, detail={"title": "Discard 1 dead letter"})
    audit.write(actor="ann", action="discard", affected=1, detail={"event_ids": [recorded.event_id], "tag": "0-a"})
    audit.write(actor="job 0-abcdefabcdef", action="job-end", affected=0, detail={"state": "done"})
    (entry,) = producer.dead_letters.audit()
    history = producer.events.history(recorded.event_id, audited=1)
    assert (history.audit, history.audit_complete) == ([entry], True)
    page = admin.get("/audit").text
    assert ("job-" in page, "outcome not recorded" in page) == (False, True)
    assert "outcome not recorded" in admin.get("/jobs/0-abcdefabcdef").text


@pytest.mark.release
def test_a_job_whose_process_was_killed_is_never_called_done_or_stopped(producer, engine, process, other, monkeypatch):
    with blocked_discard(producer, engine, admin_of(process)) as place:
        execute(engine, "UPDATE zzol_relay_job SET started_at = started_at - INTERVAL 1 HOUR")
        assert 'data-state="running"' in other.get(place).text
        process.kill(signal.SIGKILL)
        process.wait()
    monkeypatch.setattr("zzol_relay.dashboard.job_pages._STALLED_AFTER_SECONDS", 0.0)
    page = other.get(other.post(f"{place}/request-stop", {}).place).text
    assert ('data-state="stalled"' in page, "not confirmed" in page) == (True, True)
    assert not re.search("Done|Stopped|Running", page)
    rest = other.post("/dead-letters/act", {"do": "discard-matching", "expected": "501"})
    wait_for_state(other, rest.place, "done")
    assert statuses(engine) == {"DISCARDED": 1001}


def test_a_stop_of_an_unknown_job_is_refused(admin):
    assert admin.post(f"/jobs/{24 * '0'}/request-stop", {}).status == 404
    assert admin.post("/jobs/nonsense/request-stop", {}).status == 404


@pytest.fixture
def refuse():
    """``refuse(*statements)`` lets the statements that start like this fail as in an outage."""
    refused = []

    def check(connection, cursor, statement, *rest):
        if statement.replace(f"{connection.engine.url.database}.", "").startswith(tuple(refused)):
            raise OperationalError("INSERT", None, Exception(2013, "Lost connection"))

    def refuse(*statements):
        refused[:] = statements

    event.listen(Engine, "before_cursor_execute", check)
    yield refuse
    event.remove(Engine, "before_cursor_execute", check)


def test_records_that_cannot_be_stored_give_no_false_success_and_block_no_job(producer, engine, admin, other, refuse):
    form = {"do": "discard-matching", "expected": "1"}
    refuse("INSERT INTO zzol_relay_job ")
    assert admin.post("/dead-letters/act", form).status == 503
    refuse("UPDATE zzol_relay_job SET stop_requested_by", "UPDATE zzol_relay_job SET state")
    with blocked_discard(producer, engine, admin) as place:
        assert other.post(f"{place}/request-stop", {}).status == 503
        assert admin.post(f"{place}/request-stop", {}).status == 303
    wait_for_state(admin, place, "stopped")
    refuse()
    wait_for_state(other, admin.post("/dead-letters/act", form).place, "done")


def test_the_other_dashboard_shows_that_a_job_failed(admin, other, monkeypatch):
    monkeypatch.setattr("zzol_relay.dead_letters.sql.failure_list.FailureList.move", mock.Mock(side_effect=KeyError))
    begun = admin.post("/dead-letters/act", {"do": "replay-matching", "expected": "1"})
    assert "Failed (KeyError) after 0" in wait_for_state(other, begun.place, "failed")


def test_the_main_actions_work_with_each_request_going_to_the_other_process(producer, engine, process, other):
    visitor = RoundRobin(admin_of(process).port, other.port)

    def submit(path, form):
        answer = visitor.post(path, form)
        assert answer.status == 303, answer.text
        assert visitor.get(answer.place).status == 200
        return answer.place

    def run_job(path, action):
        preview = visitor.query(f"/{path}/preview", {"do": f"{action}-matching"})
        fields = re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)">', preview.text.partition("/act")[2])
        wait_for_state(visitor, submit(f"/{path}/act", fields), "done")

    submit("/login", {"name": "ann", "password": PASSWORD, "next": "/"})
    record(producer, engine)
    producer.beat()
    for number, action in enumerate(("replay", "discard"), 1):
        make_dead(engine)
        run_job("dead-letters", action)
        add_consumer_dead_letter(engine, number)
        run_job("consumer-dead-letters", action)
    record(producer, engine, "B")
    execute(engine, "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS' WHERE status = 'PENDING'")
    producer.recover()
    run_job("retries", "retry")
    run_job("retries", "discard")
    add_undone(engine, 1)
    run_job("undone", "discard")
    submit("/pauses/pause", {"subject": "stream:room", "reason": "deploy"})
    submit("/pauses/resume", resume_form(visitor))
    done = [(entry.action, entry.affected) for entry in reversed(producer.dead_letters.audit())]
    actions = ["replay", "consumer-replay", "discard", "consumer-discard"]
    actions += ["retries-retry", "retries-discard", "undone-discard", "pause", "resume"]
    assert done == [(action, 1) for action in actions]
    submit("/logout", {})
    assert [visitor.get("/").status for _ in range(2)] == [303, 303]


def test_a_confirmation_that_is_sent_again_spares_newer_dead_letters(producer, engine, admin, other):
    record(producer, engine, count=2)
    make_dead(engine)
    preview = admin.query("/dead-letters/preview", {"do": "discard-matching"}).text
    form = dict(re.findall(r'type="hidden" name="(do|expected|at)" value="([^"]+)"', preview))
    wait_for_state(admin, admin.post("/dead-letters/act", form).place, "done")
    record(producer, engine, count=2)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER' WHERE status = 'PENDING'")
    wait_for_state(other, other.post("/dead-letters/act", form).place, "done")
    assert statuses(engine) == {"DISCARDED": 2, "DEAD_LETTER": 2}


def test_a_confirmation_that_reaches_both_processes_at_once_starts_one_job(producer, engine, admin, other):
    record(producer, engine, count=3)
    make_dead(engine)
    form = fields(admin.query("/dead-letters/preview", {"do": "replay-matching"}), '/act"')
    with ThreadPoolExecutor() as pool:
        places = set(pool.map(lambda each: each.post("/dead-letters/act", form).place, (admin, other) * 2))
    assert places == {f"/jobs/{form['job']}"}
    for each in (admin, other):
        assert "Skipped" not in wait_for_state(each, f"/jobs/{form['job']}", "done")
    assert [entry.affected for entry in producer.dead_letters.audit()] == [3]


def test_a_payload_search_continues_in_the_other_process(engine, admin, other):
    add_consumer_dead_letter(engine, 1)
    place = admin.post(LIST, {"payload": "{}"}).place
    assert ("has expired" in other.get(place).text, listed(other.get(place))) == (True, [])
    assert other.get(f"{LIST}/preview?do=discard-found&{place.partition('?')[2]}").status == 410
    other.cookies[SEARCH_COOKIE] = admin.cookies[SEARCH_COOKIE]
    assert listed(other.get(place)) == [1]
    admin.post("/logout", {})
    assert admin.cookies == {}
