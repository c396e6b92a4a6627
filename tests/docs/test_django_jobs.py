"""The Django programs of "Coming from Celery" and "Scheduled and delayed events", in a project's own tests."""

import os
import subprocess
import sys

import pytest

from tests.django.job_setup import FRAMEWORK, require_tasks
from tests.support.databases import ON_ONE_DATABASE
from tests.support.pages import Page
from tests.support.processes import ROOT

pytestmark = [pytest.mark.docs, pytest.mark.slow, ON_ONE_DATABASE]

SETTINGS = """
from job_settings import *
from tests.django.project.settings import DATABASES, SECRET_KEY

INSTALLED_APPS += ["visits"]
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
ZZOL_RELAY["streams"] = {"room": {}, "visit": {"groups": True}}
"""
VISITS = """
from django.db import transaction
from django.test import TestCase

from visits.models import Presence
from zzol_relay.django import record
from zzol_relay.django.testing import pass_time, recorded_events


@transaction.atomic
def visit(*types, user="7", room="1"):
    for each in types:
        record(f"visit:{room}", each, {"channel": f"room:{room}", "user": user, "client": "c"})


class LeftForGood(TestCase):
    def gone_within(self, seconds):
        with recorded_events() as events:
            pass_time(seconds)
        return [(each.channel, each.data["user"]) for each in events.committed.matching(type="gone")]

    def test_two_tabs(self):
        visit("join", "join", "leave")
        assert self.gone_within(60) == []
        visit("leave")
        assert [self.gone_within(25), self.gone_within(5), self.gone_within(60)] == [[], [("room:1", "7")], []]
        assert not Presence.objects.exists()

    def test_a_quick_return_restarts_the_wait(self):
        visit("join", "leave")
        assert self.gone_within(20) == []
        visit("join", "leave")
        assert [self.gone_within(25), self.gone_within(5)] == [[], [("room:1", "7")]]

    def test_others_stay(self):
        visit("join", "leave", "join")
        visit("join", "leave", user="")
        visit("join", "leave", user="8")
        visit("join", "leave", room="2")
        assert self.gone_within(60) == [("room:1", "8"), ("room:2", "7")]
"""


def test_the_example_job_and_the_player_who_has_left(tmp_path, child_env, redis_server):
    require_tasks()
    changes = {"redis://localhost": redis_server.url, "from django.tasks": f"from {FRAMEWORK}"}
    for page in ("guides/celery.md", "guides/scheduled.md"):
        Page(page, changes).write_programs(tmp_path)
    files = {"settings.py": SETTINGS, "visits/tests.py": VISITS, "visits/__init__.py": "", "shop/__init__.py": ""}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    done = subprocess.run(
        [sys.executable, "-W", "error", "-m", "django", "test", "--no-input"], cwd=tmp_path,
        env={**os.environ, **child_env, "PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True, text=True, timeout=110, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Ran 4 tests" in done.stderr
