"""The Godot addon reports ``recovered`` only for the position that the subscription really has."""

import pytest

from tests.hub.godot.games import token

pytestmark = pytest.mark.browsers

PERSONAL = "user:#ann"


@pytest.mark.parametrize("moment", ["room._is_requested", "room.active"])
def test_a_position_that_is_set_too_late_is_refused(game, start, port, moment):
    start()
    game.connect(port)
    game.expected_errors.append("Ignoring a position")
    code = f"""
        var room = game.watch(relay.subscribe("room:A"))
        while not {moment}:
            await game.process_frame
        var before = room.position
        room.position = {{"offset": 1, "epoch": ""}}
        relay.close()
        return room.position == before
    """
    assert game.run(code)
    game.wait(lambda: "Ignoring a position" in game.program.errors)


@pytest.mark.parametrize("change", ["subs[channel].unsubscribe()", "subs[channel].position = {}"])
def test_a_position_that_is_dropped_while_connecting_is_not_recovered(game, start, port, record, change):
    server = start()
    game.connect(port, PERSONAL)
    game.run("relay.close()")
    record(PERSONAL, 1)
    server.run(f"states.update({{{PERSONAL!r}: 'new'}})")
    code = f"""
        relay.open()
        while relay._commands._unanswered.is_empty():
            await game.process_frame
        {change}
    """
    game.run(code, channel=PERSONAL)
    game.wait(lambda: len(game.recovered(PERSONAL)), 2)
    assert game.seen("subscribed", PERSONAL)[1] == [False, "new"]


@pytest.mark.parametrize(
    ("channels", "leave", "come_back"),
    [
        ([], "room.unsubscribe()", 'game.watch(relay.subscribe("room:A")).position = loaded'),
        (["room:A"], "relay.close()", 'subs["room:A"].position = loaded\nrelay.open()'),
    ],
)
def test_the_guides_way_to_load_the_state_from_the_backend(game, start, port, record, channels, leave, come_back):
    start()
    code = f"""
        var room = game.watch(relay.subscribe("room:A"))
        room.subscribed.connect(func(_recovered, _state): {leave}, CONNECT_ONE_SHOT)
    """
    game.run(code)
    game.open(port, tokens=[token(channels=channels)])
    game.wait(lambda: game.seen("subscribed", "room:A"), [[False, None]])
    record("room:A", 1, 2, 3)
    game.run(come_back, loaded={"offset": 1, "epoch": ""})
    game.wait(lambda: (game.recovered("room:A"), game.data("room:A")), ([False, True], [2, 3]))


def test_the_next_user_inherits_nothing_after_a_reset(game, start, port):
    start()
    shared = ["chat:A", "room:A"]
    game.run("relay.restore_positions(saved)", saved={"room:A": {"offset": 0, "epoch": ""}})
    game.connect(port, "chat:A", "chat:B", tokens=[token(channels=shared[:1])])
    game.run("relay.reset()")
    game.connect(port, tokens=[token("bob", channels=shared)])
    game.wait(lambda: [len(game.recovered(channel)) for channel in shared], [2, 1])
    assert [game.recovered(channel) for channel in shared] == [[False, False], [False]]
    assert game.seen("unsubscribed", "chat:B") == [0]
    assert sorted(game.run("return relay.save_positions()")) == [*shared, "user:#bob"]
