"""A dashboard, and certificates."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.dashboard import PASSWORD, READONLY, TOKEN, Visitor, served
from tests.support.tls import Authority
from zzol_relay import Relay


@pytest.fixture
def visit(producer: Relay) -> Iterator[Callable[..., Visitor]]:
    """``visit(relay=producer, **options) -> Visitor`` serves a dashboard with these options."""
    with contextlib.ExitStack() as servers:

        def make(relay: Relay = producer, **options: Any) -> Visitor:
            given = {"password": PASSWORD, "readonly_password": READONLY, "token": TOKEN} | options
            return Visitor(servers.enter_context(served(relay.dashboard(**given), proxy_headers=True)))

        yield make


@pytest.fixture
def admin(visit: Callable[..., Visitor]) -> Visitor:
    """A visitor of the dashboard who has logged in."""
    visitor = visit()
    visitor.log_in()
    return visitor


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))
