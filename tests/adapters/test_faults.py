"""The adapters in real servers: closed rooms, a backlog, stuck sockets, and each place that Django code sends from."""

import base64
import signal

import msgpack
import pytest
from sqlalchemy.orm import Session

from tests.adapters.deployments import SOCKETIO, Deployments, wait_for_step
from tests.adapters.programs.steps import STREAM, call
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from tests.support.web import answers, request
from zzol_relay import Event, Relay, Settings, Stream

pytestmark = [pytest.mark.integration, pytest.mark.slow]

GAMES = 100
BACKLOG = 20_000
SENT_BY_SERVER = 500
"""The test records the rest of the backlog in bulk, because single calls take several times as long."""
MANAGE = "from django.core.management import execute_from_command_line; execute_from_command_line()"


@pytest.fixture(scope="module")
def deployments(_databases, tmp_path_factory):
    with Deployments(_databases, tmp_path_factory) as deployments:
        yield deployments


@pytest.fixture
def deployment(kind, deployments):
    with deployments.of(kind).for_test() as deployment:
        yield deployment


@pytest.mark.parametrize("kind", SOCKETIO)
def test_game_over_arrives_before_its_room_closes_and_a_rematch_reuses_the_room(deployment):
    clients = [deployment.connect() for _ in range(3)]
    host, *guests = clients
    expected = {client: [] for client in clients}
    for game in range(GAMES):
        players = [host, guests[game % 2]]
        joins = [deployment.enter(player, "table") for player in players]
        end = [deployment.send(f"over {game}", "table"), call("close_room", "table"), deployment.send("late", "table")]
        deployment.run(host, [*joins, deployment.send(f"start {game}", "table")])
        deployment.run(host, end)
        for player in players:
            expected[player] += [f"start {game}", f"over {game}"]
    deployment.drain(clients)
    for client in clients:
        assert client.values() == expected[client]


@pytest.mark.parametrize("kind", ["channels"])
def test_game_over_arrives_before_its_discard_and_a_rematch_reuses_the_group(deployment):
    player = deployment.connect()
    join = deployment.enter(player, "table")
    leave = call("group_discard", "table", player.id)
    deployment.run(player, [join])
    for game in range(GAMES - 1):
        # The join takes effect before the recorded discard arrives, which must not undo it.
        deployment.run(player, [deployment.send(game, "table"), leave, join])
    deployment.run(player, [deployment.send(GAMES - 1, "table"), leave, deployment.send("late", "table")])
    deployment.drain([player])
    assert player.values() == list(range(GAMES))


@pytest.mark.parametrize("kind", SOCKETIO)
def test_a_blocking_disconnect_handler_of_a_timed_out_socket_delays_no_other(deployment):
    before, timed_out, after = (deployment.connect() for _ in range(3))
    deployment.run(before, [call("expire_ping", timed_out.id)], "native")
    try:
        deployment.run(before, [deployment.send("first")])
        timed_out.server.process.wait_for_line("blocked")
        deployment.run(before, [deployment.send("second")])
        deployment.drain([before, after])
    finally:
        deployment.run(before, [call("unblock")], "native")
    assert before.values() == after.values() == ["first", "second"]


def from_view(server, path, numbers):
    answers(*server)
    for number in numbers:
        assert request(server.port, f"/{path}/{number}") == (200, "")
    return server.process


def send_from(sender, numbers, deployment, run_child):
    """Let this kind of code run the steps; returns its process."""
    env = deployment.env | {"NO_WORKER": "1"}
    match sender:
        case "wsgi-view":
            return from_view(deployment.server("wsgi", kind="wsgi", NO_WORKER="1"), "view", numbers)
        case "asgi-view":
            return from_view(deployment.server(), "view", numbers)
        case "signal":
            execute(deployment.engine, "CREATE TABLE programs_move (id INT PRIMARY KEY AUTO_INCREMENT)")
            return from_view(deployment.server(), "signal", numbers)
        case "sync-consumer" | "async-consumer":
            client = deployment.connect(consumer=sender.removesuffix("-consumer"))
            for number in numbers:
                client.request(number)
            return client.server.process
        case "command":
            command = run_child(MANAGE, "run_steps", *map(str, numbers), **env)
            assert command.wait() == 0, command.errors
            return command
        case "celery":
            program = "import tests.adapters.programs.celery_worker"
            return run_child(program, *map(str, numbers), **env, C_FORCE_ROOT="1")


@pytest.mark.parametrize("kind", ["channels"])
@pytest.mark.parametrize(
    "sender", ["wsgi-view", "asgi-view", "signal", "sync-consumer", "async-consumer", "command", "celery"]
)
def test_channels_records_a_send_inside_atomic_and_publishes_any_other(sender, deployment, run_child):
    clients = [deployment.connect(consumer="async"), deployment.connect(consumer="sync")]
    count_rows = "SELECT COUNT(*) FROM zzol_outbox_event"
    (rows_before,) = column(deployment.engine, count_rows)
    numbers = []
    # Each mode has its own number of messages, so the count of rows says which were recorded.
    for mode, count in (("rollback", 4), ("commit", 2), ("direct", 1)):
        private = call("send", clients[0].id, {"type": "show", "value": f"private {mode}"})
        numbers.append(deployment.write([deployment.send(mode)] * count + [private], mode))

    process = send_from(sender, numbers, deployment, run_child)
    for number in numbers:
        wait_for_step(process, number)

    assert column(deployment.engine, count_rows) == [rows_before + 3]
    deployment.drain(clients)
    assert sorted(clients[0].values()) == ["commit", "commit", "direct", "private commit", "private direct"]
    assert sorted(clients[1].values()) == ["commit", "commit", "direct"]


def stored_event(kind, number):
    """What ``deployment.send(number)`` records, in the adapter's stored format."""
    if kind == "channels":
        message = msgpack.packb({"type": "show", "value": number})
        data = {"type": "send", "group": "everyone", "message": base64.b64encode(message).decode()}
    else:
        data = {"type": "emit", "namespace": "/", "rooms": None, "skip_sids": [], "frames": [f'2["show",{number}]']}
    return Event(f"{STREAM}:all", data["type"], data)


def record_in_bulk(deployment, numbers):
    settings = Settings.load({}, redis_url=deployment.redis.url, mode="polling")
    relay = Relay(deployment.engine, [Stream(name=STREAM)], settings=settings, worker=False)
    try:
        with Session(deployment.engine) as session, session.begin():
            relay.record_all(session, [stored_event(deployment.kind, number) for number in numbers])
    finally:
        relay.stop()


@pytest.mark.parametrize(
    "kind", ["asyncio", *(pytest.param(each, marks=pytest.mark.release) for each in ("threading", "channels"))]
)
def test_a_backlog_arrives_whole_and_in_order_while_another_socket_never_reads(kind, deployment):
    first = deployment.connect()
    stuck = deployment.connect(reads=False)
    readers = [first, deployment.connect()]
    # The kernel could buffer the whole backlog. After these 10 MB, the server cannot write to that socket.
    filler = [deployment.send("x" * 100_000, "stuck")] * 100
    deployment.run(first, [deployment.enter(stuck, "stuck"), *filler], "direct" if kind == "channels" else "native")
    deployment.drain(readers)

    with deployment.outage():
        deployment.run(first, [deployment.send(number) for number in range(SENT_BY_SERVER)])
        record_in_bulk(deployment, range(SENT_BY_SERVER, BACKLOG))
        assert first.frames == []
    deployment.drain(readers, timeout=150)

    for reader in readers:
        assert reader.values() == list(range(BACKLOG))


@pytest.mark.parametrize("kind", ["channels"])
def test_the_lifespan_of_the_guide_stops_the_relay_under_uvicorn(deployment):
    server = deployment.server("stopping", kind="lifespan")
    deployment.connect(server)
    its_heartbeat = f"SELECT name FROM zzol_relay_instance WHERE name LIKE '%_{server.process.pid}'"
    wait_until(lambda: column(deployment.engine, its_heartbeat))
    server.process.kill(signal.SIGTERM)
    server.process.wait()
    assert column(deployment.engine, its_heartbeat) == []
