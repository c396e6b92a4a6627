"""``block`` and ``unblock`` belong to Django's transaction."""

import pytest
from django.db import transaction

from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import RecordingError
from zzol_relay.app.internals import process_of
from zzol_relay.django import block, get_relay, unblock

pytestmark = ON_ONE_DATABASE


def test_blocks_commit_and_roll_back_with_the_atomic_block(project):
    project(streams=["room"])
    with transaction.atomic():
        block("eve", "room:A")
        block("joe")
        unblock("joe")
        with transaction.atomic():
            block("undone")
            transaction.set_rollback(True)
    with pytest.raises(RecordingError, match="atomic"):
        block("outside")
    process = process_of(get_relay())
    assert [(each.user, each.channel) for each in process.tools.blocks.page()[1]] == [("eve", "room:A")]
    wait_until(lambda: not process.blocks.store.due_for_copy())
