"""Which commits the watermark may forget."""

import uuid
from unittest.mock import Mock

from zzol_relay import Settings
from zzol_relay.consumers.data_loss.bookmark import Bookmark
from zzol_relay.consumers.data_loss.undone import UndoneCheck
from zzol_relay.consumers.redis.group import Received


def test_an_event_that_left_the_fast_path_does_not_stand_for_earlier_commits():
    """It may have an older inbox row, such as a dead letter's, which survives the loss of those commits."""
    bookmark = Bookmark(Mock(task=None), None, None, Settings.load({}, redis_url="redis://127.0.0.1"), str)
    ids = [uuid.uuid4(), uuid.uuid4()]
    store = Mock(**{"all_hold.return_value": True})
    group = Mock(key="shard", **{"predates_rewind.return_value": False})
    check = UndoneCheck(store, {"shard": bookmark}, [group], None, str, 60)
    for number, event_id in enumerate(ids):
        received = Received("shard", f"1-{number}", None, 1)
        check.screen_condition(None, received, event_id, 1)
        assert not check.screen(Mock(), [received]).in_doubt
        bookmark.record(received, event_id, is_new=True)
        bookmark.committed([[received]])
    assert bookmark.watermark.committed == tuple(ids)
