"""A handler's span describes its error without the event's data, even if the handler has changed that data."""

import json
from decimal import Decimal

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from zzol_relay import InboundEvent
from zzol_relay.tracing import handler_span


def pop_the_card(data):
    int(data.pop("card"))


def convert_the_price(data):
    data["price"] = Decimal(data["price"])
    int(data["card"])


def change_the_card(data):
    data["card"] = "5500-0000"
    int(data["card"])


@pytest.mark.parametrize("handler", [pop_the_card, convert_the_price, change_the_card])
def test_a_handler_that_changes_the_data_keeps_its_error_and_shows_no_data(handler, monkeypatch):
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr("opentelemetry.trace.get_tracer", provider.get_tracer)
    data = {"card": "4111-1111", "price": "1.50"}
    event = InboundEvent("room:A", "paid", data, entry_id="1-0", raw_data=json.dumps(data).encode())

    with pytest.raises(ValueError, match="invalid literal"), handler_span("billing", event):
        handler(event.data)

    (span,) = exporter.get_finished_spans()
    assert span.status.description == "ValueError: invalid literal for int() with base 10: '<data>'"
