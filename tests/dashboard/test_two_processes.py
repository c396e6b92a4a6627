"""Two dashboards that share only the database and Redis, as behind a load balancer."""

import re
import signal
from unittest import mock

import pytest
from sqlalchemy.exc import OperationalError

from tests.support.cli import WORKER
from tests.support.dashboard import PASSWORD, READONLY, resume_form
from tests.support.dashboard_jobs import RoundRobin, admin_of, blocked_discard, stop_path, wait_for_state
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import add_consumer_dead_letter, column, execute, make_dead, record
from tests.support.streams import statuses
from tests.support.undone import add_undone
from zzol_relay.base.database.audit import AuditStore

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
    assert column(engine, "SELECT COUNT(*) FROM zzol_relay_audit WHERE action = 'job-stop-request'") == [1]


def test_a_job_has_a_page_before_its_first_batch_and_a_late_stop_claims_nothing(producer, engine, admin, other):
    with blocked_discard(producer, engine, admin, count=2, after=0) as place:
        page = other.get(place)
        assert (page.status, "Discard 2 dead letters" in page.text) == (200, True)
        other.post(stop_path(page), {})
    for each in (admin, other):
        assert "finished before the request took effect" in wait_for_state(each, place, "done")


def test_job_records_are_no_entries_of_the_audit_log(producer, engine, admin, other):
    with blocked_discard(producer, engine, admin, count=1, after=0) as place:
        (letter,) = producer.dead_letters.list()
        other.post(f"{place}/request-stop", {})
    wait_for_state(other, place, "done")
    (entry,) = producer.dead_letters.audit()
    assert producer.dead_letters.audit(1) == [entry]
    history = producer.events.history(letter.event_id, audited=1)
    assert (history.audit, history.audit_complete) == ([entry], True)
    assert "job-" not in other.get("/audit").text


@pytest.mark.release
def test_a_job_whose_process_was_killed_is_never_called_done_or_stopped(producer, engine, process, other, monkeypatch):
    with blocked_discard(producer, engine, admin_of(process)) as place:
        execute(engine, "UPDATE zzol_relay_audit SET at = at - INTERVAL 1 HOUR WHERE action = 'job-start'")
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
    assert admin.post("/jobs/0-abcdefabcdef/request-stop", {}).status == 409
    assert admin.post("/jobs/nonsense/request-stop", {}).status == 404


@pytest.fixture
def refuse(monkeypatch):
    """``refuse(*actions)`` lets writes of these job records fail as in an outage."""
    write = AuditStore.write

    def refuse(*actions):
        def failing(self, **entry):
            if entry["action"] in actions:
                raise OperationalError("INSERT", None, Exception(2013, "Lost connection"))
            write(self, **entry)

        monkeypatch.setattr(AuditStore, "write", failing)

    return refuse


def test_records_that_cannot_be_stored_give_no_false_success_and_block_no_job(producer, engine, admin, other, refuse):
    form = {"do": "discard-matching", "expected": "1"}
    refuse("job-start")
    assert admin.post("/dead-letters/act", form).status == 503
    refuse("job-stop-request", "job-end")
    with blocked_discard(producer, engine, admin) as place:
        assert other.post(f"{place}/request-stop", {}).status == 503
        assert admin.post(f"{place}/request-stop", {}).status == 303
    wait_for_state(admin, place, "stopped")
    refuse()
    wait_for_state(other, admin.post("/dead-letters/act", form).place, "done")


def test_the_other_dashboard_shows_that_a_job_failed(admin, other, monkeypatch):
    monkeypatch.setattr("zzol_relay.dead_letters.api.FailedEvents._move", mock.Mock(side_effect=KeyError))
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
        preview = visitor.post(f"/{path}/preview", {"do": f"{action}-matching"})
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
    preview = admin.post("/dead-letters/preview", {"do": "discard-matching"}).text
    form = dict(re.findall(r'type="hidden" name="(do|expected|at)" value="([^"]+)"', preview))
    wait_for_state(admin, admin.post("/dead-letters/act", form).place, "done")
    record(producer, engine, count=2)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER' WHERE status = 'PENDING'")
    wait_for_state(other, other.post("/dead-letters/act", form).place, "done")
    assert statuses(engine) == {"DISCARDED": 2, "DEAD_LETTER": 2}
