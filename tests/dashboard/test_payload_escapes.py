"""The payload search finds text however the producer's JSON encoder has escaped it."""

import msgspec
import pytest

from tests.dashboard.forms import LIST, listed, search
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import add_consumer_dead_letter

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_an_escaped_slash_matches_a_slash(engine, admin):
    payloads = [rb'"2027/0042"', rb'"2027\/0042"', rb'"Zo\u00eb 2027\/0042"', rb'"2027\\/0042"']
    for number, data in enumerate(payloads, 1):
        add_consumer_dead_letter(engine, number, fields=msgspec.msgpack.encode({"data": data}))
    for text, found in (("2027/0042", [3, 2, 1]), (r"2027\/0042", [3, 2, 1]), (r"2027\\/0042", [4])):
        assert listed(search(admin, LIST, text)) == found, text
