"""Log lines: every extra field, one line each, no passwords."""

import json
import logging
import uuid

import pytest

from zzol_relay.cli.logs import JsonFormatter, TextFormatter
from zzol_relay.core.log import get_logger


def test_json_lines_carry_the_extra_fields(caplog):
    event_id = uuid.uuid4()
    get_logger("zzol_relay.x").warning("publishing failed", extra={"event_id": event_id, "retry_count": 3})
    line = json.loads(JsonFormatter().format(caplog.records[-1]))
    assert line.pop("time").endswith("+00:00")
    assert line == {
        "level": "WARNING",
        "logger": "zzol_relay.x",
        "message": "publishing failed",
        "event_id": str(event_id),
        "retry_count": 3,
    }


def test_every_formatter_shows_the_extra_fields(caplog):
    """The formatters of uvicorn, gunicorn and Django print only the message."""
    caplog.handler.setFormatter(logging.Formatter("%(levelname)s %(filename)s %(message)s"))
    get_logger("zzol_relay.x").warning("a loop failed", extra={"loop": "poller", "error": "100% lost\nagain"})
    assert caplog.text == 'WARNING test_logs.py a loop failed loop=poller error="100% lost\\nagain"\n'
    (line,) = caplog.records
    assert TextFormatter().format(line).endswith(r'zzol_relay.x: a loop failed loop=poller error="100% lost\nagain"')


@pytest.mark.parametrize("formatter", [JsonFormatter(), TextFormatter()], ids=["json", "text"])
def test_passwords_in_urls_are_masked_even_in_tracebacks(formatter, caplog):
    try:
        raise ValueError("cannot reach redis://:s3cret@host")
    except ValueError:
        logging.getLogger("zzol_relay.x").exception("a\nb", extra={"url": "mysql://u:s3cret@h/d"})
    text = formatter.format(caplog.records[-1])
    assert isinstance(formatter, TextFormatter) or "\n" not in text, "a JSON line is one line"
    assert "s3cret" not in text
    assert "redis://:***@host" in text
    assert "Traceback" in text
