"""An interrupted change of shards finds its numbers in the reason of its pause."""

from datetime import datetime

import pytest

from zzol_relay.base.deployment.pauses import RESHARD_REASON, Pause, reshard_counts

pytestmark = pytest.mark.quick


def test_the_reason_of_a_reshard_is_a_stored_format():
    stored = "its shards change from 4 to 16"
    assert RESHARD_REASON.format(4, 16) == stored
    assert reshard_counts(Pause("reshard", "room", stored, "ann", datetime(2026, 1, 1))) == (4, 16)
