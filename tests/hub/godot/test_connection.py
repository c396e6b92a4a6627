"""The Godot addon stays connected for as long as the hub allows it to, and no longer."""

import itertools
import signal
import time
from pathlib import Path

import pytest
from sqlalchemy.orm import Session

from tests.hub.godot.games import token
from tests.support.requirements import skip_or_fail
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browsers

EXPIRIES = "[member.grant.expires for member in hub.members('chat:A')] + [hub.clients[0].grant.expires]"


def assert_stays_closed(game, proxy):
    attempts = proxy.connections
    # Longer than the first two backoffs.
    game.run("await game.create_timer(1.5).timeout")
    assert game.run("return relay.state == RelayClient.State.CLOSED")
    assert proxy.connections == attempts


@pytest.mark.timed
def test_tokens_are_refreshed_before_they_expire_even_while_the_game_is_paused(game, start, port, record):
    server = start(refresh_grace=0.01, ping_interval=1, ping_timeout=2)
    game.run("game.paused = true\nEngine.time_scale = 0.0")
    short, long = ({"channel": "chat:A", "allow": [], "lifetime": seconds} for seconds in (6, 3600))
    code = 'game.watch(relay.subscribe("chat:A")).get_token = func(): return tokens.pop_front()'
    game.run(code, tokens=[token(**short), "", token(**long)])
    game.connect(port, tokens=[token(allow=[], lifetime=6), "", token(allow=[])])
    game.wait(lambda: game.recovered("chat:A"), [False])
    expired_at = max(server.run(EXPIRIES))
    wait_until(lambda: time.time() > expired_at + 1)
    assert min(server.run(EXPIRIES)) > expired_at + 3000
    record("chat:A", 1)
    game.wait(lambda: game.data("chat:A"), [1])
    assert (game.seen("reconnecting"), game.recovered("chat:A")) == ([], [False])
    assert game.run("return game.token_calls") == 3


def test_missing_late_and_expired_tokens_are_fetched_again(game, start, port):
    expired = token(lifetime=1)
    expired_at = time.time() + 1
    start()
    wait_until(lambda: time.time() > expired_at)
    game.run("relay.timeout = 3")
    game.connect(port, "chat:A", tokens=["", None, expired, token()])
    assert [each[:2] for each in game.seen("reconnecting")][:3] == [
        [0, "get_token returned no token"],
        [0, "get_token took too long"],
        [109, "token expired"],
    ]


def test_close_codes(game, start, proxy):
    server = start()
    game.connect(proxy.port)
    for count, code in enumerate([3001, 4499, 3503, 4500], 2):
        server.run(f"hub.clients[-1].disconnect({code}, 'why')")
        if code in (3503, 4500):
            game.wait(lambda: game.seen("closed")[-1:], [[code, "why"]])
            assert_stays_closed(game, proxy)
            game.run("relay.open()")
        game.wait(lambda: len(game.seen("connected")), count)
    assert game.codes("reconnecting") == [3001, 4499]

    game.run('relay.call_rpc("echo", "x".repeat(200_000))')
    game.wait(lambda: game.codes("closed"), [3503, 4500, 1009])
    game.open(proxy.port, tokens=["<html>"])
    game.wait(lambda: game.codes("closed")[3:], [3500])
    game.expected_errors.append("must start with ws://")
    game.run('relay.url = "https://127.0.0.1"\nrelay.open()')
    game.wait(lambda: "must start with ws://" in game.seen("closed")[-1][1])


def test_a_ban_from_a_channel_and_from_the_hub(game, start, proxy, engine, producer):
    start()
    game.connect(proxy.port, "room:A")
    with Session(engine) as session, session.begin():
        producer.record(session, "room:A", "banned", "for cheating")
        producer.block(session, "ann", channel="room:A")
    game.wait(lambda: game.seen("unsubscribed", "room:A"), [2000])
    assert game.data("room:A") == ["for cheating"]

    with Session(engine) as session, session.begin():
        producer.block(session, "ann")
    game.wait(lambda: game.seen("closed"), [[3503, "blocked"]])
    assert_stays_closed(game, proxy)
    game.run("relay.open()")
    game.wait(lambda: game.codes("closed"), [3503, 3503])
    assert len(game.seen("connected")) == 1


@pytest.mark.timed
def test_backoff_grows_with_jitter_and_ends_when_the_app_resumes(start_game, proxy):
    proxy.refuse()
    games = [start_game(), start_game()]
    for game in games:
        game.run("seed(1)")
        game.open(proxy.port)
    pauses = []
    for game in games:
        game.wait(lambda game=game: len(game.seen("reconnecting")) >= 6)
        times = [milliseconds for _, _, milliseconds in game.seen("reconnecting")[:6]]
        pauses.append([later - earlier for earlier, later in itertools.pairwise(times)])
        for attempt, pause in enumerate(pauses[-1]):
            assert 200 * 2**attempt <= pause < 400 * 2**attempt + 500
    assert max(abs(first - second) for first, second in zip(*pauses, strict=True)) > 50

    code = """
        await relay.reconnecting
        var began = Time.get_ticks_msec()
        relay.notification.call_deferred(Node.NOTIFICATION_APPLICATION_RESUMED)
        await relay.reconnecting
        return Time.get_ticks_msec() - began
    """
    assert games[0].run(code) < 2000


def test_a_silent_server_is_noticed_while_connected_and_while_connecting(game, start, proxy, record):
    start(ping_interval=1)
    game.run("relay.timeout = 2")
    game.connect(proxy.port, "chat:A")
    proxy.go_silent()
    record("chat:A", 1)
    game.wait(lambda: [reason for _, reason, _ in game.seen("reconnecting")[:2]], ["the hub is silent"] * 2)
    proxy.heal()
    game.wait(lambda: game.data("chat:A"), [1])


def test_a_pause_during_the_handshake_does_not_stop_the_client(game, start, proxy):
    server = start(handshake_timeout=2)
    game.run("relay.timeout = 1000")
    proxy.stall("server")
    game.open(proxy.port)
    wait_until(lambda: server.run("len(hub.clients)"))
    proxy.stall("client")
    game.program.kill(signal.SIGSTOP)
    wait_until(lambda: server.run("all(client.closed for client in hub.clients)"))
    proxy.resume()
    game.program.kill(signal.SIGCONT)
    game.wait(lambda: len(game.seen("connected")), 1)
    assert game.codes("reconnecting") == [3502]


def test_a_phone_that_slept_does_not_wait_for_a_ping(start_game, start, proxy, record, tmp_path):
    library = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
    if library is None:
        skip_or_fail("libfaketime is not installed (loadtest/harness/prepare.sh basic)")
    # As on a sleeping phone, only the system clock advances.
    offset = tmp_path / "offset"
    offset.write_text("+0\n")
    faked = {"FAKETIME_TIMESTAMP_FILE": str(offset), "FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    game = start_game(LD_PRELOAD=str(library), **faked)
    start(ping_interval=600)
    game.connect(proxy.port, "chat:A")
    proxy.forget_connections()
    record("chat:A", 1)
    (tmp_path / "later").write_text("+1000\n")
    (tmp_path / "later").replace(offset)
    game.wait(lambda: (game.recovered("chat:A"), game.data("chat:A")), ([False, True], [1]))


def test_no_token_is_fetched_after_a_handler_removes_the_client_from_the_tree(game, start, port):
    start()
    game.run("relay.connected.connect(func(_data): game.root.remove_child(relay), CONNECT_ONE_SHOT)")
    game.connect(port)
    assert game.run("return game.token_calls") == 1
    game.run("game.root.add_child(relay)")
    game.wait(lambda: len(game.seen("connected")), 2)


@pytest.mark.parametrize("callable_", ["fetch", "func(): return fetch()"])
def test_a_get_token_whose_scene_was_freed_is_reported(game, start, port, callable_):
    start()
    reason = "get_token is no longer valid"
    game.expected_errors.append(reason)
    code = """
        var script = GDScript.new()
        script.source_code = source
        script.reload()
        var scene = script.new()
        relay.get_token = scene.callable()
        scene.free()
    """
    game.run(code, source=f"extends Node\nfunc fetch(): return ''\nfunc callable():\n\treturn {callable_}\n")
    game.open(port)
    game.wait(lambda: bool(game.seen("reconnecting") or game.seen("closed")))
    assert reason in game.seen("reconnecting")[0][1]
    game.wait(lambda: reason in game.program.errors)
    game.run("relay.get_token = game.next_token")
    game.wait(lambda: len(game.seen("connected")), 1)


@pytest.mark.parametrize("scheme", ["ws", "https"])
def test_opening_from_the_closed_handler_backs_off(game, start, port, scheme):
    start()
    game.expected_errors.append("must start with ws://")
    code = """
        var times = []
        var reopen = func(_code, _reason):
            times.append(Time.get_ticks_msec())
            if times.size() < 4:
                relay.open()
        relay.closed.connect(reopen)
        relay.url = url
        game.tokens = ["not a token"]
        relay.open()
        while times.size() < 4:
            await game.process_frame
        return times
    """
    times = game.run(code, url=f"{scheme}://127.0.0.1:{port}/")
    for attempt, (earlier, later) in enumerate(itertools.pairwise(times)):
        assert later - earlier >= 190 * 2**attempt


@pytest.mark.parametrize("unsubscribe_code", [None, 2000, 2500], ids=["refused", "kicked", "interrupted"])
def test_a_subscription_that_keeps_ending_backs_off(game, start, port, unsubscribe_code):
    start()
    game.connect(port)
    code = """
        var times = []
        var room = relay.subscribe(channel)
        while times.size() < 4:
            room.subscribe_data = data
            if interrupts:
                await room.resubscribing
            else:
                await room.unsubscribed
                room = relay.subscribe(channel)
            times.append(Time.get_ticks_msec())
        room.unsubscribe()
        return times
    """
    channel = "chat:A" if unsubscribe_code else "user:#bob"
    data = {"end_with": unsubscribe_code}
    times = game.run(code, channel=channel, data=data, interrupts=unsubscribe_code == 2500)
    for attempt, (earlier, later) in enumerate(itertools.pairwise(times)):
        assert later - earlier >= 190 * 2**attempt
