"""A list says how it is sorted."""

import pytest

from tests.support.outbox import add_consumer_dead_letter


@pytest.mark.usefixtures("relay_tables")
def test_a_list_of_all_consumers_is_sorted_by_consumer(engine, admin):
    add_consumer_dead_letter(engine, 1)
    assert "By consumer, then newest" in admin.get("/consumer-dead-letters").text
    assert "By consumer, then oldest" in admin.get("/consumer-dead-letters?order=oldest").text
    assert "Newest first" in admin.get("/consumer-dead-letters?consumer=billing").text
