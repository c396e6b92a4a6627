"""The management commands. tests/django/test_guide.py runs zzol_consumers."""

import json
import logging
import re

import pytest
from django.apps import apps
from django.core.management import CommandError, call_command
from django.db import transaction

from tests.django.project import settings as project_settings
from tests.django.project import shop
from tests.django.project.shop.models import Order
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE, create_user
from tests.support.processes import ROOT
from tests.support.streams import entries
from tests.support.waiting import wait_until
from tests.support.web import answers, request
from zzol_relay.base.errors import InvalidEventError, SchemaError
from zzol_relay.django import consumer, get_relay, record
from zzol_relay.embedded import free_port

pytestmark = ON_ONE_DATABASE

MANAGE = "from django.core.management import execute_from_command_line; execute_from_command_line()"


@pytest.mark.extended
def test_the_worker_publishes_although_the_setting_says_no_worker(project, run_child, django_env, redis_client):
    project(worker=False, mode="polling")
    with transaction.atomic():
        record("room:A", "created")
    port, setting = free_port(), json.dumps({"worker": False})
    worker = run_child(MANAGE, "zzol_worker", "--probe-port", str(port), RELAY_SETTING=setting, **django_env)
    answers(worker, port, 60)
    wait_until(lambda: entries(redis_client), 30)
    assert request(port, "/live", "GET")[0] == 200
    worker.signal_a_thread(15)
    assert worker.wait(30) == 0
    assert "relay stopped" in worker.errors


@pytest.mark.extended
def test_the_commands_enable_the_loggers_that_the_project_has_disabled(project, monkeypatch):
    monkeypatch.setattr(logging.getLogger("zzol_relay.cli"), "disabled", True)
    project()
    with pytest.raises(CommandError, match="has no outbox"):
        call_command("zzol_worker", database="other")
    assert not logging.getLogger("zzol_relay.cli").disabled


def test_mistakes_end_the_commands_with_advice(project, monkeypatch):
    monkeypatch.setattr("zzol_relay.django.consumers.declared", declared := {})
    monkeypatch.setattr("zzol_relay.django.management.commands.zzol_consumers.declared", declared)
    monkeypatch.setattr("zzol_relay.cli.logs.configure", lambda *_, **__: None)
    project(streams={"room": {"groups": True}})
    with pytest.raises(CommandError, match="there are no consumers"):
        call_command("zzol_consumers")
    consumer("billing", stream="room")(lambda event: None)
    with pytest.raises(CommandError, match="choose from: billing"):
        call_command("zzol_consumers", "biling")
    with pytest.raises(CommandError, match="has no outbox"):
        call_command("zzol_worker", database="other")


@pytest.mark.extended
@pytest.mark.parametrize(("stream", "advice"), [("room", '"groups": True'), ("rooms", "'rooms'")])
def test_check_finds_a_consumer_that_does_not_fit_the_setting(project, tmp_path, monkeypatch, stream, advice):
    program = f"from zzol_relay.django import consumer; consumer('billing', stream={stream!r})(lambda event: None)"
    (tmp_path / "consumers.py").write_text(program)
    monkeypatch.setattr(shop, "__path__", [*shop.__path__, str(tmp_path)])
    with pytest.raises(CommandError, match=f"zzol_relay.consumers.*{advice}"):
        call_command("check")


@pytest.mark.extended
def test_record_says_what_to_do_about_models_and_a_missing_application(project, monkeypatch):
    for data, advice in ((Order(), "dict of its fields"), ({"all": Order.objects.all()}, "values")):
        with pytest.raises(InvalidEventError, match=advice), transaction.atomic():
            record("room:A", "created", data)
    project(table_prefix="absent_", autostart=False)
    monkeypatch.setattr(apps, "is_installed", lambda name: False)
    with pytest.raises(SchemaError, match="INSTALLED_APPS"), transaction.atomic():
        record("room:A", "created")


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_the_other_commands_connect_as_django_does(configure, engine, relay_tables, capsys, monkeypatch):
    monkeypatch.setattr("zzol_relay.cli.logs.configure", lambda *_, **__: None)
    url = create_user(engine)
    # Only Django's own way of connecting finds this password.
    configure({"default": project_settings.database(url) | {"PASSWORD": "", "OPTIONS": {"password": url.password}}})
    call_command("zzol", "pause", "stream", "room", "--reason", "a test", "--force")
    assert [pause.name for pause in get_relay().pauses.list()] == ["room"]
    call_command("zzol", "recover")
    call_command("zzol")
    output = capsys.readouterr().out
    assert "recovered 0" in output
    assert "dead-letters" in output
    with pytest.raises(SystemExit, match="2"):
        call_command("zzol", "serve")


@pytest.mark.extended
def test_the_commands_of_the_deployment_guide_publish_and_consume(project, run_child, django_env, tmp_path):
    (tmp_path / "consumers.py").write_text(
        "from tests.django.project.shop.models import Order\n"
        "from zzol_relay.django import consumer\n"
        "@consumer('billing', stream='room')\n"
        "def bill(event): Order.objects.create(name=event.type)\n"
    )
    manage = f"from tests.django.project import shop; shop.__path__.append({str(tmp_path)!r}); {MANAGE}"
    setting = {"worker": False, "mode": "polling", "streams": {"room": {"groups": True}}}
    project(**setting)
    with transaction.atomic():
        record("room:A", "created")
    guide = (ROOT / "docs/deploy/README.md").read_text()
    for command in re.findall(r"^python manage\.py (zzol_.*)", guide, re.MULTILINE):
        port = free_port()
        arguments = re.sub(r"\d{4}", str(port), command).split()
        answers(run_child(manage, *arguments, RELAY_SETTING=json.dumps(setting), **django_env), port, 60)
    wait_until(Order.objects.filter(name="created").exists)
