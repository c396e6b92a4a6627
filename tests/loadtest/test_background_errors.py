"""An error in a task, callback or thread that a players file has started is reported like an error in ``play``."""

import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine

from tests.loadtest.own_game import PLAYERS, running
from tests.loadtest.player_files import loadtest
from zzol_relay import Stream

pytestmark = [pytest.mark.load, pytest.mark.release, pytest.mark.slow]

FILE = f"""\
import asyncio
import threading

{PLAYERS.partition("async def play")[0]}
tasks = []

def check_score():
    assert False, "the score is wrong"

async def keep_score():
    check_score()

async def play(player):
    await player.publish({{"x": 1}})
"""


@pytest.fixture
async def play(make_relay, database_url, relay_tables, tmp_path, monkeypatch):
    """Run a players file whose turns end with these statements."""
    monkeypatch.chdir(tmp_path)
    engine = create_async_engine(make_url(database_url).set(drivername="mysql+asyncmy"))

    async def run(*statements, options=""):
        async with running(make_relay(engine, [Stream(name="room")]), engine) as target:
            file = FILE + "".join(f"    {each}\n" for each in statements)
            return await loadtest(file, f"--target {target} {options}")

    yield run
    await engine.dispose()


@pytest.mark.parametrize(
    ("statement", "said"),
    [
        ("tasks.append(asyncio.create_task(keep_score()))", "in keep_score"),
        ("asyncio.create_task(keep_score())", "the score is wrong"),
        ("asyncio.create_task(player.publish(object()))", "TypeError"),
        ("asyncio.get_running_loop().call_soon(check_score)", "the score is wrong"),
        ("threading.Thread(target=check_score).start()", "the score is wrong"),
        ("keep_score()", "'keep_score' was never awaited"),
        ("return player.publish({'x': 2})", "'Player.publish' was never awaited"),
        ("asyncio.get_running_loop().call_soon(player.publish, {'x': 2})", "'Player.publish' was never awaited"),
    ],
    ids=["kept task", "dropped task", "player's method", "callback", "thread", "missing await", "returned", "deferred"],
)
async def test_a_mistake_outside_a_turn_fails_the_run(play, statement, said):
    answer = await play(statement)
    assert answer.code == 1, answer.err
    assert said in answer.json["traceback"]


async def test_handled_errors_and_refusals_in_tasks_do_not_fail_the_run(play):
    answer = await play(
        "task = asyncio.create_task(keep_score())",
        "await asyncio.wait([task])",
        "tasks.append(asyncio.create_task(player.publish({'y': 1})))",
        "await asyncio.gather(task, return_exceptions=True)",
    )
    assert (answer.code, answer.json["error_percent"]) == (0, 0), answer.err
    assert any("in the background" in text and "send a position" in text for text in answer.json["errors"])


@pytest.mark.parametrize("keeping", ["pass", "tasks.append(task)"])
@pytest.mark.parametrize("start", ["create_task", "gather"])
async def test_a_turn_that_the_test_cancels_may_not_have_awaited_its_task_yet(play, start, keeping):
    answer = await play(
        f"task = asyncio.{start}(keep_score())",
        keeping,
        "await asyncio.sleep(0.4)",
        "await asyncio.gather(task, return_exceptions=True)",
        options="--rate 3",
    )
    assert answer.code == 0, answer.err


@pytest.mark.parametrize(
    ("moves", "is_excused"),
    [([], False), ([{"y": 1}], True), ([{"y": 1}, {"x": 1}], False)],
    ids=["accepted", "refused", "refused and retried"],
)
async def test_a_timeout_in_a_task_is_an_error_unless_its_turns_last_move_was_refused(play, moves, is_excused):
    answer = await play(
        "asyncio.create_task(player.wait_for('never sent'))",
        *(f"await asyncio.gather(player.publish({move}), return_exceptions=True)" for move in moves),
        options="--patience 2 --seconds 4 --rate 1",
    )
    assert (answer.json["error_percent"] == 0) == is_excused, answer.err
    assert any("in the background" in text for text in answer.json["errors"])
