"""Errors advise the settings that a Django project has."""

import json
import shlex

import pytest
from django.core.management import call_command
from django.db import transaction

from tests.support.databases import ON_ONE_DATABASE
from zzol_relay import ConfigurationError, SchemaError
from zzol_relay.django import get_relay, position
from zzol_relay.django.advice import with_django_commands


@ON_ONE_DATABASE
def test_the_position_of_an_ordinary_channel(project):
    project(worker=False, streams=["room"])
    with pytest.raises(ConfigurationError) as failure, transaction.atomic():
        position("room:A")
    assert 'In ZZOL_RELAY, write "streams": {"room": {"durable": True}}' in str(failure.value)


@ON_ONE_DATABASE
def test_a_position_without_the_tables(project):
    project(table_prefix="absent_", autostart=False, streams={"room": {"durable": True}})
    with pytest.raises(SchemaError, match=r"manage\.py migrate"), transaction.atomic():
        position("room:A")


@pytest.mark.parametrize(
    ("advice", "shown"),
    [
        ("run: zzol-relay dead-letters list --all", "run: m zzol -x dead-letters list --all"),
        ("'zzol-relay worker' or 'zzol-relay worker MODULE:NAME'", "'m zzol_worker -x' or 'm zzol_consumers -x'"),
        ("'zzol-relay worker', adding MODULE:NAME if it", "'m zzol_worker -x', or 'm zzol_consumers -x' if it"),
        ("zzol-relay migrate; zzol-relay migrate --check", "m migrate -x; m zzol -x migrate --check"),
        ("zzol-relay: zzol-relay serve, zzol-relay finds", "zzol-relay: zzol-relay serve, zzol-relay finds"),
    ],
)
def test_commands_become_management_commands(advice, shown):
    assert with_django_commands(advice, "m", "-x") == shown


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_commands_that_zzol_suggests_work_there(project, capsys, monkeypatch):
    monkeypatch.setattr("zzol_relay.cli.logs.configure", lambda *_, **__: None)
    call_command("zzol", "pause", "all", "--reason", "a test")
    capsys.readouterr()
    for arguments in (["status"], ["status", "--json"], ["find", "--help"], ["dead-letters", "list", "--help"]):
        call_command("zzol", *arguments)
        assert "zzol-relay " not in capsys.readouterr().out
    call_command("zzol", "status", "--json")
    (command,) = [each["command"] for each in json.loads(capsys.readouterr().out)["findings"] if each["command"]]
    python, script, *arguments = shlex.split(command)
    assert (python, script) == ("python", "manage.py")
    call_command(*arguments)
    assert not get_relay().pauses.list()
    with pytest.raises(SystemExit):
        call_command("zzol", "undone", "discard", "seven")
    assert "'python manage.py zzol find EVENT_ID'" in capsys.readouterr().err
