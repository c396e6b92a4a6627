"""The host ``::`` is IPv6 only, and ``*`` is IPv4 and IPv6."""

import contextlib
import errno
import http.client
import socket

import pytest

from tests.support.cli import WORKER
from tests.support.dashboard import PASSWORD
from tests.support.server import KEYS, Server, line_with
from tests.support.waiting import MAX_WAIT
from zzol_relay import ConfigurationError
from zzol_relay.base.listening import listen

LOOPBACK = ("127.0.0.1", "::1")


@pytest.fixture
def ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this system has no IPv6")


def status(host, port, path):
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=MAX_WAIT)) as connection:
        connection.request("GET", path)
        with connection.getresponse() as response:
            return response.status


def fail_ipv6_once(monkeypatch, code):
    create_server = socket.create_server
    errors = [OSError(code, "cannot bind")]

    def create(address, family):
        if family == socket.AF_INET6 and errors:
            raise errors.pop()
        return create_server(address, family=family)

    monkeypatch.setattr(socket, "create_server", create)


@pytest.mark.release
@pytest.mark.slow
def test_serve_and_its_probes_answer_on_both(ipv6, cli_env, tmp_path):
    env = cli_env | KEYS | {"ZZOL_DATABASE_URL": f"sqlite:///{tmp_path}/served.db", "ZZOL_PROBE_PORT": "0"}
    with Server("--migrate", "--stream", "room", "--host", "*", **env) as server:
        probe_port = int(line_with(server, "serving the probes").partition("port=")[2].split()[0])
        assert {status(host, port, "/live") for host in LOOPBACK for port in (server.port, probe_port)} == {200}


@pytest.mark.release
def test_the_dashboard_answers_on_both(ipv6, sqlite_engine, cli_env, run_child):
    child = run_child(WORKER, "dashboard", "--host", "*", "--port", "0", ZZOL_DASHBOARD_PASSWORD=PASSWORD, **cli_env)
    port = int(child.wait_for_line("http://").rpartition(":")[2].strip("/"))
    assert {status(host, port, "/login") for host in LOOPBACK} == {200}


@pytest.mark.parametrize(("host", "warns"), [("::", True), ("::0", True), ("::1", False), ("*", False)])
def test_an_ipv6_socket_takes_no_ipv4_and_the_wildcard_says_so(ipv6, caplog, host, warns):
    with listen(host, 0) as sockets:
        assert sockets[-1].getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    assert ("IPv6 only" in caplog.text) == warns


def test_without_ipv6_it_listens_on_ipv4(monkeypatch):
    fail_ipv6_once(monkeypatch, errno.EAFNOSUPPORT)
    with listen("*", 0) as sockets:
        assert [each.family for each in sockets] == [socket.AF_INET]


def test_port_0_finds_a_port_that_is_free_for_both(ipv6, monkeypatch):
    fail_ipv6_once(monkeypatch, errno.EADDRINUSE)
    with listen("*", 0) as (first, second):
        assert first.getsockname()[1] == second.getsockname()[1]


def test_a_port_in_use_for_ipv6_is_an_error(ipv6):
    with listen("::1", 0) as (taken,):
        port = taken.getsockname()[1]
        with pytest.raises(ConfigurationError, match="in use"), listen("*", port):
            pass
