"""Recurring events in real processes: after a fork, in each framework, and through faults."""

import random
import signal
from datetime import timedelta
from unittest.mock import Mock

import pytest

from tests.support.cli import WORKER, run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.streams import entries
from tests.support.waiting import wait_until
from tests.support.web import answers, request
from zzol_relay import migrate
from zzol_relay.base.config.settings_file import read_file
from zzol_relay.cli.context import Options
from zzol_relay.embedded import free_port

pytestmark = pytest.mark.extended

PLAIN = """
import os, sys, threading
from zzol_relay import Relay, Stream

relay = Relay(os.environ["ZZOL_DATABASE_URL"], [Stream(name="room")])
relay.recurring("room:A", "reset", cron=sys.argv[1])
relay.start()
print("started")
threading.Event().wait()
"""
FORKED = """
import os, sys
from zzol_relay import Relay, Stream

relay = Relay(os.environ["ZZOL_DATABASE_URL"], [Stream(name="room")])
relay.recurring("room:A", "reset", cron="* * * * * *")
parent_is_gone, held_by_parent = os.pipe()
if os.fork():
    os.wait()
else:
    os.close(held_by_parent)
    with relay:
        os.read(parent_is_gone, 1)
"""
FLASK = """
import os, threading
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from zzol_relay import Stream
from zzol_relay.flask import FlaskRelay

app = Flask("game")
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["ZZOL_DATABASE_URL"]
relay = FlaskRelay(SQLAlchemy(app), [Stream(name="room")])
relay.recurring("room:A", "reset", cron="* * * * * *")
relay.init_app(app)
relay.start()
threading.Event().wait()
"""
DJANGO = """
import os, threading
import django
from django.conf import settings

settings.configure(
    INSTALLED_APPS=["zzol_relay.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["ZZOL_DATABASE_URL"][10:]}},
    ZZOL_RELAY={"streams": ["room"], "recurring": [{"channel": "room:A", "type": "reset", "cron": "* * * * * *"}]},
)
django.setup()
from zzol_relay.django.management.commands.zzol_worker import Command

(worker,) = Command().make_relays(["default"], {})
worker.start()
threading.Event().wait()
"""
SERVED = """
port = 0
token_key = "4f1c7be09a3d52e86b70c1d9f2a84e635d0b9c7a1e3f6482"
[streams.room]
[[recurring]]
channel = "room:A"
type = "reset"
cron = "* * * * * *"
data = { bonus = 1.500 }
"""


@pytest.mark.parametrize("program", [FORKED, FLASK, DJANGO], ids=["fork", "flask", "django"])
def test_a_program_records_its_schedule(program, run_child, cli_env, redis_client):
    run_cli("migrate", **cli_env)
    child = run_child(program, **cli_env)
    wait_until(lambda: entries(redis_client) or not child.running)
    assert child.running, child.errors


def test_a_worker_needs_no_variable_that_only_the_servers_use(tmp_path):
    webhook = '[webhooks.mail]\nstream = "room"\nurl = "${MAIL_URL}"\ntimeout = "${MAIL_TIMEOUT}"\n'
    (tmp_path / "relay.toml").write_text('presence = "${WITH_PRESENCE}"' + SERVED + webhook)
    options = Mock(file=read_file(tmp_path / "relay.toml"))
    config = Options.streams_in_file(options, "recurring")
    assert (len(config.recurring), config.streams["room"].groups) == (1, True)


@pytest.mark.parametrize("command", ["serve", "worker"])
def test_a_command_records_the_schedule_in_its_file(command, run_child, cli_env, redis_client, tmp_path):
    (tmp_path / "relay.toml").write_text(SERVED)
    run_cli("migrate", **cli_env)
    child = run_child(WORKER, "--config", str(tmp_path / "relay.toml"), command, **cli_env)
    wait_until(lambda: entries(redis_client) or not child.running)
    assert child.running, child.lines
    assert entries(redis_client)[0].data == {"bonus": 1.5}


def test_a_worker_with_schedules_is_not_ready_without_redis(run_child, cli_env, tmp_path):
    (tmp_path / "relay.toml").write_text(SERVED)
    run_cli("migrate", **cli_env)
    port = free_port()
    env = cli_env | {"ZZOL_REDIS_URL": f"redis://127.0.0.1:{free_port()}"}
    child = run_child(WORKER, "--config", str(tmp_path / "relay.toml"), "worker", "--probe-port", str(port), **env)
    answers(child, port)
    wait_until(lambda: "Redis" in str(request(port, "/ready", "GET")[1]))
    assert request(port, "/ready", "GET")[0] == 503


@ON_ONE_DATABASE
@pytest.mark.timed
@pytest.mark.timeout(120)
@pytest.mark.parametrize("seed", [1])
def test_no_occurrence_is_missing_or_doubled_through_faults(
    seed, run_child, database_url, engine, own_redis, own_client
):
    rng = random.Random(seed)
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": own_redis.url}
    migrate(database_url)

    def start(step):
        child = run_child(PLAIN, f"*/{step} * * * * *", **env)
        child.wait_for_line("started")
        return child

    def recorded():
        return column(engine, "SELECT occurred_at FROM zzol_outbox_scheduled ORDER BY id")

    def wait_for_occurrences(more=1):
        count = len(recorded())
        wait_until(lambda: len(recorded()) >= count + more)

    def kill():
        index = rng.randrange(3)
        children[index].close()
        children[index] = start(2)

    def freeze():
        child = rng.choice(children)
        child.kill(signal.SIGSTOP)
        wait_for_occurrences(2)
        child.kill(signal.SIGCONT)

    def lose_redis():
        own_redis.kill()
        wait_for_occurrences()
        own_redis.restart(empty=True)

    children = [start(2) for _ in range(3)]
    for fault in rng.sample([kill, kill, freeze, lose_redis], 4):
        wait_for_occurrences()
        fault()
    for index in rng.sample(range(3), 3):
        old_until = recorded()[-1]
        children[index].close()
        children[index] = start(3)
    wait_for_occurrences()
    new_from = recorded()[-1]
    wait_for_occurrences(2)

    times = recorded()
    seconds = [times[0] + timedelta(seconds=n) for n in range((times[-1] - times[0]).seconds + 1)]
    old_times = {each for each in seconds if each.second % 2 == 0}
    new_times = {each for each in seconds if each.second % 3 == 0}
    required = {each for each in old_times if each <= old_until} | {each for each in new_times if each >= new_from}
    allowed = {each for each in old_times if each <= new_from} | new_times
    assert times == sorted(set(times))
    assert required <= set(times) <= allowed

    def published():
        found = own_client.xrange(column(engine, "SELECT stream_key FROM zzol_outbox_scheduled")[0])
        return [fields["id"].replace("-", "") for _, fields in found if fields.get("type") == "reset"]

    ids = {each.hex() for each in column(engine, "SELECT event_id FROM zzol_outbox_scheduled")}
    wait_until(lambda: ids <= set(published()), timeout=60)
    delivered = published()
    assert len(delivered) == len(set(delivered))
