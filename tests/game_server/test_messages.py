"""The WebSocket messages, and the page that describes them."""

import pytest

from docs.generators.protocol_page import render
from game_server.messages import ERRORS, decode
from game_server.rules.refusals import Refusal
from tests.support.processes import ROOT
from zzol_relay.hub import RefusedError

pytestmark = pytest.mark.integration


def test_docs_protocol_md_is_up_to_date():
    page = (ROOT / "game_server" / "PROTOCOL.md").read_text(encoding="utf-8")
    assert page == render(), "python -m docs.generators.protocol_page > game_server/PROTOCOL.md"


def test_every_refusal_of_the_rules_has_an_error_message():
    assert {refusal.value for refusal in Refusal} <= ERRORS.keys()


@pytest.mark.parametrize(
    ("method", "data", "name"),
    [
        ("create", {"v": 1, "name": "A"}, "version"),
        ("create", {"v": 3, "nickname": "A"}, "version"),
        ("create", {"name": "A"}, "invalid"),
        ("create", {"v": 2, "name": "A", "admin": True}, "invalid"),
        ("dance", {}, "invalid"),
        ("tap", {"phase": 1, "count": 61}, "invalid"),
        ("tap", {"phase": 1, "count": 0}, "invalid"),
        ("pick", {"phase": 1, "card": 9}, "invalid"),
        ("settings", {"weight": 5}, "invalid"),
        ("ready", {"op": "leave"}, "invalid"),
        ("leave", [], "invalid"),
    ],
)
def test_invalid_calls_are_refused_with_a_name(method, data, name):
    with pytest.raises(RefusedError, match=f"^{name}: "):
        decode(method, data)
