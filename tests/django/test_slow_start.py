"""Requests that arrive while another thread starts the relay."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.django.project import shop
from tests.support.databases import ON_ONE_DATABASE
from zzol_relay.django import discovery, get_relay
from zzol_relay.django.relays import running_relay

pytestmark = [ON_ONE_DATABASE, pytest.mark.extended]

CONSUMERS = """
from tests.django.project import shop

shop.importing.set()
# The test sets this only if the second request has gone on too early.
shop.has_gone_on.wait(0.3)
is_complete = True
"""
MODULE = f"{shop.__name__}.consumers"


def test_a_slow_import_does_not_let_other_threads_record_unannounced_types(project, tmp_path, monkeypatch):
    project(commit_wait=0.01)
    (tmp_path / "consumers.py").write_text(CONSUMERS)
    monkeypatch.setattr(shop, "__path__", [*shop.__path__, str(tmp_path)])
    monkeypatch.setattr(shop, "importing", threading.Event(), raising=False)
    monkeypatch.setattr(shop, "has_gone_on", threading.Event(), raising=False)
    discovery._import_consumers.cache_clear()
    try:
        with ThreadPoolExecutor(1) as first_request:
            started = first_request.submit(running_relay, "default")
            assert shop.importing.wait(30)
            running_relay("default")
            was_imported = hasattr(sys.modules[MODULE], "is_complete")
            shop.has_gone_on.set()
            started.result()
    finally:
        get_relay().stop()
        sys.modules.pop(MODULE, None)
    assert was_imported
