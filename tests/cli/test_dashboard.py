"""``zzol-relay dashboard`` serves the dashboard, and asks for a password."""

import re
import signal
import socket

import pytest

from tests.support.cli import WORKER, run_cli
from tests.support.dashboard import PASSWORD, READONLY, Visitor
from tests.support.waiting import MAX_WAIT


@pytest.mark.release
def test_password_prefix_and_port(sqlite_engine, cli_env, run_child, tmp_path):
    file = tmp_path / "password"
    file.write_text(f"{PASSWORD}\n")
    env = cli_env | {"ZZOL_DASHBOARD_PASSWORD_FILE": str(file), "ZZOL_DASHBOARD_READONLY_PASSWORD": READONLY}
    child = run_child(WORKER, "dashboard", "--port", "0", "--prefix", "/outbox", "--hide-type", "t", **env)
    port = int(re.findall(r":(\d+)/outbox/$", child.wait_for_line("http://127.0.0.1:"))[0])
    visitor = Visitor(port, "/outbox")
    assert visitor.get("/").status == 303
    assert visitor.log_in(READONLY).status == 303
    assert "read-only" in visitor.get("/").text
    taken = run_cli("dashboard", "--port", str(port), **env)
    assert (taken.code, f"port {port}" in taken.err) == (2, True)
    child.kill(signal.SIGTERM)
    assert child.wait() == 0
    assert PASSWORD not in "".join(child.lines)


def test_without_a_password_it_answers_only_this_machine(sqlite_engine, cli_env, run_child):
    refused = run_cli("dashboard", "--port", "0", **cli_env)
    assert (refused.code, "ZZOL_DASHBOARD_PASSWORD" in refused.err) == (2, True)
    assert run_cli("dashboard", "--prefix", "outbox", **cli_env).code == 2
    child = run_child(WORKER, "dashboard", "--port", "0", "--no-auth", **cli_env)
    port = int(child.wait_for_line("http://127.0.0.1:").rpartition(":")[2].strip("/"))
    visitor = Visitor(port)
    assert visitor.get("/").status == 200
    assert visitor.get("/", Host="evil.example").status == 421
    assert visitor.get("/", **{"X-Login": "x" * 60_000}).status == 200
    with socket.create_connection(("127.0.0.1", port), timeout=MAX_WAIT) as too_long:
        too_long.sendall(b"GET / HTTP/1.1\r\nCookie: ".ljust(65_537, b"x"))
        assert too_long.recv(12) == b"HTTP/1.1 400"
    child.kill(signal.SIGINT)
    assert child.wait() == 0
