"""The proxy that breaks connections for other tests."""

import socket
import socketserver
import threading
import time

import pytest

from loadtest.harness.proxy import TcpProxy
from tests.support.waiting import wait_until

pytestmark = pytest.mark.load


class Echo(socketserver.ThreadingTCPServer):
    """A server that sends back what it gets, and remembers it. ``ends`` counts the connections that have ended."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), EchoHandler)
        self.got = b""
        self.ends = 0

    def handle_error(self, request, client_address):
        """The proxy may reset connections."""


class EchoHandler(socketserver.BaseRequestHandler):
    server: Echo

    def handle(self):
        while data := self.request.recv(65536):
            self.server.got += data
            self.request.sendall(data)

    def finish(self):
        self.server.ends += 1


@pytest.fixture
def echo():
    with Echo() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def proxy(echo):
    with TcpProxy("127.0.0.1", echo.server_address[1]) as proxy:
        yield proxy


@pytest.fixture
def client(proxy):
    with connect(proxy) as connection:
        yield connection


def connect(proxy):
    return socket.create_connection(("127.0.0.1", proxy.port), 10)


def read(connection, size=1_000_000_000):
    """Read ``size`` bytes, or fewer if the connection is closed before."""
    data = b""
    try:
        while len(data) < size and (chunk := connection.recv(min(65536, size - len(data)))):
            data += chunk
    except ConnectionResetError:
        pass
    return data


def works(connection):
    connection.sendall(b"hello")
    return read(connection, 5) == b"hello"


def test_bytes_pass_both_ways_and_are_counted(proxy, client):
    payload = bytes(range(256)) * 8192
    sender = threading.Thread(target=client.sendall, args=(payload,))
    sender.start()
    assert read(client, len(payload)) == payload
    sender.join()
    proxy.wait_for(lambda proxy: proxy.server_bytes == len(payload))
    assert (proxy.connections, proxy.open, proxy.client_bytes) == (1, 1, len(payload))


def test_a_half_closed_connection_still_gets_its_reply(proxy, client):
    client.sendall(b"last")
    client.shutdown(socket.SHUT_WR)
    assert read(client) == b"last"
    proxy.wait_for(lambda proxy: proxy.open == 0)


@pytest.mark.parametrize("reset", [False, True])
def test_cut_closes_open_connections_but_no_new_ones(proxy, echo, client, reset):
    assert works(client)
    proxy.cut(reset=reset)
    assert read(client) == b""
    wait_until(lambda: echo.ends == 1)
    with connect(proxy) as again:
        assert works(again)
    assert proxy.cuts == 1


@pytest.mark.parametrize(("side", "passed"), [(None, b""), ("client", b""), ("server", b"held")])
def test_a_stall_holds_back_the_bytes_of_one_side_or_both_until_it_ends(proxy, echo, client, side, passed):
    proxy.stall(side)
    client.sendall(b"held")
    client.settimeout(0.1)
    with pytest.raises(TimeoutError):
        client.recv(1)
    wait_until(lambda: echo.got == passed)
    client.settimeout(10)
    proxy.resume()
    assert read(client, 4) == b"held"


def test_a_client_may_leave_during_a_stall(proxy, echo, client):
    proxy.stall("client")
    client.sendall(b"bye")
    client.close()
    proxy.resume()
    wait_until(lambda: (echo.got, echo.ends) == (b"bye", 1))
    proxy.wait_for(lambda proxy: proxy.open == 0)


@pytest.mark.parametrize("count", [0, 5])
def test_a_connection_is_cut_after_exactly_so_many_bytes_of_the_client(proxy, echo, client, count):
    assert works(client)
    proxy.cut_after(client_bytes=count)
    client.sendall(b"0123456789")
    read(client)
    wait_until(lambda: echo.ends == 1)
    assert echo.got == b"hello" + b"0123456789"[:count]
    with connect(proxy) as again:
        assert works(again)


def test_a_connection_is_cut_after_exactly_so_many_bytes_of_the_server(proxy, echo, client):
    proxy.cut_after(server_bytes=3)
    client.sendall(b"0123456789")
    assert read(client) == b"012"
    assert echo.got == b"0123456789"


def test_requests_reach_the_server_even_if_their_replies_are_dropped(proxy, echo, client):
    proxy.drop_replies(after_bytes=5)
    assert works(client)
    client.sendall(b"more")
    assert read(client) == b""
    wait_until(lambda: echo.ends == 1)
    assert echo.got == b"hellomore"
    with connect(proxy) as again:
        assert works(again)


def test_connections_can_stay_open_while_replies_are_dropped(proxy, echo, client):
    proxy.drop_replies(close=False)
    client.sendall(b"gone")
    proxy.wait_for(lambda proxy: proxy.dropped_bytes == 4)
    assert (echo.got, proxy.open) == (b"gone", 1)
    proxy.heal()
    assert works(client)


def test_the_delay_applies_to_each_direction(proxy, client):
    proxy.delay(0.1)
    start = time.monotonic()
    assert works(client)
    assert time.monotonic() - start >= 0.2


def test_refuse_closes_new_connections_but_no_open_ones(proxy, client):
    assert works(client)
    proxy.refuse()
    with connect(proxy) as refused:
        assert read(refused) == b""
    assert works(client)
    assert (proxy.refused, proxy.connections) == (1, 1)


def test_connections_are_closed_if_the_target_does_not_answer():
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        with TcpProxy(*not_listening.getsockname()) as proxy, connect(proxy) as client:
            assert read(client) == b""


def test_a_closed_proxy_raises(proxy, client):
    assert works(client)
    proxy.close()
    assert read(client) == b""
    with pytest.raises(AssertionError, match="closed"):
        proxy.cut()


@pytest.mark.parametrize("silence", [TcpProxy.forget_connections, TcpProxy.go_silent])
def test_a_forgotten_connection_passes_nothing_and_the_server_never_hears_of_its_end(silence, proxy, echo):
    def connect():
        return socket.create_connection(("127.0.0.1", proxy.port), 30)

    with connect() as old:
        proxy.wait_for(lambda _: proxy.connections == 1, 30)
        silence(proxy)
        with connect() as meanwhile:
            proxy.wait_for(lambda _: proxy.connections == 2, 30)
            proxy.heal()
            old.sendall(b"old")
            meanwhile.sendall(b"meanwhile")
            if silence is TcpProxy.forget_connections:
                assert meanwhile.recv(9) == b"meanwhile"
    with connect() as new:
        new.sendall(b"new")
        assert new.recv(3) == b"new"
    working = [b"meanwhile", b"new"] if silence is TcpProxy.forget_connections else [b"new"]
    wait_until(lambda: echo.ends == len(working) and proxy.open == 3 - len(working))
    assert echo.got == b"".join(working)
