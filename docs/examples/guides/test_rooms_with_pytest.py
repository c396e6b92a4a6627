"""docs/reference/django-reference.md explains this file."""

import pytest

from rooms import open_room
from zzol_relay.django.testing import recorded_events


@pytest.fixture
def events(db):
    with recorded_events() as events:
        yield events


def test_a_room_opens(events):
    open_room("ABCD")
    assert events.committed.types == ["opened"]
