"""A web process announces the project's consumers without running them."""

import sys
from importlib import import_module

import pytest
from django.db import transaction

from tests.django.project import shop
from tests.support.consumers import FAST, group_info, wait_until_reading
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError
from zzol_relay.consumers.announcer import declaration_of
from zzol_relay.django import consumer, discovery, get_relay, record
from zzol_relay.django.consumers import declared

pytestmark = ON_ONE_DATABASE

CONSUMERS = """
from zzol_relay.django import consumer, task

@consumer("billing", stream="orders", types=["order.paid", "bonus"])
def bill(event): ...

@task("mail", stream="orders")
def mail(event): ...
"""
MODULE = f"{shop.__name__}.consumers"


@pytest.fixture
def consumers_py(project, tmp_path, monkeypatch):
    project(**FAST, streams={"orders": {"groups": True}})
    monkeypatch.setattr(shop, "__path__", [*shop.__path__, str(tmp_path)])
    discovery._import_consumers.cache_clear()
    yield tmp_path / "consumers.py"
    get_relay().stop()
    sys.modules.pop(MODULE, None)
    declared.clear()


def test_an_old_consumer_keeps_the_first_event_of_a_new_web_process(consumers_py, start_consumer, redis_client):
    old = start_consumer(declare={"types": ["order.paid"]})
    wait_until_reading(redis_client)
    consumers_py.write_text(CONSUMERS)
    with transaction.atomic():
        record("orders:A", "bonus", 1)
    wait_until(old.retries.count)
    assert "a release that knows bonus" in old.retries.list()[0].last_error
    assert group_info(redis_client, "mail") is None
    assert [declaration_of(each).handler for _, each in declared.values()] == [f"{MODULE}.bill", f"{MODULE}.mail"]


def test_a_failed_import_is_only_logged(consumers_py, redis_client, caplog):
    consumers_py.write_text("import a_package_that_only_workers_have")
    with transaction.atomic():
        record("orders:A", "bonus", 1)
    wait_until(lambda: redis_client.xlen("zzol:{orders:0}"))
    wait_until(lambda: get_relay().health().ready)
    assert caplog.text.count("could not import an app's consumers.py") == 1


def test_the_application_can_import_a_module_that_has_failed_for_the_relay(consumers_py):
    """This cycle works only if the views are imported first, as they are by the URLconf."""
    views = f"{shop.__name__}.price_views"
    consumers_py.with_name("price_views.py").write_text(f"PRICE = 1\nfrom {MODULE} import PRICES")
    consumers_py.write_text(f"{CONSUMERS}\nfrom {views} import PRICE\nPRICES = [PRICE]")
    with transaction.atomic():
        record("orders:A", "bonus", 1)
    try:
        assert import_module(views).PRICES == [1]
    finally:
        sys.modules.pop(views, None)
    with pytest.raises(ConfigurationError, match="declared twice"):
        consumer("billing", stream="orders")(lambda event: None)
