"""A Channels project's own tests, with the code of the guide: on SQLite in memory, and without Redis."""

import os
import subprocess
import sys

import pytest

from tests.support.pages import Page
from tests.support.processes import ROOT

pytestmark = pytest.mark.extended

SETTINGS = """
SECRET_KEY = "only for tests"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "django.contrib.sessions"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "unused.db"}}
"""
TESTS = """
import asyncio
from contextlib import suppress

from asgiref.sync import async_to_sync, sync_to_async
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import get_channel_layer
from channels.testing import WebsocketCommunicator
from django.contrib.auth.models import Group as Game, User
from django.db import transaction
from django.db.models.signals import post_delete
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from freezegun import freeze_time

from layer_moves import finish
from zzol_relay import ConfigurationError, PayloadTooLargeError
from zzol_relay.django import publish, record

layer = get_channel_layer()

class Player(AsyncJsonWebsocketConsumer):
    groups = ["game-7"]

    async def game_over(self, message):
        await self.send_json(message["id"])

def send(id):
    async_to_sync(layer.group_send)("game-7", {"type": "game.over", "id": id})

post_delete.connect(lambda **_: send("deleted"), sender=Game, weak=False)

class Cases:
    async def test_a_socket_gets_what_commits(self):
        player = WebsocketCommunicator(Player.as_asgi(), "/")
        await player.connect(30)
        await sync_to_async(finish)(Game(pk=7))
        assert await player.receive_json_from(30) == 7
        await Game(pk=7).adelete()
        assert await player.receive_json_from(30) == "deleted"
        await player.disconnect(timeout=30)

    def test_a_rollback_sends_nothing(self):
        async_to_sync(layer.flush)()
        async_to_sync(layer.group_add)("game-7", "test")
        with suppress(KeyError), transaction.atomic():
            with transaction.atomic():
                send("undone")
            raise KeyError
        with transaction.atomic():
            send("first")
            with transaction.atomic():
                send("undone")
                transaction.set_rollback(True)
            savepoint = transaction.savepoint()
            send("undone")
            transaction.savepoint_rollback(savepoint)
            with self.assertRaises(PayloadTooLargeError):
                send("x" * 200_000)
            send("second")
            assert transaction.get_connection().run_on_commit == []
        with freeze_time("2030-01-01"):
            send("direct")
        received = [async_to_sync(asyncio.wait_for)(layer.receive("test"), 30)["id"] for _ in range(3)]
        assert received == ["first", "second", "direct"]

    def test_only_recording_needs_a_file(self):
        self.client.force_login(User.objects.create(username="ann"))
        self.client.logout()
        assert publish("sockets:A", "tick") == "0-0"
        with self.assertRaisesRegex(ConfigurationError, "needs a file"), transaction.atomic():
            record("sockets:A", "moved")

class TestInTransaction(Cases, TestCase):
    pass

class TestWithCommits(Cases, TransactionTestCase):
    pass

class TestWithoutDatabase(SimpleTestCase):
    async def test_a_direct_send(self):
        name = await layer.new_channel()
        await layer.send(name, {"type": "tick", "bytes": b"1", "pair": (1, 2)})
        assert await layer.receive(name) == {"type": "tick", "bytes": b"1", "pair": [1, 2]}
        await layer.group_discard("game-7", "never-added")
        with self.assertRaisesRegex(ConfigurationError, "runworker"):
            await layer.send("jobs", {})
"""
LIVE_SETTINGS = """
DATABASES["default"] |= {"TEST": {"NAME": "test.sqlite3"}, "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
ZZOL_RELAY["autostart"] = True
ASGI_APPLICATION = "live_asgi.application"
"""
LIVE_ASGI = """
import django
from asgiref.sync import async_to_sync
from channels.generic.websocket import JsonWebsocketConsumer
from django.db import transaction

django.setup()

class Player(JsonWebsocketConsumer):
    groups = ["game-7"]

    @transaction.atomic
    def receive_json(self, id):
        async_to_sync(self.channel_layer.group_send)("game-7", {"type": "game.over", "id": id})

    def game_over(self, message):
        self.send_json(message["id"])

application = Player.as_asgi()
"""
LIVE_TESTS = """
import multiprocessing
import os

from channels.testing import ChannelsLiveServerTestCase
from django.contrib.auth.models import Group as Game
from django.test import TransactionTestCase
from websockets.sync.client import connect

from layer_moves import finish

multiprocessing.set_start_method(os.environ["START_METHOD"], force=True)

class TestLive(ChannelsLiveServerTestCase):
    serve_static = False

    def test_first(self):
        with connect(self.live_server_ws_url, proxy=None, open_timeout=30) as player:
            finish(Game(pk=7))
            assert player.recv(30) == "7"
            player.send("8")
            assert player.recv(30) == "8"

    test_second = test_first

class TestBefore(TransactionTestCase):
    def test_nothing(self):
        pass

    @classmethod
    def tearDownClass(cls):
        super().tearDownClass()
        # As after a TestCase, the relay runs when the server starts.
        finish(Game(pk=7))
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("command", "says"), [("django test", "Ran 7 tests"), ("pytest -p pytest_django.plugin", "7 passed")]
)
def test_existing_tests_need_no_fixture(command, says, tmp_path):
    guide = Page("guides/channels.md", {"redis://127.0.0.1:6379/0": "unix:///nonexistent/redis.sock"})
    guide.programs["layer_settings.py"] = SETTINGS + guide.programs["layer_settings.py"]
    guide.programs["test_game.py"] = TESTS
    guide.write_programs(tmp_path)
    assert says in run_tests(command, tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_each_test_reaches_its_live_server(start_method, redis_server, tmp_path):
    guide = Page("guides/channels.md", {"redis://127.0.0.1:6379/0": redis_server.url})
    guide.programs["layer_settings.py"] = SETTINGS + guide.programs["layer_settings.py"] + LIVE_SETTINGS
    guide.programs |= {"live_asgi.py": LIVE_ASGI, "test_live.py": LIVE_TESTS}
    guide.write_programs(tmp_path)
    assert "Ran 3 tests" in run_tests("django test", tmp_path, START_METHOD=start_method)


def run_tests(command, folder, **variables):
    env = {"DJANGO_SETTINGS_MODULE": "layer_settings", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", *command.split()],
        cwd=folder,
        env=os.environ | env | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stdout
    assert "Traceback" not in done.stdout
    return done.stdout
