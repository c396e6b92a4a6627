"""Errors advise the settings that a Django project has."""

import pytest
from django.db import transaction

from tests.support.databases import ON_ONE_DATABASE
from zzol_relay import ConfigurationError, SchemaError
from zzol_relay.django import position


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
