"""``zzol-relay loadtest``: simulated players. It needs the extra loadtest. Only ``Player`` is public.

There is one runner, and a folder for each scenario: ``taps`` has players that only tap, and ``game`` has the players
that the user describes in a file. The runner imports no scenario.

1. ``plan`` says what a run does. ``target`` reads the user's settings, and ``errors`` keep a run from starting.
2. ``runner`` is the parent process. Its ``Load`` polls the players, keeps the deadlines, handles Ctrl-C, and causes
   the faults. A ``Scenario`` tells it when the load is over, and what the players should have received.
3. ``player_group`` is a child process with many players, and ``processes`` starts it. Players connect through ``sdk``.
4. ``deployment`` starts private servers, and ``faults`` breaks them.
5. ``meter`` measures, ``tally`` compares numbered messages with what has arrived, and ``result`` adds it all up.
   ``turns`` accounts for the planned turns, and ``thresholds`` limit errors and latencies. ``sql`` has the statements.
6. ``terminal`` and ``page`` show the result, with ``charts`` and ``machine``.
7. ``capacity`` repeats all that with more and more rooms.

A scenario subclasses ``runner.Scenario`` and ``player_group.PlayerGroup``. Each has its own verifier and its own
report: a tap (a small client message) is numbered, but the events of a game can only be compared with those of the
other players and with the outbox.

Terms:

- private deployment: a temporary local one that the load test starts. A *private game* is the user's application in it.
- backend: a service of the user that does not embed this library.
- turn: one call of the test script's ``play``. It is *broken* by a server error, a timeout or a lost connection.
- ``patience``: the player timeout.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zzol_relay.loadtest.game.player import Player

__all__ = ["Player"]


def __getattr__(name: str) -> object:
    # The command line imports this package also without the extra.
    if name != "Player":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zzol_relay.loadtest.game.player import Player

    return Player
