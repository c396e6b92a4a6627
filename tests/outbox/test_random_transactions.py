"""Random transactions lose, invent, repeat and reorder no event, and don't deadlock. ``TEST_SEEDS`` runs more seeds."""

import pytest

from tests.support.random_transactions import DRIVERS, Game
from tests.support.selection import seeds

pytestmark = [
    pytest.mark.usefixtures("relay_tables"),
    pytest.mark.locks_and_plans,
    # The drivers report "DROP TABLE IF EXISTS".
    pytest.mark.filterwarnings("ignore:Unknown table"),
]


@pytest.mark.parametrize("seed", seeds([1]))
@pytest.mark.parametrize("driver", DRIVERS)
def test_with_two_workers(engine, make_relay, redis_client, driver, seed):
    make_relay(engine, poller_delay=0.2)
    game = Game(make_relay(engine, poller_delay=0.2), engine, f"{driver} {seed}")
    game.play(driver, transactions=15)
    game.check(redis_client)
