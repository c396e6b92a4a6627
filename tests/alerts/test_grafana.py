"""docs/grafana.json fits Grafana's schema, and its queries find real metrics. No Grafana runs here."""

import enum
import json
import re
import typing

import pytest
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from tests.support.hub import serving
from tests.support.outbox import record
from tests.support.processes import ROOT
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.base import telemetry as t
from zzol_relay.base.errors import BrokerError

pytestmark = [pytest.mark.docs, pytest.mark.release]

DASHBOARD = json.loads((ROOT / "docs" / "grafana.json").read_text())


def fits(value, kind):
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Union:
        return any(fits(value, each) for each in arguments)
    if origin is typing.Literal:
        return value in arguments
    if isinstance(kind, enum.EnumMeta):
        return value in list(kind)
    return isinstance(value, int | float if kind is float else origin or kind)


def check(given, model, path):
    """Grafana's models drop unknown fields and accept any value. So compare what they kept, and check its types."""
    if isinstance(given, list):
        for number, (each, kept) in enumerate(zip(given, model, strict=True)):
            check(each, kept, f"{path}[{number}]")
    elif isinstance(given, dict):
        for name, kind in typing.get_type_hints(type(model)).items():
            assert fits(getattr(model, name), kind), f"{path}.{name} is not a {kind}"
        known = model.to_json()
        for name, value in given.items():
            assert name in known, f"{path}.{name} is unknown"
            check(value, known[name], f"{path}.{name}")


def test_the_dashboard_fits_the_schema_of_grafana():
    register_default_plugins()
    check(DASHBOARD, Dashboard.from_json(DASHBOARD), "dashboard")
    panels = DASHBOARD["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    assert all(panel["gridPos"]["x"] + panel["gridPos"]["w"] <= 24 for panel in panels)


def test_the_figure_of_dead_letters_includes_those_of_consumers():
    (panel,) = (each for each in DASHBOARD["panels"] if each["title"] == "Dead letters")
    (target,) = panel["targets"]
    assert set(re.findall(r"zzol_\w+", target["expr"])) == {"zzol_outbox_backlog", "zzol_consumer_dead_letters"}


async def test_each_query_finds_data_with_the_labels_of_its_legend(start, prometheus, engine, redis_server):
    failures = [ValueError("only once")]

    def handle(session, event):
        if failures:
            raise failures.pop()

    async def happened(*kinds):
        await until(lambda: all(map(app.facts.of, kinds)))

    app = start("app", [Stream(name="room", groups=True)], handle)
    prometheus.hold(1)
    async with serving(app, render=lambda entry: entry.data) as server:
        peer = await server.peer("A")
        await peer.subscribe("B", token="forged")
        record(app, engine)
        await happened(t.HubDelivered, t.HubRefused, t.ConsumerHandled, t.ConsumerBehind)
        await peer.cut()
        redis_server.kill()
        record(app, engine)
        with pytest.raises(BrokerError):
            await app.publish("room:A", "t")
        await happened(t.HubClosed, t.Deferred, t.LoopFailed)
        # The only thing that does not really happen.
        app._process.observers(t.DeadlockRetried("claim"))
        prometheus.repeat(5)
    await app._process.realtime.close()
    queries = []
    for target in (target for panel in DASHBOARD["panels"] for target in panel.get("targets", ())):
        # vector(1) has no labels, so this drops the series that lack one.
        labels = re.findall(r"\{\{(\w+)}}", target["legendFormat"])
        queries.append(f"({target['expr']})" + "".join(f" unless on ({label}) vector(1)" for label in labels))
    prometheus.expect_data(queries)
