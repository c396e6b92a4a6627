"""A pickle that lacks the newest fields of a result loads with their defaults."""

import pickle
from datetime import datetime

import pytest

from zzol_relay.dead_letters.sql.error_groups import ErrorGroup
from zzol_relay.operations.event_history import EventHistory
from zzol_relay.operations.sql.statistics import Backlog

pytestmark = pytest.mark.upgrades


@pytest.mark.parametrize(
    ("value", "old_length"),
    [
        (ErrorGroup(1, "no", 2, datetime.min, datetime.max), 5),
        (Backlog({"PENDING": 1}, 2.0, None, undone_events=3), 10),
        (EventHistory(None, "present", 0, [], [], [], [], complete=False), 9),
    ],
)
def test_missing_fields_get_their_defaults(value, old_length, monkeypatch):
    state = value.__getstate__()[:old_length]
    monkeypatch.setattr(type(value), "__getstate__", lambda self: state)
    assert repr(pickle.loads(pickle.dumps(value))) == repr(value)
