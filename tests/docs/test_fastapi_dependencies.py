"""The guide's advice on where FastAPI commits, under uvicorn with the default pool, and with all players in one room.

fastapi_matrix_app.py explains the dimensions of the matrix.
"""

import asyncio
import itertools
from contextlib import asynccontextmanager

import aiohttp
import pytest

from tests.support.outbox import column, execute
from tests.support.streams import entries, entries_in_order, outbox_rows
from tests.support.waiting import until
from tests.support.web import answers, request
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.docs, pytest.mark.release]

UVICORN = "from uvicorn.main import main; main()"
PLAYERS = 100
HANG_SECONDS = 3
"""A server hangs if it saves no move for this long."""
ROUTES = ["def", "typed_def", "async", "typed_def+async", "session_on_loop", "def+session_on_loop"]
"""With ``+``, half of the players use each route."""
GUIDE_PATHS = ["/rooms/ABCD/moves", "/rooms/ABCD/async-moves"]

CELL = ("routes", "commit", "call", "write", "task")
ADVISED = [
    *itertools.product(ROUTES, ["route"], ["record"], ["flush"], ["no_task", "task"]),
    *itertools.product(ROUTES, ["guide"], ["record"], ["flush"], ["no_task", "task"]),
    ("typed_def+async", "guide", "record", "lock", "task"),
    ("typed_def", "guide", "record", "add", "no_task"),
]
HANG_WITHOUT_THE_RELAY_TOO = [
    ("typed_def", "function", "record", "flush", "no_task"),
    ("session_on_loop", "function", "record", "flush", "no_task"),
    ("session_on_loop", "guide", "record", "lock", "no_task"),
    ("def", "request", "record", "flush", "task"),
    ("async", "request", "record", "flush", "task"),
]
HANG_ONLY_WITH_THE_RELAY = [
    ("typed_def", "function", "record", "add", "no_task"),
    ("session_on_loop", "function", "record", "add", "no_task"),
    ("def+session_on_loop", "guide", "record_now", "flush", "no_task"),
]


def controls(cells):
    return [(routes, commit, "no_relay", write, task) for routes, commit, _, write, task in cells]


@pytest.fixture
def serve(page, run_program, engine, relay_tables):
    """``serve(application, **env)`` runs it beside the guide's programs. Returns the server and its port."""
    execute(engine, "CREATE TABLE move (id INT AUTO_INCREMENT PRIMARY KEY, room VARCHAR(8), square INT)")
    execute(engine, "CREATE TABLE room (code VARCHAR(8) PRIMARY KEY)")
    execute(engine, "INSERT INTO room VALUES ('ABCD')")
    guide = page("guides/embedding.md")
    guide.programs |= page("reference/frameworks.md").programs
    async_url = engine.url.set(drivername="mysql+aiomysql").render_as_string(hide_password=False)

    def start(application, **env):
        port = free_port()
        server = run_program(guide, UVICORN, application, "--port", str(port), ASYNC_DATABASE_URL=async_url, **env)
        answers(server, port)
        return server, port

    return start


@asynccontextmanager
async def moving(port, paths, players=PLAYERS):
    """Each player moves to a square of their own. Yields the future of all statuses."""

    async def move(square):
        path = paths[square % len(paths)]
        async with client.post(f"http://127.0.0.1:{port}{path}/{square}") as response:
            await response.read()
            return response.status

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=players)) as client:
        statuses = asyncio.gather(*map(move, range(players)), return_exceptions=True)
        try:
            yield statuses
        finally:
            statuses.cancel()
            await asyncio.gather(statuses, return_exceptions=True)


@pytest.fixture
def play(serve):
    """Like ``moving``, in a cell of the matrix. No request may raise in the server."""

    @asynccontextmanager
    async def playing(routes, commit, call, write, task, players=PLAYERS):
        server, port = serve(
            "tests.docs.fastapi_matrix_app:app", COMMIT=commit, CALL=call, WRITE=write, TASK=task, PLAYERS=str(players)
        )
        paths = [f"/{route}" for route in routes.split("+")]
        async with moving(port, paths, players) as statuses:
            await until(lambda: "all players have arrived" in server.errors)
            yield statuses
            assert "Exception in ASGI application" not in server.errors

    return playing


def saved_squares(engine):
    return column(engine, "SELECT square FROM move ORDER BY square")


def expected_squares(task):
    moves_per_player = 2 if task == "task" else 1
    return sorted(list(range(PLAYERS)) * moves_per_player)


async def squares_when_progress_ends(engine):
    while True:
        before = saved_squares(engine)
        await asyncio.sleep(HANG_SECONDS)
        if saved_squares(engine) == before:
            return before


async def check_events(redis_client, types):
    """The room's sequences have no gap, and each player's events have these types, in this order."""
    count = PLAYERS * len(types)
    await until(lambda: len(entries(redis_client, shards=4)) >= count)
    found = entries_in_order(redis_client, shards=4)
    assert [entry.sequence for entry in found] == list(range(1, count + 1))
    for square in range(PLAYERS):
        assert [entry.type for entry in found if entry.data == {"square": square}] == types


@pytest.mark.regular
async def test_the_program_of_the_guide_serves_a_full_room(serve, engine, redis_client):
    _, port = serve("fastapi_moves:app")
    # Most players use the "def" route, so that they outnumber the threads and connections together.
    sync_path, async_path = GUIDE_PATHS
    async with moving(port, [sync_path] * 4 + [async_path]) as statuses:
        assert await statuses == [200] * PLAYERS
    assert saved_squares(engine) == list(range(PLAYERS))
    await check_events(redis_client, ["moved"])


def test_the_program_of_the_guide_reports_a_failed_commit_to_the_client(serve, engine):
    _, port = serve("fastapi_moves:app")
    # The channel's row is written only at the commit.
    execute(engine, "CREATE TRIGGER refuse BEFORE INSERT ON zzol_outbox_channel FOR EACH ROW SIGNAL SQLSTATE '45000'")
    try:
        assert [request(port, f"{path}/1")[0] for path in GUIDE_PATHS] == [500, 500]
    finally:
        execute(engine, "DROP TRIGGER refuse")
    assert saved_squares(engine) == []
    assert outbox_rows(engine) == []


@pytest.mark.parametrize(CELL, ADVISED)
async def test_the_advice_publishes_all_moves_in_order(routes, commit, call, write, task, play, engine, redis_client):
    types = ["moved", "scored", "replied"] if task == "task" else ["moved", "scored"]
    async with play(routes, commit, call, write, task) as statuses:
        assert await statuses == [200] * PLAYERS
        await check_events(redis_client, types)
        assert saved_squares(engine) == expected_squares(task)


@pytest.mark.parametrize(
    CELL, [*HANG_ONLY_WITH_THE_RELAY, *HANG_WITHOUT_THE_RELAY_TOO, *controls(HANG_WITHOUT_THE_RELAY_TOO)]
)
async def test_a_case_that_the_guide_warns_of_hangs(routes, commit, call, write, task, play, engine):
    async with play(routes, commit, call, write, task) as statuses:
        assert len(await squares_when_progress_ends(engine)) < PLAYERS
        assert not statuses.done()


@pytest.mark.parametrize(CELL, controls(HANG_ONLY_WITH_THE_RELAY))
async def test_the_control_without_the_relay_saves_all_moves(routes, commit, call, write, task, play, engine):
    async with play(routes, commit, call, write, task) as statuses:
        assert await statuses == [200] * PLAYERS
        await until(lambda: saved_squares(engine) == expected_squares(task))


@pytest.mark.regular
async def test_a_move_is_saved_if_its_background_task_records_before_the_commit(play, engine):
    async with play("def", "request", "record", "flush", "task", players=1) as statuses:
        assert await statuses == [200]
        await until(lambda: saved_squares(engine) == [0, 0])
