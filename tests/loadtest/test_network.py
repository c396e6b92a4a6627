"""The network in which tests drop packets."""

import os
import socket

import pytest

from tests.support.network import own_network

pytestmark = pytest.mark.load


def ping(connection, timeout=30):
    connection.settimeout(timeout)
    connection.sendall(b"PING\r\n")
    return connection.recv(100)


def test_forgotten_connections_time_out_and_new_ones_work(redis_server):
    address = ("127.0.0.1", redis_server.port)
    with own_network() as network:
        network.reach(redis_server.port)
        with socket.create_connection(address) as old:
            assert ping(old) == b"+PONG\r\n"
            network.forget_connections(redis_server.port)
            # Only TCP's own timeout has this message. It does not fire behind a proxy.
            old.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 300)
            with pytest.raises(TimeoutError, match="Connection timed out"):
                ping(old)
        with socket.create_connection(address) as new:
            assert ping(new) == b"+PONG\r\n"


def test_a_dropped_port_is_silent_until_it_is_healed(redis_server):
    address = ("127.0.0.1", redis_server.port)
    home = os.readlink("/proc/thread-self/ns/net")
    with own_network() as network:
        network.reach(redis_server.port)
        with socket.create_connection(address) as connection:
            network.drop(redis_server.port)
            with pytest.raises(TimeoutError):
                socket.create_connection(address, 0.2)
            with pytest.raises(TimeoutError):
                ping(connection, 0.2)
            network.heal()
            connection.settimeout(30)
            assert connection.recv(100) == b"+PONG\r\n"
    assert os.readlink("/proc/thread-self/ns/net") == home
