"""The Godot addon delivers every event once and in order, or reports that it couldn't."""

import json
import random
import signal
import threading

import pytest
from websockets.sync.server import serve

from tests.hub.godot.games import token
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browsers

CHANNELS = ("room:A", "chat:A", "user:#ann")
"""A durable channel, a non-durable one, and one that the server subscribes to."""


def everything(game):
    return [game.data(channel) for channel in CHANNELS]


def test_cuts_a_killed_server_and_a_suspended_game(game, start, proxy, record):
    server = start(ping_interval=1, ping_timeout=1)
    game.connect(proxy.port, *CHANNELS[:2])
    sent = []
    rng = random.Random(1)

    def send():
        numbers = range(len(sent), len(sent) + 5)
        sent.extend(numbers)
        for channel in CHANNELS:
            record(channel, *numbers)

    for _ in range(3):
        send()
        proxy.cut_after(server_bytes=rng.randrange(1500))
        send()
        game.wait(lambda: everything(game), [sent] * 3)
    assert proxy.cuts == 3

    server.child.kill()
    send()
    server = start(ping_interval=1, ping_timeout=1)
    game.wait(lambda: everything(game), [sent] * 3)

    game.program.kill(signal.SIGSTOP)
    send()
    wait_until(lambda: not server.run("len(hub.clients)"))
    send()
    game.program.kill(signal.SIGCONT)
    game.wait(lambda: everything(game), [sent] * 3)
    for channel in CHANNELS:
        assert set(game.recovered(channel)[1:]) == {True}


def test_a_redis_loss(game, start, port, record, redis_client):
    server = start()
    game.connect(port, *CHANNELS[:2])
    for channel in CHANNELS:
        record(channel, 1)
    game.wait(lambda: everything(game), [[1]] * 3)
    server.run("states.update({'chat:A': 'new', 'user:#ann': 'new'})")
    redis_client.flushall()
    record("room:A", 2)
    for channel in CHANNELS[1:]:
        game.wait(lambda channel=channel: [False, "new"] in game.seen("subscribed", channel))
    for channel in CHANNELS:
        record(channel, 3)
    game.wait(lambda: everything(game), [[1, 2, 3], [1, 3], [1, 3]])
    assert all(game.recovered("room:A")[1:])


def test_a_redis_loss_renews_a_subscription_without_a_reconnect(game, start, port, record, redis_client):
    start()
    game.connect(port, "chat:A")
    game.run('subs["user:#ann"].unsubscribe()\nawait relay.call_rpc("echo")')
    record("chat:A", 1)
    game.wait(lambda: game.data("chat:A"), [1])
    redis_client.flushall()
    game.wait(lambda: game.recovered("chat:A"), [False, False])
    assert (game.seen("resubscribing", "chat:A")[0], game.seen("reconnecting")) == (2500, [])


def test_a_megabyte_of_missed_events_at_twenty_frames_a_second(game, start, port, record):
    start()
    game.run("Engine.max_fps = 20")
    game.connect(port, "room:A", "chat:A")
    game.run("relay.close()")
    missed = [f"{number:01000}" for number in range(1100)]
    record("room:A", *missed)
    record("chat:A", *missed)
    game.run("relay.open()")
    game.wait(lambda: len(game.data("room:A")), len(missed))
    assert game.data("room:A") == missed
    assert game.recovered("room:A") == [False, True]
    # A non-durable stream supplies at most 512 KiB.
    game.wait(lambda: game.recovered("chat:A"), [False, False])
    assert (game.data("chat:A"), game.seen("reconnecting")) == ([], [])


def test_large_snapshots(game, start, port):
    server = start()
    server.run("states.update({'chat:A': 'x' * 4_000_000, 'user:#ann': 'x' * 600_000})")
    game.connect(port, "chat:A")
    game.wait(lambda: bool(game.recovered("user:#ann")))
    assert len(game.seen("subscribed", "chat:A")[0][1]) == 4_000_000
    assert len(game.seen("subscribed", "user:#ann")[0][1]) == 600_000

    game.run('relay.close()\nrelay.max_message_size = 500_000\ngame.watch(relay.subscribe("chat:A"))\nrelay.open()')
    game.wait(lambda: game.codes("closed"), [0, 1009])


def test_after_a_nearly_full_buffer_the_client_continues_from_its_position(game, start, proxy, record):
    start()
    game.run("relay.max_message_size = 10_000")
    game.connect(proxy.port, "room:A")
    game.program.kill(signal.SIGSTOP)
    before = proxy.server_bytes
    missed = [f"{number:01000}" for number in range(15)]
    for number, value in enumerate(missed, 1):
        record("room:A", value)
        wait_until(lambda number=number: proxy.server_bytes > before + 1000 * number)
    game.program.kill(signal.SIGCONT)
    game.wait(lambda: game.data("room:A"), missed)
    assert "max_message_size" in game.seen("reconnecting")[0][1]


def test_positions_are_saved_as_json_and_restored_by_another_run(start_game, start, port, record):
    first, second = start_game(), start_game()
    server = start()
    first.connect(port, *CHANNELS[:2])
    server.run("await hub.subscribe('chat:B', 'ann')")
    first.wait(lambda: first.recovered("chat:B"), [False])
    channels = (*CHANNELS, "chat:B")
    for channel in channels:
        record(channel, 1)
    first.wait(lambda: [first.data(channel) for channel in channels], [[1]] * 4)
    # A message without an offset must not move the position.
    server.run("hub.send('chat:A', 'frame')")
    first.wait(lambda: first.data("chat:A"), [1, "frame"])
    saved = first.run("return JSON.stringify(relay.save_positions())")
    assert json.loads(saved)["chat:A"]["offset"] > 10**14
    first.program.kill()

    for channel in channels:
        record(channel, 2, 3)
    second.expected_errors.append("Ignoring a position")
    second.run('relay.restore_positions(JSON.parse_string(saved).merged({"chat:C": {"offset": "4"}}))', saved=saved)
    second.connect(port, *CHANNELS[:2], "chat:C")
    second.wait(lambda: [second.data(channel) for channel in channels], [[2, 3]] * 4)
    assert [second.recovered(channel) for channel in (*channels, "chat:C")] == [[True]] * 4 + [[False]]


def test_a_handler_can_close_the_client_between_two_missed_events(game, start, port, record):
    start()
    record("room:A", 1, 2, 3)
    code = """
        var room = game.watch(relay.subscribe("room:A"))
        room.position = {"offset": 0, "epoch": ""}
        room.published.connect(func(_type, _data): relay.close(), CONNECT_ONE_SHOT)
    """
    game.run(code)
    game.open(port)
    game.wait(lambda: game.codes("closed"), [0])
    assert (game.run('return subs["room:A"].position.offset'), game.data("room:A")) == (1, [1])
    game.run("relay.open()")
    game.wait(lambda: game.data("room:A"), [1, 2, 3])


def test_server_side_subscriptions_begin_and_end(game, start, proxy, record):
    server = start()
    both = token(channels=["chat:token", "chat:wanted"])
    game.connect(proxy.port, "chat:wanted", tokens=[both, token()])
    server.run("await hub.subscribe('chat:backend', 'ann', data={'seat': 2})")
    game.wait(lambda: game.seen("subscribed", "chat:backend"), [[False, {"seat": 2}]])
    assert game.run('return relay.subscribe("user:#ann") == subs["user:#ann"]')

    game.run("relay.close()")
    for channel in ("chat:backend", "chat:wanted", "chat:token"):
        record(channel, 1)
    game.run("relay.open()")
    game.wait(lambda: (game.data("chat:backend"), game.data("chat:wanted")), ([1], [1]))
    assert (game.seen("unsubscribed", "chat:token"), game.data("chat:token")) == ([0], [])
    server.run("await hub.unsubscribe('chat:backend', 'ann')")
    game.wait(lambda: game.seen("unsubscribed", "chat:backend"), [2000])


def test_a_server_side_subscription_survives_a_disconnect_before_its_large_snapshot(game, start, proxy):
    server = start(max_buffered=100_000)
    game.connect(proxy.port)
    server.run("await hub.subscribe('chat:A', 'ann')")
    game.wait(lambda: game.recovered("chat:A"), [False])
    server.run("states.update({'chat:A': 'x' * 60_000})")
    game.run('relay.close()\nsubs["chat:A"].position = {}')
    # Stop after the connect reply, which has no room for the snapshot.
    game.run('subs["chat:A"].unsubscribed.connect(func(_code, _reason): relay.close())\nrelay.open()')
    game.wait(lambda: game.codes("closed"), [0, 0])
    assert game.recovered("chat:A") == [False]
    game.run("relay.open()")
    game.wait(lambda: game.recovered("chat:A"), [False, False])


def test_an_unreadable_event_is_not_skipped_silently(game):
    recoveries = []

    def hub(websocket):
        for message in websocket:
            command = json.loads(message)
            if "connect" in command:
                websocket.send(json.dumps({"id": command["id"], "connect": {"client": "1", "ping": 25}}))
                continue
            recoveries.append(command["subscribe"].get("recover", False))
            websocket.send(json.dumps({"id": command["id"], "subscribe": {"offset": 1, "epoch": "e"}}))
            if len(recoveries) == 1:
                websocket.send(json.dumps({"push": {"channel": "chat:A", "pub": {"data": "\ud83d", "offset": 2}}}))

    with serve(hub, "127.0.0.1", 0) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        game.connect(server.socket.getsockname()[1], "chat:A")
        game.wait(lambda: recoveries, [False, False])
        game.run("relay.close()")
