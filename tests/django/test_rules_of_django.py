"""Where we copy a rule of Django, Django's own code is the judge."""

import io

import pytest
from django.core.handlers.asgi import ASGIRequest
from django.db import connection
from django.middleware.csrf import CsrfViewMiddleware
from django.test import override_settings
from django.test.utils import _TestState

from loadtest.harness.django_setup import database_entry
from zzol_relay.django.databases import is_real_database_in_tests
from zzol_relay.django.handshakes import read_handshake

TRUSTED = [
    "https://*.partner.example", "https://*partner.example", "https://partner.example", "http://*.partner.example:8000",
    "https://*.Partner.example", "https://partner.example/", "https://partner.example:443", "https://*", "https://*.test",
    "https://a.*.example", "capacitor://localhost", "null",
]  # fmt: skip
PAGES = [
    "https://partner.example", "https://a.partner.example", "https://a.b.partner.example", "https://notpartner.example",
    "http://partner.example", "http://partner.example:8000", "http://a.partner.example:8000", "https://partner.example:8",
    "https://partner.example.other.example", "https://a.test", "capacitor://localhost", "null", "https://[",
    "https://shop.example", "http://shop.example", "https://shop.example:8443", "https://a.shop.example",
]  # fmt: skip


@pytest.mark.parametrize("trusted", TRUSTED)
def test_trusted_origins(trusted):
    def scope(page):
        headers = [(b"host", b"shop.example"), (b"origin", page.encode())]
        return {"type": "websocket", "scheme": "wss", "path": "/", "headers": headers}

    def django_trusts(page):
        request = ASGIRequest(scope(page) | {"method": "POST", "scheme": "https"}, io.BytesIO())
        return CsrfViewMiddleware(print)._origin_verified(request)

    def we_trust(page):
        for_the_hub, _ = read_handshake(scope(page))
        return b"origin" not in dict(for_the_hub["headers"])

    with override_settings(ALLOWED_HOSTS=["shop.example"], CSRF_TRUSTED_ORIGINS=[trusted]):
        assert list(filter(we_trust, PAGES)) == list(filter(django_trusts, PAGES))


@pytest.mark.parametrize(
    ("url", "test_name"),
    [
        ("mysql+pymysql://nobody@/shop", None),
        ("mysql+pymysql://nobody@/shop", "chosen"),
        ("mysql+pymysql://nobody@/shop", "chosen.db"),
        ("sqlite:///shop.sqlite3", "chosen.sqlite3"),
    ],
)
def test_the_names_of_test_databases(configure, monkeypatch, url, test_name):
    configure({"default": database_entry(url) | {"TEST": {"NAME": test_name}}})
    monkeypatch.setattr(_TestState, "saved_data", None, raising=False)
    assert is_real_database_in_tests("default")
    connection.settings_dict["NAME"] = connection.creation._get_test_db_name()
    assert not is_real_database_in_tests("default")
    connection.settings_dict["NAME"] = connection.creation.get_test_db_clone_settings("3")["NAME"]
    assert not is_real_database_in_tests("default")
