"""Generated calls go through the framework's own API and through ours. Each client gets the same frames."""

from contextlib import nullcontext

import pytest
import socketio

from tests.adapters.deployments import KINDS, Deployments
from tests.adapters.programs.steps import call
from tests.adapters.scripts import Turn, script_of
from tests.support.waiting import MAX_WAIT, wait_until
from tests.support.web import answers

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SEED = 97
CLIENTS = 4
SCENARIOS = ("one-process", "two-processes", "redis-killed", "sender-killed")
CASES = [
    pytest.param(kind, scenario, marks=[pytest.mark.release] if kind == "gevent" else [])
    for kind in KINDS
    for scenario in SCENARIOS
]


@pytest.fixture(scope="module")
def deployments(_databases, tmp_path_factory):
    with Deployments(_databases, tmp_path_factory) as deployments:
        yield deployments


@pytest.fixture
def deployment(kind, deployments):
    deployments.keep_only(kind)
    with deployments.of(kind).for_test() as deployment:
        yield deployment


@pytest.fixture(scope="module")
def native_frames():
    """What the clients get from the framework's own API, by kind."""
    return {}


def play(deployment, servers, scenario):
    """Play the script with new clients, which are spread over the servers. Returns the frames of each."""
    is_native = scenario == "native"
    consumer = "native" if is_native else "async"
    clients = [deployment.connect(servers[number % len(servers)], consumer=consumer) for number in range(CLIENTS)]
    script = script_of(deployment.kind, SEED, clients)

    def run(turns):
        for client, calls, mode, namespace in turns:
            if not is_native:
                deployment.run(client, calls, mode, namespace)
            elif mode != "rollback":
                deployment.run(client, calls, "native", namespace)

    def drain(mode="commit"):
        deployment.drain(clients, "native" if is_native else mode)

    # A process that had no client in the last test may still have been forwarding its events.
    drain()
    for client in clients:
        client.frames.clear()

    run(script.round())
    drain()

    turns = script.round()
    run(turns[:-8])
    with deployment.outage() if scenario == "redis-killed" else nullcontext():
        run(turns[-8:-3])
    run(turns[-3:])
    drain()

    turns = script.round()
    each_value = [deployment.send(value) for value in script.values]
    run(turns[:-3])
    if scenario == "sender-killed":
        run([Turn(deployment.connect(), each_value, "crash")])
    else:
        run([Turn(clients[0], each_value)])
    run(turns[-3:])
    drain()

    run(script.round())
    drain()
    if deployment.kind == "channels":
        run(script.direct_round())
        drain("direct")
    for client in clients:
        client.close()
    return [client.frames for client in clients]


@pytest.mark.parametrize("kind", ["threading"])
def test_the_client_of_python_socketio_gets_the_arguments(deployment):
    arguments = ("한글", None, {"picture": b"\0\xff"}, [1.5])
    received = []
    client = socketio.Client(reconnection=False, request_timeout=MAX_WAIT)
    client.on("game over", lambda *arguments: received.append(arguments), namespace="/chat")
    # The client would handle each frame on a new thread, so an attachment could pass its packet.
    trigger = client.eio._trigger_event
    client.eio._trigger_event = lambda *arguments, **_: trigger(*arguments, run_async=False)
    server = deployment.server()
    answers(*server)
    client.connect(f"http://127.0.0.1:{server.port}", transports=["websocket"], wait_timeout=MAX_WAIT)
    try:
        client.call("run", deployment.write([call("emit", "game over", "never")], "rollback"), "/chat")
        client.call("run", deployment.write([call("emit", "game over", arguments)]), "/chat")
        wait_until(lambda: received)
    finally:
        client.disconnect()
    assert received == [arguments]


@pytest.mark.parametrize(("kind", "scenario"), [*CASES, ("msgpack", "one-process")])
def test_clients_get_the_same_frames_as_from_the_native_api(kind, scenario, deployment, native_frames):
    """The main process is the native side, and the sender that dies. The two others share Socket.IO's message queue."""
    servers = [deployment.server()]
    if kind not in native_frames:
        native_frames[kind] = play(deployment, servers, "native")
    expected = native_frames[kind]
    assert min(map(len, expected)) > 60
    assert len(set(map(tuple, expected))) == CLIENTS
    if scenario != "one-process":
        servers = [deployment.server(name, MESSAGE_QUEUE=deployment.redis.url) for name in ("first", "second")]

    received = play(deployment, servers, scenario)

    for ours, native in zip(received, expected, strict=True):
        assert ours == native
    for server in servers:
        assert "could not forward" not in server.process.errors
