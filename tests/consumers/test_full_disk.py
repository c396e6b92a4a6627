"""``status`` doesn't blame an event for a database that has run out of space."""

import pytest

from tests.support.consumers import add_numbers
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.waiting import wait_until

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects")]


@pytest.mark.extended
@pytest.mark.parametrize(("code", "is_full"), [(1114, True), (1021, True), (1317, False)])
def test_the_error_code_decides_the_advice(code, is_full, engine, start_consumer, redis_client):
    # The message must not matter: it can be translated, or quote a player's value.
    fail = f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = 'voll (1114, 1021)'"
    execute(engine, f"CREATE TRIGGER no_space BEFORE INSERT ON effect FOR EACH ROW {fail}")
    add_numbers(redis_client, "A", [1])
    relay = start_consumer()

    def interrupted():
        return [each for each in relay.diagnose() if each.name == "interrupted:billing"]

    wait_until(interrupted)
    (finding,) = interrupted()
    assert ("disk space" in finding.advice) == is_full
    assert ("discard the event" in finding.advice) != is_full
    assert ("This event is the cause" in finding.problem) != is_full
