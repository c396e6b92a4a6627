"""``zzol-relay loadtest``: load testing with simulated players.

This package requires the ``loadtest`` extra. Only ``Player`` is public.

One runner drives two scenarios, each in its own subpackage. In ``taps``, built-in players send small numbered messages.
In ``game``, players follow the user's test script. The runner doesn't import either scenario.

1. ``plan`` holds a run's options, ``target`` reads the user's settings, and ``errors`` defines the startup errors.
   ``stages`` decides when each room starts and stops, and ``stage_result`` holds a stage's measurements.
2. ``runner`` is the parent process. Its ``Load`` polls the players, enforces deadlines, handles Ctrl-C and injects
   faults. A ``Scenario`` tells it when the load is over and what the players should have received.
3. ``player_group`` runs many players in a child process, which ``processes`` starts. Players connect through ``sdk``.
4. ``deployment`` starts private servers, and ``faults`` injects faults into them.
5. ``meter`` collects measurements, ``tally`` compares sent and received messages, and ``result`` aggregates both.
   ``turns`` counts turn outcomes, ``thresholds`` checks error and latency limits, and ``sql`` contains the queries.
6. ``terminal`` and ``page`` render the result, using ``charts`` and ``machine``.
7. ``capacity`` repeats the whole test with different numbers of rooms to find the largest load that passes.

A scenario subclasses ``runner.Scenario`` and ``player_group.PlayerGroup``. Each scenario has its own verifier and
report, because taps can be checked by their numbers, whereas a game's events can only be compared between players and
against the outbox.

Terms:

- load: the phase of a run between the initial joins and verification. It includes any ramp-up and warm-up.
- tap: a small numbered message sent by a built-in player.
- seat: a player's index within its room.
- private deployment: temporary local servers that the load test starts. A *private game* is the user's application
  running in such a deployment.
- backend: one of the user's services that doesn't embed this library.
- turn: one call to the test script's ``play``. A server error, a timeout or a lost connection makes it *broken*.
- ``patience``: the player timeout, which limits how long a player waits for a join, a reply or an event.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zzol_relay.loadtest.game.player import Player

__all__ = ["Player"]


def __getattr__(name: str) -> object:
    # Import lazily, because the CLI imports this package even when the loadtest extra isn't installed.
    if name != "Player":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zzol_relay.loadtest.game.player import Player

    return Player
