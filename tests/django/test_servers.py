"""Under each server, commits publish their events and the relay stops in order, without any hooks."""

import json
import signal
import socket
import urllib.error
import urllib.request
from contextlib import suppress

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.requirements import require_module
from tests.support.streams import entries
from tests.support.waiting import wait_until
from zzol_relay.embedded.process import free_port

pytestmark = [pytest.mark.integration, pytest.mark.release, ON_ONE_DATABASE, pytest.mark.usefixtures("project")]

APPLICATION = """
import logging
import os
import sys
import threading

from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction

from zzol_relay.django import record

logging.basicConfig(level="INFO", format="%(process)d %(message)s")
wsgi, asgi = get_wsgi_application(), get_asgi_application()
# The worst case for a server that forks afterwards: the relay is used before.
transaction.atomic(record)("room:loaded", "t")
if "uwsgi" in sys.modules:
    # A worker would hang if it were forked while another thread holds the GIL.
    assert threading.active_count() == 1, threading.enumerate()
connection.close()

if "CELERY_BROKER_URL" in os.environ:
    from celery import Celery

    celery = Celery(changes={"worker_hijack_root_logger": False})

    @celery.task
    @transaction.atomic
    def task(name):
        record(f"room:{name}", "t", {"pid": os.getpid()})
"""
PUBLISHED_BY = "SELECT published_by FROM zzol_outbox_event WHERE channel <> 'room:loaded'"
GUNICORN = "from gunicorn.app.wsgiapp import run; run()"
SERVERS = {
    "gunicorn": (GUNICORN, "--bind {address} --threads 2 application:wsgi"),
    "gunicorn --preload": (GUNICORN, "--bind {address} --workers 2 --preload application:wsgi"),
    "uwsgi": (
        "import pyuwsgi; pyuwsgi.run()",
        "--http-socket {address} --master --processes 2 --die-on-term --need-app --module application:wsgi",
    ),
    "uvicorn": ("from uvicorn import main; main()", "--port {port} application:asgi"),
}


@pytest.fixture
def start(run_child, django_env, tmp_path):
    """Nobody polls, so an event that its commit does not publish never arrives."""
    (tmp_path / "application.py").write_text(APPLICATION)
    setting = json.dumps({"worker": False, "commit_wait": 9, "poller_delay": 10, "redis_timeout": 10})
    env = django_env | {"RELAY_SETTING": setting, "XDG_RUNTIME_DIR": str(tmp_path)}
    path = f"import sys; sys.path.append({str(tmp_path)!r}); "
    return lambda code, arguments, **more: run_child(path + code, *arguments.split(), **env, **more)


def stop(server, pids, engine):
    server.kill(signal.SIGTERM)
    server.wait(30)
    assert [pid for pid in pids if f"{pid} relay stopped" not in server.errors] == [], server.errors
    assert set(column(engine, PUBLISHED_BY)) == {"after_commit"}
    assert "Traceback" not in server.errors


@pytest.mark.parametrize("name", SERVERS)
def test_a_web_server(name, start, engine, redis_client):
    if name == "uwsgi":
        require_module("pyuwsgi")
    port = free_port()
    code, arguments = SERVERS[name]
    server = start(code, arguments.format(port=port, address=f"127.0.0.1:{port}"))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def order(room):
        try:
            with opener.open(f"http://127.0.0.1:{port}/atomic/{room}", timeout=20) as response:
                return json.load(response)["pid"]
        except TimeoutError:
            pytest.fail(server.errors)

    def answers():
        assert server.running, server.errors
        with suppress(urllib.error.URLError):
            return pids.add(order("first")) is None

    pids = set()
    wait_until(answers, 60)
    if name == "gunicorn --preload":
        # A worker that is still booting would miss SIGTERM. One waits for this request, so the other takes the next.
        with socket.create_connection(("127.0.0.1", port)):
            pids.add(order("second"))
    for number in range(6):
        pids.add(order(number))
        assert entries(redis_client)[-1].subject == f"room:{number}"
    if name == "uwsgi":
        # It logs a request when it is done with it. A worker that gets SIGTERM before runs no exit handlers.
        wait_until(lambda: all(f"GET /atomic/{room} " in server.errors for room in ("first", *range(6))))
    if name == "uvicorn":
        wait_until(lambda: set(column(engine, PUBLISHED_BY)) == {"after_commit"})
    else:
        stop(server, pids, engine)


def test_celery_with_the_prefork_pool(start, engine, redis_server, redis_client):
    server = start(
        "from application import celery, task; [task.delay(n) for n in range(6)]; celery.worker_main(sys.argv[1:])",
        "worker --concurrency 2 --loglevel INFO --without-mingle --without-gossip --without-heartbeat",
        CELERY_BROKER_URL=f"redis://127.0.0.1:{redis_server.port}/1",
        C_FORCE_ROOT="1",
    )
    wait_until(lambda: len(entries(redis_client)) == 7 or not server.running, 60)
    pids = {entry.data["pid"] for entry in entries(redis_client)[1:]}
    assert pids, server.errors
    assert server.pid not in pids
    stop(server, pids, engine)
