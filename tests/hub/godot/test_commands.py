"""The Godot addon subscribes, and ends every command with a result or an error."""

import pytest

from tests.hub.godot.games import token
from tests.support.tls import Authority
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browsers

NOT_SENT, NO_REPLY = -1, -2


def outcome(reply):
    return reply["code"], reply["temporary"]


def test_subscriptions_snapshots_and_replies(game, start, port, record):
    server = start()
    server.run("states.update({'chat:A': {'score': 4}})")
    code = """
        relay.url = url
        game.tokens = [token]
        var chat = game.watch(relay.subscribe("chat:A"))
        game.watch(relay.subscribe("chat:B")).subscribe_data = {"seat": 2}
        game.watch(relay.subscribe("room:A"))
        game.watch(relay.subscribe("user:#bob"))
        relay.open()
        var move = {"move": "roll"}
        game.process_frame.connect(func(): move.clear(), CONNECT_ONE_SHOT)
        return await chat.publish(move)
    """
    assert game.run(code, url=f"ws://127.0.0.1:{port}/", token=token())["code"] == 0
    game.wait(lambda: game.seen("published", "chat:A"), [["said", {"move": "roll"}]])
    assert game.seen("subscribed", "chat:A") == [[False, {"score": 4}]]
    game.wait(lambda: game.seen("subscribed", "chat:B"), [[False, {"seat": 2}]])
    game.wait(lambda: game.seen("subscribed", "room:A"), [[False, None]])
    game.wait(lambda: game.seen("unsubscribed", "user:#bob"), [103])

    record("room:A", 1)
    game.wait(lambda: game.seen("published", "room:A"), [["counted", 1]])
    assert game.run('return subs["room:A"].tags.sequence') == "1"
    assert game.run('return await relay.call_rpc("echo", [1, "a"])')["data"] == [1, "a"]
    assert outcome(game.run('return await relay.call_rpc("other")')) == (404, False)
    refusal = game.run('return await subs["chat:A"].publish("cheat")')
    assert (refusal["code"], refusal["message"]) == (409, "it is not your turn")
    assert outcome(game.run('return await subs["user:#bob"].publish(1)')) == (NOT_SENT, False)


def test_text_and_numbers_reach_the_hub_unchanged(game, start, port):
    server = start()
    game.connect(port)
    codes = [*range(1, 128), 0xE9, 0x2028, 0x1F600, *map(ord, "\\v\\\\v\\\v")]
    code = """
        var text = "".join(codes.map(func(code): return char(code)))
        return await relay.call_rpc("keep", [text, 9007199254740993, 0.1 + 0.2])
    """
    assert game.run(code, codes=codes)["code"] == 0
    assert server.run("received") == [["".join(map(chr, codes)), 2**53 + 1, 0.1 + 0.2]]


def test_presence(start_game, start, port):
    ann, bob = start_game(), start_game()
    start()
    ann.run('game.watch(relay.subscribe("chat:A")).join_leave = true')
    ann.connect(port)
    ann.wait(lambda: ann.recovered("chat:A"), [False])
    bob.connect(port, "chat:A", tokens=[token("bob")])
    ann.wait(lambda: "bob" in ann.seen("joined", "chat:A"))
    clients = ann.run('return await subs["chat:A"].presence()')["data"]
    assert clients[bob.run("return relay.client_id")]["user"] == "bob"
    bob.run('subs["chat:A"].unsubscribe()')
    ann.wait(lambda: ann.seen("left", "chat:A"), ["bob"])


def test_a_full_room_is_retried_and_a_second_subscription_replaces_the_first(game, start, port, record):
    server = start()
    server.run("full.add('chat:A')")
    game.open(port, "chat:A")
    game.wait(lambda: game.seen("resubscribing", "chat:A")[:2], [429, 429])
    server.run("full.clear()")
    game.wait(lambda: game.recovered("chat:A"), [False])
    code = """
        relay.subscribe("chat:A")
        await game.process_frame
        await game.process_frame
        game.watch(relay.subscribe("chat:A"))
    """
    game.run(code)
    game.wait(lambda: game.recovered("chat:A"), [False, False])
    record("chat:A", 1, 2)
    game.wait(lambda: game.data("chat:A"), [1, 2])
    assert game.seen("unsubscribed", "chat:A") == [0]


def test_an_unanswered_command_ends_and_is_never_repeated(game, start, proxy):
    server = start(command_timeout=1000)
    game.connect(proxy.port)
    endings = ["cut", "timeout", "relay.close()", "game.root.remove_child(relay)", "relay.queue_free()"]
    for count, ending in enumerate(endings, 1):
        game.run("if not relay.is_inside_tree(): game.root.add_child(relay)\nrelay.open()")
        game.wait(lambda: game.run("return relay.state == RelayClient.State.CONNECTED"))
        code = 'relay.timeout = seconds\nreturn await relay.call_rpc("hang", ending)'
        reply = game.start(code, ending=ending, seconds=2 if ending == "timeout" else 1000)
        wait_until(lambda count=count: server.run("received") == endings[:count])
        if ending == "cut":
            proxy.cut()
        elif ending != "timeout":
            game.run(ending)
        assert outcome(reply()) == (NO_REPLY, False)
    assert outcome(game.run('return await subs["user:#ann"].publish(1)')) == (NOT_SENT, False)


def test_commands_wait_for_the_connection_in_a_bounded_queue(game, start, proxy):
    server = start()
    assert outcome(game.run('return await relay.call_rpc("keep", "closed")')) == (NOT_SENT, False)
    proxy.refuse()
    game.open(proxy.port, "user:#bob")
    assert outcome(game.run('relay.timeout = 0.2\nreturn await relay.call_rpc("keep", "late")')) == (NOT_SENT, True)
    game.run("relay.timeout = 1000")
    abandoned = game.start('return await relay.call_rpc("keep", "abandoned")')
    game.run("relay.close()\nrelay.open()")
    assert outcome(abandoned()) == (NOT_SENT, False)

    refused = game.start('return await subs["user:#bob"].publish(1)')
    replies = [game.start('return await relay.call_rpc("keep", number)', number=number) for number in range(20)]
    assert [outcome(reply()) for reply in replies[15:]] == [(NOT_SENT, True)] * 5
    proxy.heal()
    assert [reply()["code"] for reply in replies[:15]] == [0] * 15
    assert outcome(refused()) == (NOT_SENT, False)
    assert server.run("received") == [*range(15)]


def test_tls(game, start, port, tmp_path):
    authority = Authority(tmp_path)
    issued = authority.issue()
    server = start(certificate=[str(issued.cert), str(issued.key)])
    server.run("states.update({'chat:A': 'x' * 1_000_000})")
    game.expected_errors.append("TLS handshake error")
    code = """
        relay.url = url
        game.tokens = [token]
        game.watch(relay.subscribe("chat:A"))
        relay.open()
        await relay.reconnecting
        var trusted = X509Certificate.new()
        trusted.load(ca)
        relay.tls_options = TLSOptions.client(trusted)
    """
    game.run(code, url=f"wss://127.0.0.1:{port}/", token=token(), ca=str(authority.ca))
    game.wait(lambda: [len(state) for _, state in game.seen("subscribed", "chat:A")], [1_000_000])


@pytest.mark.timed
def test_twenty_frames_a_second_in_both_directions(game, start, port):
    server = start(messages_per_second=40)
    game.run("Engine.max_fps = 20")
    game.connect(port, "chat:A")
    code = """
        for number in 100:
            relay.send(number)
            await game.process_frame
    """
    inputs = game.start(code)
    # Five messages arrive per frame, so a client that read only one per frame would fall behind.
    server.run("[await asyncio.sleep(0.05, [hub.send('chat:A', 5 * n + i) for i in range(5)]) for n in range(100)]")
    inputs()
    game.run("for frame in 20: await game.process_frame")
    assert game.seen("published", "chat:A") == [["", number] for number in range(500)]
    wait_until(lambda: server.run("received") == [*range(100)])
    assert not game.seen("reconnecting")


def test_a_full_queue_does_not_fail_a_command_that_was_sent(game, start, port):
    start()
    game.connect(port)
    code = """
        var chat = relay.subscribe("chat:A")
        for number in 17:
            chat.publish(number)
        return await relay.call_rpc("echo", "sent")
    """
    reply = game.run(code)
    assert (reply["code"], reply["data"]) == (0, "sent")
