"""The benchmark of interfaces counts the statements that an application really sends."""

from contextlib import closing

import pytest

from loadtest.bench import interfaces
from loadtest.harness.servers import Services

pytestmark = [pytest.mark.load, pytest.mark.release]


def test_the_counts_are_those_of_each_work():
    with Services("mariadb") as services, closing(interfaces.Testbed(services, events=200)) as testbed:
        figures = testbed.measure("plain", ("consume", "call", "record"))
    # A busy machine adds background statements, but can't remove any.
    assert figures["consume"]["statements"] >= 4 > figures["call"]["statements"] > 0
    assert figures["record"]["statements"] >= 5
    assert figures["record"]["redis_commands"] >= 1
