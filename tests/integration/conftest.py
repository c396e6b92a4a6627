"""Sessions, more engines, a dashboard, and certificates."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import Session

from tests.support.consumers import FAST, ORDERS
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


@pytest.fixture
def session(engine: Engine) -> Iterator[Session]:
    with Session(engine) as session:
        yield session


@pytest.fixture
def make_engine(request: pytest.FixtureRequest) -> Callable[..., Engine]:
    """``create_engine``, whose engines are disposed of at the end of the test."""

    def make(url: Any, **options: Any) -> Engine:
        engine = create_engine(url, **options)
        request.addfinalizer(engine.dispose)
        return engine

    return make


@pytest.fixture
def make_shop(engine: Engine, make_relay: Any) -> Callable[..., Relay]:
    """``make_shop(stream=ORDERS, on=engine, **settings)`` makes a relay. Declare your consumers, and start it."""
    return lambda stream=ORDERS, on=engine, **settings: make_relay(on, [stream], start=False, **FAST | settings)
