"""The mail consumer of the manual survives an outage and a deploy, and the dashboard shows each failure."""

import json
import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from sqlalchemy.orm import Session

from tests.support.cli import WORKER, run_cli
from tests.support.dashboard import Visitor, served
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, Stream

pytestmark = [pytest.mark.docs, pytest.mark.release]


@pytest.fixture
def mail_service():
    """It answers with ``status``, except to an address that is a status itself. ``sent`` has the subjects."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            mail = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status = int(mail["to"]) if mail["to"].isdigit() else server.status
            if status == 200:
                server.sent.append(mail["subject"])
            self.send_response(status)
            self.end_headers()

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.status, server.sent = 503, []
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


def test_mails_survive_an_outage_and_a_deploy(page, run_program, mail_service, engine, redis_server, make_relay):
    manual = page("guides/consumers.md")
    manual.programs["mails.py"] = manual.programs["mails.py"].replace(":8025", f":{mail_service.server_port}")
    env = {"ZZOL_DATABASE_URL": engine.url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    assert run_cli("migrate", **env).code == 0
    application = make_relay(engine, [Stream(name="orders", groups=True)], worker=False)
    with Session(engine) as session, session.begin():
        refused = application.record(session, "orders:refused", "paid", {"email": "422"})
        application.record(session, "orders:broken", "paid", {"email": "400"})
        for number in range(10):
            application.record(session, f"orders:{number}", "paid", {"email": "ann@example.com"})

    def start_worker():
        return run_program(manual, WORKER, "worker", "mails:relay", ZZOL_RETRY_DELAY="0.01", **env)

    def each_has_waited(times):
        return [each.attempts >= times for each in application.retries.list()] == 10 * [True]

    old = start_worker()
    wait_until(lambda: each_has_waited(1) and application.consumer_dead_letters.count())
    with served(application.dashboard(no_auth=True)) as port:
        visitor = Visitor(port)
        assert "Consumer mails has 10 events waiting because its handler asked" in visitor.get("/").text
        assert "the mail service answers 503" in visitor.get("/retries").text
        assert "HTTP Error" in visitor.get("/consumer-dead-letters").text
        wait_until(lambda: "refuses the address" in visitor.get(f"/events/{refused.event_id}").text)

    old.kill(signal.SIGTERM)
    assert old.wait() == 0
    start_worker()
    wait_until(lambda: each_has_waited(2))
    mail_service.status = 200
    application.retries.retry(DeadLetterFilter())
    wait_until(lambda: application.retries.list() == [])
    assert sorted(mail_service.sent) == [f"Order {number} is paid" for number in range(10)]
    assert application.consumer_dead_letters.count() == 1
