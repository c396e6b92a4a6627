"""``zzol-relay loadtest`` drives a deployment, and notices what goes wrong."""

import asyncio
import itertools
import json
import os
import resource
import signal
import socket
import sys

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from tests.support.cli import Answer, run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import serving
from tests.support.server import API_KEY, TOKEN_KEY, Server, line_with, program
from zzol_relay import Stream
from zzol_relay.hub import Forward, RefusedError, Rules
from zzol_relay.hub.overload.gate import Gate
from zzol_relay.loadtest.sql.backlog import waiting_events

pytestmark = pytest.mark.load

KEY = "k" * 32
SMALL = "--rooms 1 --players 2 --publishers 1 --rate 20 --seconds 1 --drops 0 --patience 30"


@pytest.fixture(autouse=True)
def _reports_go_elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def relay(make_relay, sqlite_engine):
    return make_relay(sqlite_engine, worker=False, redis_timeout=10)


@pytest.fixture
def dead_port():
    """It is ours, and nothing listens there."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


async def loadtest(options: str, **env: str) -> Answer:
    return await asyncio.to_thread(run_cli, "loadtest", "--json", *f"{SMALL} {options}".split(), **env)


def is_load(member) -> bool:
    """The room of the first try comes after the only room."""
    return member.channel.endswith("-0")


@pytest.mark.release
async def test_each_flaw_is_found_and_refusals_are_none(relay, tmp_path):
    held = []

    async def publish(member, data):
        number = data["number"] if is_load(member) else None
        if number == 3:
            held.append(data)
        for each in {1: [], 2: [data, data], 3: [], 4: [data, *held], 6: []}.get(number, [data]):
            await relay.publish(member.channel, "t", each)
        if number in (5, 6):
            raise RefusedError("<script>busy\x1b", 100, temporary=True)

    async with serving(relay, publish=publish, messages_per_second=1000) as served:
        answer = await loadtest(f"--target {served.url}?secret=hush-hush --token-key {KEY} --seconds 2")
    found = answer.json
    assert [found[name] for name in ("lost", "duplicated", "out_of_order", "invented")] == [2, 2, 2, 2]
    assert (answer.code, found["exact"], found["taps"]["refused"]) == (1, False, 2)
    assert "Failed: 2 deliveries lost, 2 deliveries duplicated" in answer.err
    (report,) = tmp_path.glob("loadtest-*.html")
    page = report.read_text()
    assert page.count('"wide"><svg') == 6
    assert "&lt;script&gt;busy" in page
    for secret in ("<script", "\x1b", "hush-hush", KEY):
        assert secret not in page + answer.err.replace("<script>", "")


@pytest.mark.release
async def test_an_announced_loss_passes(relay):
    # Who misses more than one tap cannot recover.
    options = {"publish": Forward(), "rules": {"room": Rules(history=1)}, "messages_per_second": 1000}
    async with serving(relay, **options) as served:
        answer = await loadtest(f"--target {served.url} --players 8 --publishers 8 --drops 600", ZZOL_TOKEN_KEY=KEY)
    assert (answer.code, answer.json["lost"]) == (0, 0), answer.err
    assert answer.json["announced"] > 0
    assert "the hub reported the gaps" in answer.err


async def test_a_player_that_is_sent_away_has_lost_nothing(relay):
    async def publish(member, data):
        await relay.publish(member.channel, "t", data)
        if is_load(member) and data["number"] == 0:
            member.client.disconnect(4500, "out")

    async with serving(relay, publish=publish) as served:
        answer = await loadtest(f"--target {served.url} --token-key {KEY}")
    assert (answer.code, answer.json["stranded"], answer.json["lost"]) == (1, 1, 0)
    assert "4500 out" in answer.err
    assert "were skipped" in answer.err


async def test_a_refused_tap_is_an_error_unless_a_rule_of_the_game_refused_it(relay):
    refusals = [RefusedError("busy", 503, temporary=True), RefusedError("log in", 401), RefusedError("late", 409)]

    async def publish(member, data):
        if is_load(member) and refusals:
            raise refusals.pop()
        await relay.publish(member.channel, "t", data)

    async with serving(relay, publish=publish, messages_per_second=1000) as served:
        answer = await loadtest(f"--target {served.url} --token-key {KEY} --publishers 2 --threshold errors<1%")
    assert (answer.code, answer.json["exact"]) == (1, True), answer.err
    assert (answer.json["turns"]["errors"], answer.json["turns"]["refused"]) == (2, 1)


async def test_what_an_overloaded_hub_refuses_is_not_lost(relay, monkeypatch):
    """The hub refuses every second tap. It closes the player that only listens, and refuses it three times."""
    taps, answers, closed = itertools.count(), [], []

    async def publish(member, data):
        if is_load(member) and not closed:
            closed.extend(each for each in served.hub.clients if each.user.endswith("-0-2"))
            answers.extend([False] * 3)
            closed[0].disconnect(4000, "come back")
        await relay.publish(member.channel, "t", data)

    monkeypatch.setattr(Gate, "admit_input", lambda gate, client: next(taps) % 2 == 0)
    monkeypatch.setattr(Gate, "admit_connection", lambda gate: answers.pop() if answers else True)
    async with serving(relay, publish=publish, messages_per_second=1000) as served:
        answer = await loadtest(f"--target {served.url} --token-key {KEY} --players 3 --publishers 2 --seconds 2")
    assert (answer.json["exact"], answer.json["stranded"], answer.json["recovered"]) == (True, 0, 1), answer.err
    assert "Failed: missed the threshold errors < 1 %" in answer.err
    assert answer.json["taps"]["refused"] > 0
    assert "taps because it was overloaded" in answer.err
    assert "refused 3 connection attempts" in answer.err


@pytest.mark.parametrize(
    ("refuses_first_try", "code", "said"),
    [(True, 2, "use a players file"), (False, 1, "Failed: the server accepted no taps")],
)
async def test_recorded_events_do_not_pass_a_game_that_refuses_all_taps(
    make_relay, sqlite_engine, sqlite_url, refuses_first_try, code, said
):
    async def publish(member, data):
        if refuses_first_try or is_load(member):
            raise RefusedError("not a move")
        await relay.publish(member.channel, "t", data)

    relay = make_relay(sqlite_engine)
    async with serving(relay, publish=publish) as served:
        arguments = f"loadtest --json --rooms 1 --seconds 1 --drops 0 --patience 30 --target {served.url}".split()
        answer = await asyncio.to_thread(run_cli, *arguments, ZZOL_TOKEN_KEY=KEY, ZZOL_DATABASE_URL=sqlite_url)
    assert (answer.code, said in answer.err) == (code, True), answer.err


async def test_a_first_try_says_what_to_change(make_relay, sqlite_engine, dead_port):
    async def publish(member, data):
        if len(data["pad"]) == 100:
            await relay.publish(member.channel, "t", {"wrapped": data})

    rules = {"shut": Rules(subscribe="nobody"), "read": Rules(publish="nobody")}
    relay = make_relay(sqlite_engine, [Stream(name=name) for name in ("room", *rules)], worker=False, redis_timeout=10)
    async with serving(relay, publish=publish, rules=rules) as served:
        for options, code, said in [
            ("", 2, "The server requires tokens"),
            (f"--token-key {'w' * 32}", 2, "server rejected the token"),
            (f"--token-key {KEY} --stream chat", 2, "no stream 'chat'"),
            (f"--token-key {KEY} --stream shut", 2, "Let tokens subscribe"),
            (f"--token-key {KEY} --stream read", 2, "may not publish"),
            (f"--token-key {KEY} --size 20000", 2, "Check --size"),
            (f"--token-key {KEY} --size 155", 2, "must not change it"),
            (f"--token-key {KEY} --patience 2", 2, "did not reach"),
            (f"--token-key {KEY} --target 127.0.0.1:{dead_port}", 3, "Start the server"),
        ]:
            answer = await loadtest(f"--target {served.url} {options}")
            assert (answer.code, answer.out, said in answer.err) == (code, "", True), answer.err


@pytest.mark.parametrize(
    ("options", "file", "said"),
    [
        ("--target 127.0.0.1:PORT --fault flush-redis@0", "", "never injects faults into servers"),
        ("--fault flush-redis@0", "port = PORT\n[streams.room]", "never injects faults into servers"),
        ("--fault flood@0", "", "choose one of"),
        ("--fault flush-redis@5", "", "after the load"),
        (f"--token-key {KEY}", "", "need an existing deployment"),
        ("--target ftp://127.0.0.1:PORT", "", "not the address"),
        ("--target 127.0.0.1:PORT --transactions 5", "", "needs the target's database"),
        ("--publishers 3", "", "must not exceed"),
        ("--seconds inf", "", "must be a number"),
        ("--html no/where.html", "", "cannot write"),
        ("--stream chat", "port = PORT\n[streams.room]", "it has room"),
        ("", "port = PORT\n[streams.room]\ngroups = true", "consumers, webhooks or backend"),
        ("", 'port = PORT\ntoken_key = "-----BEGIN PUBLIC KEY-----"\n[streams.room]', "second_token_key"),
        ("--rooms 200", "", "ulimit -n 464"),
    ],
)
async def test_wrong_options_start_nothing(options, file, said, dead_port, tmp_path, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, 256))
    (tmp_path / "relay.toml").write_text(file.replace("PORT", str(dead_port)))
    answer = await loadtest(options.replace("PORT", str(dead_port)) + " --config relay.toml" * bool(file))
    assert (answer.code, said in answer.err, len(answer.err.splitlines())) == (2, True, 1), answer.err
    assert not list(tmp_path.glob("*.html"))


async def test_without_the_extra_it_says_what_to_install(monkeypatch):
    monkeypatch.delitem(sys.modules, "zzol_relay.loadtest.page", raising=False)
    monkeypatch.setitem(sys.modules, "jinja2", None)
    answer = await loadtest("")
    assert (answer.code, "[loadtest] extra" in answer.err) == (2, True)


@pytest.mark.release
@ON_ONE_DATABASE
async def test_the_load_test_records_beside_real_rooms_and_changes_nothing(
    make_relay, engine, relay_tables, database_url
):
    """An embedded hub: it has no procedures, and its clients may not publish."""
    relay = make_relay(engine, [Stream(name="room", shards=2, retention=777, groups=True)], redis_timeout=10)
    async with serving(relay) as served:
        real = await served.peer("A")
        options = f"--target {served.url} --token-key {KEY} --rooms 2 --transactions 40"
        with_taps = await loadtest(options, ZZOL_DATABASE_URL=database_url)
        arguments = f"loadtest --json --players 2 --seconds 1 --drops 0 --patience 30 {options}".split()
        answer = await asyncio.to_thread(run_cli, *arguments, ZZOL_DATABASE_URL=database_url)
    assert (with_taps.code, "--publishers 0" in with_taps.err) == (2, True)
    assert answer.code == 0, answer.err
    assert "only listen to recorded events" in answer.err
    assert answer.json["expected"] == 2 * answer.json["transactions"]["committed"] > 0
    assert real.data == []
    with engine.connect() as connection:
        layout = connection.execute(text(f"SELECT shards, retention_ms, has_groups FROM {relay_tables.layout.name}"))
        assert layout.all() == [(2, 777_000, 1)]


@pytest.mark.parametrize("readable", [True, False])
async def test_events_that_wait_in_the_outbox_are_not_lost(
    readable, make_relay, sqlite_engine, sqlite_url, monkeypatch
):
    """The first poll of the outbox meets a database that is still unavailable."""
    failures = [PoolTimeoutError()]

    def fail_or_poll(*arguments):
        if failures:
            raise failures.pop()
        if not readable:
            raise OperationalError("SELECT", None, Exception(1142, "SELECT command denied"))
        return waiting_events(*arguments)

    monkeypatch.setattr("zzol_relay.loadtest.taps.room_writer.waiting_events", fail_or_poll)
    monkeypatch.setattr("zzol_relay.loadtest.taps.session.MAX_WAIT_FACTOR", 0.02)
    relay, worker = make_relay(sqlite_engine, worker=False, redis_timeout=10), make_relay(sqlite_engine)

    async def subscribe(member):
        if is_load(member):
            await asyncio.to_thread(worker.stop)
        return True

    async with serving(relay, subscribe=subscribe, publish=Forward()) as served:
        answer = await loadtest(f"--target {served.url} --token-key {KEY}", ZZOL_DATABASE_URL=sqlite_url)
    assert (answer.code, answer.json["lost"]) == (1, 0)
    committed = answer.json["transactions"]["committed"]
    assert committed > 0
    assert (answer.json["stuck"], answer.json["overdue"]) == ((committed, 0) if readable else (0, 2 * committed))


@pytest.mark.release
async def test_the_file_of_a_server_is_enough(database_url, redis_server, tmp_path):
    """Its only quiet stream forbids publishing, so the taps take the HTTP API."""
    values = {"database_url": database_url, "redis_url": redis_server.url, "api_key": API_KEY, "token_key": TOKEN_KEY}
    lines = [f'{name} = "{value}"' for name, value in (values | {"token_audience": "game"}).items()]
    file = tmp_path / "relay.toml"
    file.write_text("\n".join([*lines, '[streams.order]\ngroups = true\npublish = "user"\n[streams.news]']))
    with Server("--config", str(file), "--migrate") as server:
        answer = await loadtest("--config relay.toml --transactions 40", ZZOL_PORT=str(server.port))
        wrong = await loadtest(f"--config relay.toml --api-key {'w' * 20}", ZZOL_PORT=str(server.port))
    assert answer.code == 0, answer.err
    assert answer.json["channels"].startswith("news:load-")
    assert "through the HTTP API" in answer.err
    assert "zzol_record stored procedure isn't available" not in answer.err
    assert {"tap", "recorded", "commit"} <= answer.json["latency_ms"].keys()
    assert (wrong.code, "refuses the key" in wrong.err) == (2, True)


@pytest.mark.release
def test_the_load_test_breaks_its_own_deployment_and_has_a_verdict_after_ctrl_c(own_redis, own_client, tmp_path):
    own_client.set("mine", 1)
    options = "--db sqlite --durable --rooms 2 --drops 60 --seconds 100 --fault flush-redis@0.5 --fault redis-down@1:90"
    command = sys.executable, "-m", "zzol_relay", "loadtest", *options.split(), "--json", "--html", tmp_path / "a.html"
    with program(*command, ZZOL_REDIS_URL=own_redis.url) as child:
        line_with(child, "Injecting the fault redis-down")
        # A terminal sends it to all processes of the group.
        os.killpg(child.pid, signal.SIGINT)
        assert child.wait(100) == 130, child.lines
    found = json.loads("".join(child.lines[child.lines.index("{") : child.lines.index("}") + 1]))
    assert (found["exact"], found["interrupted"]) == (True, True)
    assert [fault["kind"] for fault in found["faults"]] == ["flush-redis", "redis-down"]
    assert found["latency_ms"]["tap"]["count"] > 0 < found["transactions"]["committed"]
    assert "Traceback" not in "".join(child.lines)
    assert (tmp_path / "a.html").exists()
    assert own_client.keys() == ["mine"]
