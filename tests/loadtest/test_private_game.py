"""``zzol-relay loadtest players.py --run ...`` starts the user's game, breaks it, and leaves nothing behind."""

import asyncio
import dataclasses
import functools
import math
import os
import signal
import socket
import subprocess
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import psutil
import pytest

from tests.loadtest.private_game import PLAYERS, PYTHON, SERVER, SETUP, WHOLE, WORKER, leftovers, loadtest, plant  # noqa: F401 - a fixture
from tests.support.waiting import wait_until
from zzol_relay.loadtest.deployment import Deployment
from zzol_relay.loadtest.faults import FaultRunner, Targets
from zzol_relay.loadtest.game.private.backlog import Leftovers
from zzol_relay.loadtest.game.private.commands import Command
from zzol_relay.loadtest.game.private.result import PrivateGameResult
from zzol_relay.loadtest.game.private.session import _GameWithFaults
from zzol_relay.loadtest.game.private.standard import standard_faults
from zzol_relay.loadtest.game.room import Room
from zzol_relay.loadtest.game.shared import ServerError, Shared, Turn
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.page import render
from zzol_relay.loadtest.plan import LoadPlan

pytestmark = [pytest.mark.load, pytest.mark.release, pytest.mark.slow, pytest.mark.timeout(300)]

WITHOUT_WORKER = ("--setup", SETUP, "--run", f"WORKER=1 {SERVER}")


def test_a_sound_game_survives_the_faults_that_the_standard_set_lacks():
    kinds = ["cut-redis", "stall-redis", "kill-worker", "redis-restart", "flush-redis"]
    faults = [f"--fault={kind}@{number + 1}" for number, kind in enumerate(kinds)]
    answer = loadtest(*WHOLE, *faults, "--seconds", "7", "--drops", "20")
    assert (answer.code, answer.json["check"]["passed"]) == (0, True), answer.err
    assert sorted(fault["kind"] for fault in answer.json["faults"]) == sorted(kinds)
    assert "The game survived 5 faults" in answer.err
    assert answer.err.index("must read the server addresses from ZZOL_DATABASE_URL") < answer.err.index("Running")


def test_a_helper_needs_no_port_and_a_fault_is_announced_with_the_time_in_the_report():
    answer = loadtest(*WITHOUT_WORKER, "--helper", "touch helped; sleep 300", "--ramp-up", "1", "--fault=cut-redis@0")
    assert (answer.code, Path("helped").exists()) == (0, True), answer.err
    at = answer.err.partition("Injecting the fault cut-redis at ")[2].split()[0]
    assert f"cut-redis from {at} s" in answer.err


def test_a_game_that_fails_every_move_after_its_restart_fails_although_the_load_was_over(monkeypatch):
    monkeypatch.setattr("zzol_relay.loadtest.game.private.session._TIMEOUT_FACTOR", 0.25)
    broken_by_a_restart = """\
was_restarted = os.path.exists("joined")

def roll(member):
    assert not was_restarted
    return relay.publish_sync(member.channel, "rolled")
"""
    plant("def roll(member):\n", broken_by_a_restart)
    answer = loadtest("--setup", SETUP, "--run", SERVER, "--fault", "kill-instance@0.9:0")
    assert (answer.code, "Failed: the game did not recover" in answer.err) == (1, True), answer.err


def test_a_publish_after_the_commit_fails_in_the_words_of_the_game():
    plant('    relay.record(connection, member.channel, "rolled")', 'relay.publish_sync(member.channel, "rolled")')
    answer = loadtest(*WHOLE, "--fault", "redis-down@0.5:3", "--seconds", "5")
    assert (answer.code, "check() reported: the ranking lacks rolls" in answer.err) == (1, True), answer.err
    assert f"Last output of the command {SERVER!r}" in answer.err
    (fault,) = answer.json["faults"]
    assert (fault["disturbed_seconds"] > 0, "with an internal error" in fault["meanwhile"][0]) == (True, True)


@pytest.mark.parametrize("commands", [WHOLE, WITHOUT_WORKER], ids=["in a worker", "in the web server"])
def test_a_consumer_with_a_session_of_its_own_fails_when_it_is_killed_in_a_backlog(commands, monkeypatch):
    # The players roll for three seconds. With more, the slow consumer would not get through its backlog.
    fifteen_rolls = """\
player.rolls = getattr(player, "rolls", 0) + 1
    if player.rolls <= 15:
        await player.publish("roll")"""
    Path("players.py").write_text(PLAYERS.replace('await player.publish("roll")', fifteen_rolls))
    monkeypatch.setattr("zzol_relay.loadtest.game.private.session._TIMEOUT_FACTOR", 0)
    # The pause keeps this test from depending on luck.
    plant('save(session, "ranking")', 'with engine.begin() as own: save(own, "ranking")\n        time.sleep(0.05)')
    options = ("--fault", "kill-busy-worker@0.5:2", "--seconds", "3", "--rooms", "6")
    answer = loadtest(*commands, *options, ZZOL_DATABASE_URL="mysql+pymysql://")
    assert (answer.code, "check() reported: the ranking has too many rolls" in answer.err) == (1, True), answer.err
    assert answer.json["unhandled"] == 0


@pytest.mark.parametrize(
    ("attempts", "flaw", "said"),
    [("1", "dead_letters", "has given up on 'rolled'"), ("1000", "unhandled", "Consumer 'ranking' still has")],
)
def test_what_a_consumer_has_not_handled_fails_the_run(attempts, flaw, said, monkeypatch):
    monkeypatch.setattr("zzol_relay.loadtest.game.private.session.MAX_WAIT_FACTOR", 0.2 if flaw == "unhandled" else 10)
    plant('save(session, "ranking")', "1 / 0")
    Path("players.py").write_text(PLAYERS.partition("def check")[0])
    answer = loadtest(*WHOLE, ZZOL_MAX_ATTEMPTS=attempts)
    assert (answer.code, answer.json[flaw] > 0, said in answer.err) == (1, True, True), answer.err


FORKING = "sleep 600 & timeout 600 sh -c 'touch begun; sleep 600' & sleep 600"
"""``timeout`` makes a process group of its own."""


def interrupt(number, *options, when):
    """Send the signal once the file ``when`` exists, and wait until no temporary file is left."""
    command = [PYTHON, "-m", "zzol_relay", "loadtest", "players.py", *options]
    # If the tests were started in the background of a shell, the command would inherit that SIGINT is ignored.
    hear_sigint = functools.partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    # The path of tmp_path can be too long for a socket.
    with tempfile.TemporaryDirectory() as folder:
        env = os.environ | {"TMPDIR": folder}
        with subprocess.Popen(command, env=env, stderr=subprocess.DEVNULL, preexec_fn=hear_sigint) as process:
            try:
                wait_until(Path(when).exists, 60)
                assert any(Path(folder).iterdir())
            finally:
                process.send_signal(number)
        assert process.returncode == (130 if number == signal.SIGINT else -number)
        wait_until(lambda: not any(Path(folder).iterdir()), 30)


@pytest.mark.parametrize(
    ("number", "options"),
    [
        (signal.SIGINT, ("--run", f"{FORKING} # {{port}}")),
        (signal.SIGKILL, ("--run", f"{FORKING} # {{port}}")),
        (signal.SIGTERM, ("--setup", FORKING, "--run", SERVER)),
    ],
    ids=["Ctrl-C", "kill -9", "kill in the setup"],
)
def test_nothing_is_left_after_a_signal(number, options):
    """The fixture waits for the end of all processes, also of those that the command has put into the background."""
    interrupt(number, *options, when="begun")


def test_a_players_file_that_blocks_ends_after_a_kill():
    blocks = """\
import os, pathlib, time

pathlib.Path("new").write_text(str(os.getpid()))
os.rename("new", "pid")
time.sleep(600)
"""
    Path("players.py").write_text(blocks)
    interrupt(signal.SIGKILL, "--run", SERVER, when="pid")
    wait_until(lambda: has_ended(int(Path("pid").read_text())), 30)


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_the_faults_reach_a_process_that_has_a_group_of_its_own():
    with Command("timeout 600 sh -c 'echo $$ > new; mv new pid; exec sleep 600'; true", os.environ, "/ws") as command:
        wait_until(Path("pid").exists)
        process = psutil.Process(int(Path("pid").read_text()))
        assert command.has_process(process.pid)
        command.pause()
        wait_until(lambda: process.status() == psutil.STATUS_STOPPED)
        command.kill()
        wait_until(lambda: has_ended(process.pid))


def test_a_fault_that_starts_a_command_again_does_not_hide_that_it_had_ended():
    with Command("until rm crash 2>/dev/null; do sleep 0.01; done; echo last words", os.environ, "/ws") as worker:
        deployment = Deployment(Mock(), "here", Mock(), [worker])
        worker.kill()
        worker.start()
        assert deployment.crashes() == []
        Path("crash").touch()
        wait_until(lambda: not worker.running)
        worker.kill()
        worker.start()
        (crash,) = deployment.crashes()
    assert crash.endswith("exited unexpectedly. Its last output:\n  last words")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("--setup", "echo no such revision; exit 3", "--run", SERVER), "exit code 3. Its last output:\n  no such rev"),
        (("--setup", "true", "--run", SERVER), "--setup created none of your tables"),
        (("--run", "echo no module game; exit 1 # {port}"), "log ends:\n  no module game"),
        (("--run", "echo $ZZOL_DATABASE_URL # {port}"), "  sqlite+pysqlite:///"),
        (("--run", f"{PYTHON} -m http.server -b 127.0.0.1 {{port}}", "--patience", "1"), "wrote no heartbeat"),
        (("--run", SERVER, "--fault", "mysql-restart@0"), "mysql-restart needs MariaDB or MySQL"),
        # The rest of the message depends on whether the helper has ended by the time that its start is checked.
        (("--run", SERVER, "--helper", "echo no mock; exit 1"), ":\n  no mock"),
    ],
    ids=["setup fails", "no table", "command fails", "driver", "another database", "sqlite", "helper fails"],
)
def test_a_misconfigured_load_test_stops_before_the_first_join(options, said):
    answer = loadtest(*options, ZZOL_DATABASE_URL=os.environ["ZZOL_DATABASE_URL"].replace("sqlite", "sqlite+pysqlite"))
    assert (answer.code, said in answer.err, Path("joined").exists()) == (2, True, False), answer.err


def test_the_load_test_stops_if_the_game_uses_another_redis():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        answer = loadtest("--run", f"ZZOL_REDIS_URL=redis://127.0.0.1:{bound.getsockname()[1]} {SERVER}")
    assert (answer.code, "not use the temporary Redis" in answer.err) == (2, True), answer.err
    assert not Path("joined").exists()


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("--target", "TARGET", "--fault", "redis-down@0"), "never injects faults into servers"),
        (("--target", "TARGET", "--fault", "standard"), "never injects faults into servers"),
        (("--target", "TARGET", "--run", SERVER), "leave out --target"),
        (("--setup", SETUP), "start the game with --run"),
        (("--run", WORKER), "exactly one --run must have {port}"),
        (("--run", SERVER, "--fault", "kill-worker@0"), "no worker to kill"),
        (("--run", SERVER, "--fault", "kill-backend@0"), "no backend to kill"),
        (("--run", SERVER, "--ws-path", "ws"), "a path such as /ws"),
    ],
)
def test_wrong_options_are_explained(options, said):
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        answer = loadtest(*(each.replace("TARGET", f"127.0.0.1:{bound.getsockname()[1]}") for each in options))
    assert (answer.code, said in answer.err) == (2, True), answer.err


def test_a_seed_repeats_the_standard_faults_and_another_changes_them():
    plan = functools.partial(standard_faults, 30, has_consumers=True, has_database_server=True)
    first, again, other = map(plan, (1, 1, 2))
    assert first == again != other
    assert {fault.kind for fault in first} == {"kill-busy-worker", "redis-down", "kill-instance", "mysql-restart"}


def test_the_standard_faults_never_overlap():
    """Here they are all due at once."""
    servers = Mock()
    servers.web.name = "web"
    servers.database.kill.side_effect = servers.redis.kill.side_effect = lambda: time.sleep(0.05)
    faults = standard_faults(0.01, 1, has_consumers=False, has_database_server=True)
    short = [dataclasses.replace(fault, seconds=0.05) for fault in faults]
    runner = FaultRunner(Targets(servers.redis, servers.database, [servers.web]), short, time.time(), seed=1)
    runner.start()
    wait_until(lambda: not runner.running)
    assert [name.partition(".")[2] for name, _, _ in servers.mock_calls] == ["kill", "start"] * 3


def kill_with(wait_for_work, **consumers):
    """Runs the first standard fault. Returns the runner, and what it has done."""
    done = Mock()
    done.worker.name = "worker"
    done.keep_busy.return_value = 0
    done.configure_mock(**consumers)
    first, *_ = standard_faults(0.01, 1, has_consumers=True, has_database_server=False, wait_for_work=wait_for_work)
    looks = {"consumers_have_worked": done.have_worked, "count_backlog": done.count}
    targets = Targets(Mock(), None, [Mock()], [done.worker], keep_workers_busy=done.keep_busy, **looks)
    runner = FaultRunner(targets, [first], time.time(), seed=1)
    runner.start()
    wait_until(lambda: not runner.running)
    return runner, [name for name, _, _ in done.mock_calls]


def test_the_standard_kill_waits_until_a_consumer_is_at_work():
    runner, done = kill_with(60, **{"have_worked.side_effect": [False, True], "count.side_effect": [0, 2]})
    assert done == ["have_worked", "have_worked", "keep_busy", "count", "count", "worker.kill", "worker.start"]
    assert (runner.found_no_work, runner.backlogs_at_kills) == (False, [2])


def test_the_report_says_if_no_consumer_was_ever_at_work():
    runner, done = kill_with(0.02, **{"have_worked.return_value": False})
    assert (runner.found_no_work, done[-3:]) == (True, ["keep_busy", "worker.kill", "worker.start"])
    result = result_with([("kill-busy-worker", 5.0, 8.0)])
    result.found_no_work = True
    assert "No consumer had handled an event" in result.headline
    assert "to handle an event, but none did" in " ".join(result.not_judged)


def result_with(faults, broken=()):
    """Each second has a turn."""
    plan = LoadPlan(rooms=1, players=1, publishers=1, rate=1, size=60, seconds=30, drops=0, patience=1)
    result = PrivateGameResult(plan, "here", faults=faults, whole_seconds=30, verdict=Counter(expected=1))
    result.turns = Counter(Turn(second, second, broken=second in broken) for second in range(30))
    result.last_successes = {0: max(set(range(30)) - set(broken))}
    for second in range(30):
        result.add(second, Meter(Counter(sent=1, acknowledged=1, delivered=1, uncertain=second in broken)))
    result.cpu[0] = [0.1] * 30
    return result


@pytest.mark.parametrize(
    ("fault", "broken", "headline"),
    [
        ((2.0, 20.0), range(2, 24), "Passed"),
        ((20.0, 21.0), range(20, 30), "Failed: the game did not recover: after the last fault, 4 of 4 turns"),
        ((20.0, 21.0), range(20), "Failed: outside the faults, 20 of 24 turns"),
    ],
)
def test_turns_may_break_only_around_a_fault(fault, broken, headline):
    assert result_with([("redis-down", *fault)], broken).headline.startswith(headline)


@pytest.mark.parametrize(("over", "said"), [(10.0, "the game may be stuck"), (26.0, "Raise --seconds")])
def test_the_report_says_why_no_turn_shows_whether_the_game_has_recovered(over, said):
    result = result_with([("redis-down", 5.0, over)])
    result.turns = Counter(Turn(second, second) for second in range(5))
    result.last_successes = {0: 4}
    assert said in " ".join(result.not_judged)


@pytest.mark.parametrize(
    ("longest_wait", "since_last_timer", "passes"),
    [(0.001, 0.001, True), (60, 0.001, False), (0.001, math.inf, False)],
    ids=["it ticks", "an event hangs", "a consumer feeds itself"],
)
def test_a_game_need_not_rest_if_it_keeps_up_with_its_timers(longest_wait, since_last_timer, passes, monkeypatch):
    monkeypatch.setattr("zzol_relay.loadtest.game.private.session.MAX_WAIT_FACTOR", 0.05)
    backlog = Mock()
    backlog.leftovers.return_value = Leftovers(3, Counter(ticks=1), 0, [], longest_wait, since_last_timer)
    result = result_with([])
    _GameWithFaults(result, None, backlog).verify(Mock(began=0))
    assert (result.exact, "never became idle" in " ".join(result.not_judged)) == (passes, passes)


def test_the_report_says_how_long_each_fault_has_disturbed_the_players():
    result = result_with([("redis-down", 5.0, 8.0), ("cut-redis", 15.0, 15.0)], broken=range(5, 10))
    assert [fault.disturbed_seconds for fault in result.disturbances] == [5, 0]
    page = render(result)
    assert "from 5.0 s to 8.0 s, players affected for 5 s" in page
    assert ("5 without a clear response" in page, "Players saw no internal errors" in page) == (True, True)


def test_a_game_that_refuses_every_turn_after_a_fault_is_not_said_to_have_survived():
    result = result_with([("kill-instance", 5.0, 6.0)])
    assert "The game survived 1 fault" in result.headline
    result.turns = Counter(Turn(second, second, refused=second >= 5) for second in range(30))
    result.last_successes = {0: 4}
    assert "survived" not in result.headline
    assert "No turn succeeded after the last fault" in result.headline
    assert "the game may be stuck" in " ".join(result.not_judged)


@pytest.mark.parametrize(
    ("last_successes", "said"),
    [
        ({}, "No turn succeeded after the last fault"),
        ({0: 7, 1: 7}, "couldn't be confirmed"),
        ({0: 7, 1: 29}, "confirmed in only 1 of 2 rooms"),
    ],
    ids=["nobody moves", "one more move", "one room is stuck"],
)
def test_a_game_has_survived_only_if_each_room_was_seen_to_work(last_successes, said):
    result = result_with([("kill-instance", 5.0, 6.0)])
    result.plan = dataclasses.replace(result.plan, rooms=2)
    result.last_successes = last_successes
    assert (result.exact, said in result.headline, "survived" in result.headline) == (True, True, False)


def test_refusals_do_not_hide_that_each_real_move_breaks_after_the_last_fault():
    result = result_with([("kill-instance", 20.0, 21.0)], broken=range(20, 30))
    result.turns.update({Turn(second, second, refused=True): 4 for second in range(30)})
    assert "the game did not recover: after the last fault, no turn succeeded, and 4 ended" in result.headline


def test_a_move_right_after_the_last_fault_does_not_end_the_load():
    result = result_with([("kill-instance", 26.0, 27.0)])
    assert not result.works_again(complete_until=30.0)
    assert "couldn't be confirmed" in result.headline


def test_polls_do_not_hide_that_most_moves_break_after_the_last_fault():
    result = result_with([("kill-instance", 19.0, 20.0)], broken=range(26, 30))
    result.turns.update({Turn(second, second, is_move=False): 3 for second in range(30)})
    assert "the game did not recover: after the last fault, 4 of 5 turns" in result.headline
    assert not result.works_again()


@pytest.mark.parametrize(("broken", "passes"), [(range(25, 30), True), (range(11, 30), False)])
def test_a_game_that_only_reads_fails_only_if_most_turns_break(broken, passes):
    result = result_with([("kill-instance", 5.0, 6.0)])
    result.turns = Counter(Turn(second, second, broken=second in broken, is_move=False) for second in range(30))
    result.last_successes = {}
    assert (result.exact, "survived" in result.headline) == (passes, False)


@pytest.mark.parametrize(
    ("methods", "is_move", "broken", "succeeds"),
    [
        (["get", "HEAD"], False, False, False),
        (["POST", "GET"], True, False, True),
        (["PUT", "GET"], True, True, False),
    ],
    ids=["a poll", "a move", "a poll after a broken move"],
)
def test_a_request_that_only_reads_is_no_move(methods, is_move, broken, succeeds, monkeypatch):
    async def answer(method, *rest):
        if method == "PUT":
            raise ServerError("it broke", 500)

    async def play(player):
        for method in methods:
            with suppress(ServerError):
                await player.request(method, "/")

    monkeypatch.setattr("zzol_relay.loadtest.game.room.Browser", lambda *_: AsyncMock(request=answer))
    plan = dataclasses.replace(result_with([]).plan, targets=("unused",))
    shared = Shared(1, Mock(), load_has_begun=True)
    room = Room(plan, shared, Mock(play=play), number=7)
    asyncio.run(room._turn(room._players[0], room.devices[0], load_began=time.monotonic()))
    [turn] = shared.turns
    assert (turn.is_move, turn.broken, room.last_success is not None) == (is_move, broken, succeeds)
    assert (turn.room, shared.meter.counts["sent"]) == (7, 2)


def test_a_sound_room_does_not_hide_that_each_real_move_breaks_in_the_others():
    result = result_with([("kill-instance", 20.0, 21.0)])
    result.plan = dataclasses.replace(result.plan, rooms=6)
    for room in range(1, 6):
        result.turns[Turn(27, 27, broken=True, room=room)] = 3
        result.turns[Turn(27, 27, refused=True, room=room)] = 9
    assert "did not recover: after the last fault, no turn succeeded in 5 of 6 rooms, and 15 ended" in result.headline


@pytest.mark.parametrize(("timeouts", "passes"), [(1, True), (2, True), (3, False)])
def test_a_finished_game_fails_only_if_several_turns_of_a_room_break(timeouts, passes):
    result = result_with([("kill-instance", 5.0, 6.0)])
    result.plan = dataclasses.replace(result.plan, rooms=2)
    result.turns = Counter({Turn(20, 20, refused=True): 60})
    result.turns[Turn(21, 22, broken=True)] = timeouts
    result.turns[Turn(21, 22, broken=True, room=1)] = 1
    result.last_successes = {0: 4, 1: 4}
    assert result.exact == passes


def test_a_quick_success_does_not_end_the_load_while_other_turns_may_time_out():
    result = result_with([("kill-instance", 21.0, 22.0)])
    assert (result.works_again(complete_until=27.5), result.works_again(complete_until=29.0)) == (False, True)


@pytest.mark.parametrize(("begun", "said"), [(0, "none was sent"), (1, "none was answered")])
def test_the_report_of_a_fault_tells_silent_players_from_a_silent_game(begun, said):
    result = result_with([("kill-instance", 5.0, 6.0)])
    result.timeline[5] = Meter(Counter({"cut off": 1, "inputs begun": begun}))
    assert said in result.disturbances[0].meanwhile[0]


def test_a_turn_that_outlasts_a_fault_counts_for_that_fault():
    result = result_with([("kill-busy-worker", 2.0, 5.0), ("redis-down", 12.0, 15.0)])
    result.turns[Turn(3, 13, broken=True)] = 30
    result.turns[Turn(11, 16)] = 4
    first = result.disturbances[0]
    assert first.disturbed_seconds == 10
    assert "30 turns were still waiting when the next fault began." in first.meanwhile


def test_the_report_of_a_fault_counts_the_refusals_of_the_game():
    result = result_with([("redis-down", 5.0, 8.0)])
    result.add(6, Meter(Counter({"sent": 9, "refused": 9, "internal errors": 2})))
    assert "7 refused, 2 refused with an internal error" in result.disturbances[0].meanwhile[0]


def test_a_seed_script_that_records_events_is_told_to_migrate_first():
    Path("seed.py").write_text(
        "from game import engine, relay\n"
        "with relay, relay.begin(engine) as connection:\n"
        "    relay.record(connection, 'room:lobby', 'seeded')\n"
    )
    seed = ("--setup", f"{PYTHON} seed.py")
    advice = "put --setup 'zzol-relay migrate' before it"
    answer = loadtest(*seed, "--run", SERVER)
    assert (answer.code, advice in answer.err) == (2, True), answer.err

    answer = loadtest("--setup", f"{PYTHON} -m zzol_relay migrate", *seed, "--setup", "exit 3", "--run", SERVER)
    assert ("exit code 3" in answer.err, advice in answer.err) == (True, False), answer.err
