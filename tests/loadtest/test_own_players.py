"""``zzol-relay loadtest players.py`` plays the user's own game, and notices what goes wrong."""

import asyncio
import socket

import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine

from tests.loadtest.own_game import PLAYERS, running
from tests.loadtest.player_files import flaws, loadtest
from tests.support.cli import run_cli
from tests.support.timeouts import SHORT
from zzol_relay import Stream
from zzol_relay.hub import RefusedError, Snapshot

pytestmark = [pytest.mark.load, pytest.mark.release, pytest.mark.slow]

JOIN = PLAYERS.partition("async def play")[0]
FIVE_TURNS = """\
async def play(player):
    for _ in range(5):
        await player.publish({"x": 1})
        await player.request("POST", f"/rooms/{player.room['code']}/answers", json={"choice": 2})
"""
FORGIVING = """\
async def play(player):
    try:
        for _ in range(5):
            await player.publish({"x": 1})
    except ConnectionError:
        pass
"""
IN_TURNS = """\
async def play(player):
    if player.seat == 1 or player.name in player.room:
        await player.wait_for("moved", lambda data: data["player"] != player.name)
    player.room[player.name] = "has moved"
    assert await player.rpc("double", 2) == 4
    await player.publish({"x": 1})
"""
SOONER = """
from zzol_relay.loadtest.game import room
room.MAX_WAIT_FACTOR = 0.2
"""
"""For the end of a file. With the patience of ``SMALL``, ``join`` and a turn get 6 seconds."""


@pytest.fixture(autouse=True)
def _reports_go_elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


@pytest.fixture(autouse=True)
def _the_generator_is_never_late(monkeypatch):
    """Otherwise, a busy machine fails a run in which the players wait for each other, for not reaching its load."""
    monkeypatch.setattr("zzol_relay.loadtest.result._LATE_MS", float("inf"))


@pytest.fixture
async def play(make_relay, database_url, relay_tables):
    url = make_url(database_url).set(drivername="mysql+asyncmy").render_as_string(hide_password=False)
    engine = create_async_engine(url)

    async def run(file=PLAYERS, options="", *, durable=False, database=True, **game):
        relay = make_relay(engine, [Stream(name="room", durable=durable)])
        async with running(relay, engine, **game) as target:
            return await loadtest(
                file, f"--target {target} {options}", **{"ZZOL_DATABASE_URL": url} if database else {}
            )

    yield run
    await engine.dispose()


@pytest.mark.parametrize(("durable", "options"), [(False, "--processes 2"), (True, "--protobuf")])
async def test_a_sound_game_passes_and_each_step_has_its_latency(play, durable, options, tmp_path):
    file = f'print("loading")\n{PLAYERS}    print("playing")\n'
    answer = await play(file, f"--rooms 2 --seconds 3 --drops 60 {options}", durable=durable)
    assert (answer.code, flaws(answer)) == (0, {}), answer.err
    steps = answer.json["steps"]
    assert list(steps) == ["join", "play", "answer"]
    assert steps["join"]["count"] == 6
    assert 0 < steps["answer"]["p50"] <= steps["answer"]["max"]
    assert answer.json["expected"] >= 3 * steps["answer"]["count"]
    assert "outbox" not in "".join(answer.json["not_judged"])
    assert "\nanswer  " in answer.err
    (report,) = tmp_path.glob("loadtest-*.html")
    assert "<td>answer</td>" in report.read_text()


def spoil(fault, type_, seats):
    """The third event of this type goes wrong, for the players on these seats."""

    def for_player(name):
        seen = []

        def change(push):
            if name[-1] not in seats or push["push"]["pub"]["tags"]["type"] != type_:
                return [push]
            seen.append(push)
            if len(seen) == 3:
                return [push, push] if fault == "duplicated" else []
            return [push, seen[2]] if len(seen) == 4 and fault == "out_of_order" else [push]

        return change

    return for_player


@pytest.mark.parametrize(
    ("fault", "type_", "seats", "durable"),
    [
        ("lost", "answered", "1", False),
        ("lost", "answered", "012", False),
        ("lost", "moved", "1", True),
        ("duplicated", "answered", "012", True),
        ("out_of_order", "answered", "012", True),
        ("out_of_order", "moved", "012", False),
    ],
)
async def test_the_load_test_fails_for_a_server_that_drops_repeats_or_swaps_an_event(
    play, fault, type_, seats, durable
):
    options = "--patience 6" if fault == "lost" else ""
    answer = await play(JOIN + FIVE_TURNS, options, durable=durable, tamper=spoil(fault, type_, seats))
    assert (answer.code, list(flaws(answer))) == (1, [fault]), answer.err
    assert answer.json[fault] >= len(seats)
    assert "For example, load-" in answer.err


def deaf(seats, but=""):
    """The players on these seats get only events of this type."""

    def for_player(name):
        return lambda push: [push] if name[-1] not in seats or push["push"]["pub"]["tags"]["type"] == but else []

    return for_player


async def test_events_from_before_the_load_do_not_show_that_events_arrive(play):
    hears_of_the_second = """\
    first = player.room.setdefault("first", player)
    if player.seat == 1:
        await first.wait_for("joined", lambda data: data["player"] == player.name)
"""
    answer = await play(JOIN + hears_of_the_second + FIVE_TURNS, "--players 2", tamper=deaf("01", but="joined"))
    assert (answer.code, "no event reached a player" in answer.err) == (1, True), answer.err


async def test_the_load_test_fails_for_a_player_that_gets_no_direct_event_of_a_durable_stream(play):
    file = JOIN + 'async def play(player):\n    await player.publish({"x": 1})\n'
    options = f"--players 2 --rate 2 --patience {SHORT} --seconds {2 * SHORT}"
    answer = await play(file, options, durable=True, tamper=deaf("1", but="joined"))
    assert (answer.code, list(flaws(answer))) == (1, ["lost"]), answer.err


async def test_a_direct_event_that_all_miss_is_found_by_the_player_that_waits_for_it(play):
    file = JOIN + 'async def play(player):\n    await player.publish({"x": 1})\n    await player.wait_for("moved")\n'
    options = "--publishers 1 --patience 6 --seconds 6"
    answer = await play(file, options, tamper=spoil("lost", "moved", "012"))
    assert (answer.code, flaws(answer)) == (1, {"unanswered": 1}), answer.err
    assert "players.py:15: no such 'moved' came" in answer.err


async def test_the_load_test_says_what_it_could_not_judge(play):
    """The game hides its answers, and sends each player a view of its own."""

    async def publish(member, data):
        member.send({"yours": member.user})

    def render(entry):
        return None if entry.type == "answered" else entry.data

    file = PLAYERS.replace('"answered", lambda data: data["player"]', 'None, lambda data: data["yours"]')
    file = file.replace('    with player.step("answer"):', "    if True:")
    answer = await play(file, publish=publish, render=render, snapshot=lambda member: Snapshot({}))
    assert (answer.code, flaws(answer)) == (0, {}), answer.err
    hidden, messages = answer.json["not_judged"]
    assert "no player ever received: answered" in hidden
    assert "member.send()" in messages
    assert "as far as the test could check" in answer.err


async def test_without_the_database_a_loss_for_all_is_not_judged(play):
    answer = await play(JOIN + FIVE_TURNS, database=False, tamper=spoil("lost", "answered", "012"))
    assert "Every player is missing 1 sequence number. Set ZZOL_DATABASE_URL" in answer.json["not_judged"][0]


async def test_players_take_turns_and_change_rooms(play):
    """Each waits for the move of the other, so the last turn ends only if they play on."""
    lobby = '    await player.enter("room:L", await player.request("POST", "/rooms/L/join"))\n'
    file = JOIN.replace("    if player.seat == 0:", f"{lobby}    if player.seat == 0:") + IN_TURNS
    answer = await play(file, "--players 2", rpc=lambda client, method, data: 2 * data)
    assert (answer.code, flaws(answer)) == (0, {}), answer.err
    assert answer.json["inputs"]["uncertain"] == 0


@pytest.mark.parametrize(
    ("wrong", "right", "said"),
    [
        ('{"y": 1}', '{"x": 1}', ["the game accepted no inputs", "players.py:14: publish: 422 send a position"]),
        ('"choice": 9', '"choice": 2', ["the step 'answer' never succeeded", "players.py:16: HTTP 409"]),
        ('data["name"]', 'data["player"]', ['"players.py", line 17, in <lambda>', "KeyError: 'name'"]),
        ("    player.publish", "    await player.publish", ["'await'"]),
    ],
)
async def test_a_run_without_its_load_fails_and_names_the_line(play, wrong, right, said):
    answer = await play(PLAYERS.replace(right, wrong))
    assert (answer.code, answer.json["exact"]) == (1, False), answer.err
    assert [each for each in said if each not in answer.err] == [], answer.err


async def test_a_turn_that_never_ends_fails_the_run_although_the_others_play(play):
    file = f"{PLAYERS}    if player.seat == 1:\n        await asyncio.Future()\nimport asyncio{SOONER}"
    # Polling without a pause, the room sees that the turn has ended before its error arrives.
    answer = await play(f"{file}room._POLL_INTERVAL_SECONDS = 0\n")
    assert (answer.code, answer.json["exact"]) == (1, False), answer.err
    assert '"players.py", line 19, in play' in answer.json["traceback"]
    assert "play() did not finish within 6 s" in answer.json["traceback"]


async def test_a_join_that_never_ends_names_its_line(play):
    answer = await play(f"import asyncio\nasync def join(player):\n    await asyncio.Future()\nplay = join{SOONER}")
    assert answer.code == 2, answer.err
    assert '"players.py", line 3, in join' in answer.err
    assert "join() did not finish within 6 s" in answer.err


async def test_a_file_that_blocks_its_process_ends_a_long_run(play, monkeypatch):
    monkeypatch.setattr("zzol_relay.loadtest.runner.GRACE_SECONDS", 0)
    file = f"{JOIN}import time\nasync def play(player):\n    time.sleep({2 * SHORT})\n"
    answer = await play(file, f"--players 1 --rate 0.5 --seconds 600 --patience {SHORT}")
    assert (answer.code, "Does players.py block" in answer.err) == (1, True), answer.err


async def test_a_server_that_falls_silent_fails_although_nobody_waits_for_an_event(play):
    silent = asyncio.Event()

    def after_three_events(name):
        seen = []

        def change(push):
            seen.append(push)
            if len(seen) == 3:
                silent.set()
            return [push]

        return change

    answer = await play(JOIN + FORGIVING, f"--players 1 --patience {SHORT}", tamper=after_three_events, silent=silent)
    assert (answer.code, flaws(answer)) == (1, {"stranded": 1}), answer.err
    assert "inputs got no clear response" in answer.err


@pytest.mark.parametrize(
    ("first_line", "said"),
    [
        ('player.request("POST", "/login")', f"no answer within {SHORT:g} s"),
        ('player.enter("room:A")', "does not let the player in"),
    ],
)
async def test_a_server_that_never_answers_is_explained(first_line, said):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        file = f"async def join(player):\n    await {first_line}\nplay = join"
        answer = await loadtest(file, f"--target 127.0.0.1:{listener.getsockname()[1]} --patience {SHORT}")
    assert (answer.code, said in answer.err, "line 2, in join" in answer.err) == (3, True, True), answer.err


@pytest.mark.parametrize(
    ("wrong", "right", "said"),
    [
        ('"/signin"', '"/login"', ["line 5, in join", "HTTP 404"]),
        (', "forged")', ", token)", ["line 10, in join", "Check the token"]),
        (", login)", ", token)", ["line 10, in join", "two strings"]),
        ("print(f", "await player.enter(f", ["must call 'await player.enter"]),
    ],
)
async def test_a_player_that_cannot_join_stops_the_run(play, wrong, right, said):
    answer = await play(PLAYERS.replace(right, wrong))
    assert (answer.code, answer.out) == (2, ""), answer.err
    assert [each for each in said if each not in answer.err] == [], answer.err
    assert "zzol_relay/" not in answer.err


@pytest.mark.parametrize("callback", ["snapshot", "publish"])
async def test_an_error_in_the_game_points_to_its_log(play, callback):
    answer = await play(PLAYERS, f"--patience {2 * SHORT}", **{callback: lambda *arguments: 1 / 0})
    assert (answer.code != 0, "read its log" in answer.err, "--target" in answer.err) == (True, True, False), answer.err


async def test_a_server_without_tls_is_explained():
    async def answer_in_plain_text(reader, writer):
        await reader.read(1)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer_in_plain_text, "127.0.0.1") as server:
        answer = await loadtest(PLAYERS, f"--target wss://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws")
    assert (answer.code, "begins with ws://" in answer.err) == (3, True), answer.err


@pytest.mark.parametrize(
    ("file", "options", "code", "said"),
    [
        ("x = 1\ndef (", "", 2, '"players.py", line 2'),
        ("\nimport nothing_like_it", "", 2, '"players.py", line 2'),
        (JOIN, "", 2, "no function play"),
        (JOIN + "def play(player): ...", "", 2, "line 13: write 'async def play(player)'"),
        (JOIN + "async def play(): ...", "", 2, "line 13: write 'async def play(player)'"),
        (PLAYERS, "--size 100", 2, "--size can't be used with a players file"),
        (PLAYERS, "", 3, "cannot connect to 127.0.0.1"),
    ],
    ids=["syntax", "import", "missing", "plain def", "no argument", "option", "no server"],
)
async def test_a_wrong_file_or_address_is_explained(file, options, code, said):
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        answer = await loadtest(file, f"--target 127.0.0.1:{bound.getsockname()[1]} {options}")
    assert (answer.code, said in answer.err) == (code, True), answer.err


SENT_AWAY = """\
from zzol_relay.hub import RefusedError

async def play(player):
    player.cookies = {"its": "own"}
    assert player.cookies == {"its": "own"}
    await player.publish({"x": 1})
    await player.rpc("send me away", f"room:{player.room['code']}")
    try:
        await player.publish({"x": 1})
    except ConnectionError as error:
        assert isinstance(error, RefusedError)
    else:
        raise AssertionError("it was accepted")
    finally:
        await join(player)
"""


async def test_a_file_may_keep_its_own_cookies_and_catch_either_error_after_it_was_sent_away(play):
    members = {}

    async def publish(member, data):
        members[member.user] = member
        member.send(data)

    async def rpc(client, method, data):
        members[client.user].unsubscribe()

    answer = await play(JOIN + SENT_AWAY, "--players 1 --rate 2", database=False, publish=publish, rpc=rpc)
    assert (answer.code, answer.json["traceback"]) == (0, ""), answer.err
    assert answer.json["steps"]["play"]["failed"] == 0


async def test_the_address_is_not_doubted_once_it_has_worked(play):
    file = """\
async def play(player):
    target = player._device.target
    player._device.target = target.replace("/ws", "/gone")
    try:
        await player.enter("room:1")
    finally:
        player._device.target = target
        await join(player)
"""
    answer = await play(JOIN + file, "--players 1 --patience 2", database=False)
    assert ("The address has worked before" in answer.err, "Is --target" in answer.err) == (True, False), answer.err


async def test_errors_are_in_the_headline_even_if_a_threshold_allows_them(play, tmp_path):
    async def rpc(client, method, data):
        if method == "bug":
            raise RuntimeError("a bug")
        raise RefusedError("not your turn", 409)

    turn = """\
async def play(player):
    if player.name not in player.room:
        player.room[player.name] = "has played"
        for method in ("bug", "bug", "rule", "rule"):
            try:
                await player.rpc(method)
            except Exception:
                pass
        await player.publish({"x": 1})
"""
    answer = await play(JOIN + turn, "--threshold errors<50%", rpc=rpc)
    assert answer.code == 0, answer.err
    assert "The error rate was 40 % (6 errors in 15 requests)." in answer.err

    answer = await play(JOIN + turn, "--threshold errors<1% --threshold p95<300s --html report.html", rpc=rpc)
    assert (answer.code, answer.json["exact"], answer.json["passed"]) == (1, True, False)
    assert [each["passed"] for each in answer.json["thresholds"]] == [False, True]
    assert "errors < 1 %: missed, the error rate was 40 %" in answer.err
    assert "<td>the error rate was 40 %</td>" in (tmp_path / "report.html").read_text()


@pytest.mark.timed
async def test_each_planned_turn_is_accounted_for(play, tmp_path):
    async def rpc(client, method, data):
        if method == "freeze":
            await asyncio.sleep(3)
            return
        raise RefusedError("no", data, temporary=method == "temporary")

    turn = """\
CALLS = [("temporary", 503), ("final", 401), ("final", 408), ("final", 503), ("temporary", 409), ("freeze", 0)]
async def play(player):
    await player.publish({"x": 1})
    if CALLS:
        await player.rpc(*CALLS.pop(0))
"""
    answer = await play(JOIN + turn, "--players 1 --seconds 3 --threshold errors<50% --html report.html", rpc=rpc)
    assert (answer.code, answer.json["error_percent"] > 0) == (0, True), answer.err
    # The player starts a moment after the load, so its last turn may fall after the end.
    planned = answer.json["turns"]["planned"]
    assert planned == pytest.approx(30, abs=2)
    assert answer.json["turns"] == {"planned": planned, "ok": 1, "errors": 3, "refused": 2, "not_begun": planned - 6}
    for report in (answer.err, (tmp_path / "report.html").read_text()):
        assert f"Of {planned} planned turns, 2 were refused and {planned - 6} were skipped" in report
        assert f"Players skipped {planned - 6} turns" in report


async def test_a_timeout_of_the_file_itself_is_one_error_whether_it_is_caught_or_not(play):
    turn = """\
import asyncio
async def play(player):
    if player.name not in player.room:
        player.room[player.name] = "has played"
        await player.publish({"x": 1})
        try:
            async with asyncio.timeout(0):
                await player.request("POST", "/rooms")
        except TimeoutError:
            if player.seat == 0:
                raise
"""
    answer = await play(JOIN + turn, "--threshold errors<60%")
    assert answer.code == 0, answer.err
    assert "The error rate was 50 % (3 errors in 6 requests)." in answer.err


async def test_a_room_that_joins_in_the_ramp_up_and_gets_nothing_has_lost_its_events(play):
    def silence_the_last_room(name):
        return lambda push: [] if name.split("-")[-2] == "1" else [push]

    options = "--rooms 2 --players 1 --processes 2 --ramp-up 1 --seconds 4 --rate 2 --patience 6"
    answer = await play(JOIN + FIVE_TURNS, options, tamper=silence_the_last_room)
    assert (answer.code, list(flaws(answer))) == (1, ["lost"]), answer.err
    assert answer.json["seconds"] == 5


@pytest.mark.parametrize(
    ("error", "headline"),
    [("TimeoutError", "not all players could join"), ("KeyError", "an error in players.py ended the run")],
)
async def test_a_join_that_fails_in_the_ramp_up_ends_the_run_with_a_verdict(play, error, headline):
    file = PLAYERS.replace(
        "    login =", f'    if "-1-" in player.name: raise {error}("the game is full")\n    login ='
    )
    answer = await play(file, "--rooms 2 --ramp-up 2 --seconds 200")
    assert (answer.code, flaws(answer)) == (1, {})
    assert "the game is full" in answer.err
    assert f"Failed: {headline}." in answer.err


def test_a_search_with_taps_ramps_up_and_measures_its_private_processes():
    options = "--find-capacity --max-rooms 3 --players 2 --servers 1 --ramp-up 3 --seconds 2 --patience 30 --drops 0"
    answer = run_cli("loadtest", "--json", "--threshold", "p95<300s", *options.split())
    assert answer.code == 0, answer.err
    assert answer.json["at_least"]
    step = answer.json["steps"][0]
    assert list(step["cpu"]) == ["server", "Redis", "database"]
    assert step["offered_per_second"] == 12
    assert step["run"]["exact"]
    # The second room begins a second late, and the third two seconds.
    assert 0 < step["run"]["taps"]["sent"] <= 4 * (7 + 6 + 5)
