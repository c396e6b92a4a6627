"""``block`` and ``unblock`` belong to Django's transaction."""

import pytest
from django.core.management import call_command
from django.db import transaction

from tests.support.databases import ON_ONE_DATABASE
from tests.support.pages import Page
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


def test_the_reference_blocks_a_member_who_is_removed(project):
    project(streams=["room"])
    from django.contrib.auth.models import Group, User

    call_command("migrate", "auth", verbosity=0)
    program = {}
    exec(Page("reference/django-reference.md").programs["membership.py"], program)
    blocks = process_of(get_relay()).tools.blocks
    group = Group.objects.create(name="wolves")
    user = User.objects.create(username="eve")
    program["remove_member"](group, user)
    assert [(each.user, each.channel) for each in blocks.page()[1]] == [(str(user.pk), f"room:{group.pk}")]
    program["add_member"](group, user)
    assert blocks.page() == (0, [])
    assert list(user.groups.all()) == [group]
