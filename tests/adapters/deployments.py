"""Server processes of one kind, with a database and a Redis of their own. The tests of a file share them."""

import itertools
import os
import pickle
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from sqlalchemy import create_engine

from tests.adapters.clients import ChannelsClient, SocketIOClient
from tests.adapters.programs.steps import STREAM, Step, call
from tests.support import evidence
from tests.support.databases import TABLES
from tests.support.losses import wait_until_seen
from tests.support.processes import Child
from tests.support.waiting import MAX_WAIT, wait_until
from tests.support.web import answers
from zzol_relay.embedded import RedisServer, free_port

FLASK = ("threading", "gevent")
SOCKETIO = (*FLASK, "asyncio")
KINDS = (*SOCKETIO, "channels")

_GUNICORN = "from gunicorn.app.wsgiapp import run; run()", "--bind 127.0.0.1:{port} --timeout 300"
_UVICORN = "from uvicorn.main import main; main()", "--port {port} --ws-ping-interval 600 --log-level warning"
_COMMANDS = {
    "threading": (_GUNICORN, "flask_server:app --threads 30"),
    "gevent": (_GUNICORN, "flask_server:app -k gevent"),
    "asyncio": (_UVICORN, "async_server:app"),
    "msgpack": (_UVICORN, "async_server:app"),
    "channels": (_UVICORN, "channels_server:app"),
    "lifespan": (_UVICORN, "channels_with_lifespan:app"),
    "wsgi": (_GUNICORN, "channels_server:wsgi --threads 2"),
}
_SETTINGS = {
    "ZZOL_COMMIT_WAIT": "0.9",
    "ZZOL_POLLER_DELAY": "1",
    "ZZOL_POLL_INTERVAL": "0.25",
    "ZZOL_WAKE": "off",
    "ZZOL_RECONNECT_DELAY_MAX": "0.2",
    "ZZOL_HEARTBEAT_INTERVAL": "1",
}


class Server(NamedTuple):
    process: Child
    port: int


class Deployment:
    def __init__(self, kind, databases, directory, stack):
        self.kind = kind
        self._directory = directory
        self._stack = stack
        self._clients = ExitStack()
        self._numbers = itertools.count()
        self._servers = {}
        url = stack.enter_context(databases.database(databases.server("mariadb"), with_tables=False))
        self.engine = create_engine(url)
        stack.callback(self.engine.dispose)
        TABLES.metadata.create_all(self.engine)
        self.redis = stack.enter_context(RedisServer())
        self.env = _SETTINGS | {
            "KIND": kind,
            "STEPS": str(directory),
            "DATABASE_URL": url,
            "ZZOL_REDIS_URL": self.redis.url,
            "DJANGO_SETTINGS_MODULE": "tests.adapters.programs.settings",
            "XDG_RUNTIME_DIR": str(directory),
        }

    @contextmanager
    def for_test(self):
        """Close the test's clients at its end. If it fails, show the logs of servers that began earlier too."""
        for name, (process, _) in self._servers.items():
            if process.running:
                evidence.keep(f"server {name}", lambda process=process: process.errors if process.running else "")
        with self._clients:
            yield self

    def server(self, name="main", *, kind=None, **env):
        """The server of this name. If it does not run, start it without waiting."""
        if name not in self._servers or not self._servers[name].process.running:
            port = free_port()
            (program, options), application = _COMMANDS[kind or self.kind]
            arguments = f"{options.format(port=port)} tests.adapters.programs.{application}".split()
            process = self._stack.enter_context(Child(program, *arguments, env=os.environ | self.env | env))
            self._servers[name] = Server(process, port)
        return self._servers[name]

    def connect(self, server=None, *, consumer="async", reads=True):
        server = server or self.server()
        answers(*server)
        if self.kind == "channels":
            client = ChannelsClient(server, consumer)
        else:
            client = SocketIOClient(server, uses_msgpack=self.kind == "msgpack")
        self._clients.callback(client.close)
        if reads:
            client.start_reading()
        return client

    def write(self, calls, mode="commit"):
        """Store a step for the programs; returns its number."""
        number = next(self._numbers)
        (self._directory / str(number)).write_bytes(pickle.dumps(Step(calls, mode)))
        return number

    def run(self, client, calls, mode="commit", namespace="/"):
        """Let the client's handler make the calls, and wait for its end."""
        number = self.write(calls, mode)
        client.request(number, namespace)
        if mode == "crash":
            client.server.process.wait_for_line("committed")
            # gunicorn would replace the killed worker.
            client.server.process.close()
        else:
            wait_for_step(client.server.process, number)

    def drain(self, clients, mode="commit", timeout=MAX_WAIT):
        """Wait until the clients have all earlier messages of this mode. That leaves no frame of its own."""
        marker = f"marker-{next(self._numbers)}."
        self.run(clients[0], [self.send(marker)], mode)
        wait_until(lambda: all(client.has_just_got(marker) for client in clients), timeout)
        for client in clients:
            assert marker in str(client.frames.pop())

    @contextmanager
    def outage(self):
        """Redis is killed, and comes back empty."""
        wait_until_seen(self.engine, STREAM)
        self.redis.kill()
        try:
            yield
        finally:
            self.redis.start()

    def send(self, value, room=None):
        """The call that sends a value to a room, or to all clients."""
        if self.kind == "channels":
            return call("group_send", room or "everyone", {"type": "show", "value": value})
        recipient = {} if room is None else {"to": room}
        return call("server_emit" if self.kind in FLASK else "emit", "show", value, **recipient)

    def enter(self, client, room):
        """The call that adds a client to a room."""
        if self.kind == "channels":
            return call("group_add", room, client.id)
        return call("enter_room", room=room, sid=client.id)


class Deployments(ExitStack):
    """One deployment of each kind, made when a test needs it."""

    def __init__(self, databases, tmp_path_factory):
        super().__init__()
        self._databases = databases
        self._tmp_path_factory = tmp_path_factory
        self._by_kind = {}

    def of(self, kind):
        if kind not in self._by_kind:
            self._by_kind[kind] = Deployment(kind, self._databases, self._tmp_path_factory.mktemp(kind), self)
        return self._by_kind[kind]

    def keep_only(self, kind):
        """Stop the other kinds. Idle relays cost memory and CPU."""
        if self._by_kind.keys() - {kind}:
            self.close()
            self._by_kind.clear()


def wait_for_step(process, number):
    assert process.wait_for_line(f"step {number}:") == f"step {number}: done", process.errors[-4000:]
