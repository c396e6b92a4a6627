"""``serve --check`` asks the servers that the file names, and causes nothing there."""

import itertools
import json
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.backend import SECRET, Backend
from tests.support.cli import run_cli
from tests.support.ports import NOBODY

KEY = "k" * 64
ROOM = "\n[streams.room]\n"


@pytest.fixture
def check(tmp_path, sqlite_url, redis_server):
    """``check(text)`` gives the exit code, and the verdict and the text of each line."""
    env = {"ZZOL_DATABASE_URL": sqlite_url, "ZZOL_REDIS_URL": redis_server.url, "ZZOL_WEBHOOK_SECRET": SECRET}
    env |= {"ZZOL_TOKEN_KEY": KEY, "ZZOL_BACKEND_SECRET": KEY}
    assert run_cli("migrate", **env).code == 0

    def run(text):
        (tmp_path / "relay.toml").write_text(text)
        answer = run_cli("serve", "--check", "--config", str(tmp_path / "relay.toml"), **env)
        assert "hunter2" not in answer.out + answer.err
        return answer.code, {name: (verdict, " ".join(rest)) for name, verdict, *rest in answer.rows}

    return run


@pytest.fixture
def site():
    """A server that answers ``/STATUS`` with this status and a key set. ``seen`` has the headers of each request."""
    key = jwt.algorithms.ECAlgorithm.to_jwk(ec.generate_private_key(ec.SECP256R1()).public_key(), as_dict=True)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.seen.append(self.headers)
            self.send_response(int(self.path[1:4]))
            self.end_headers()
            self.wfile.write(json.dumps({"keys": [key]}).encode())

        def log_message(self, *arguments):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.seen = []
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def webhook(url):
    return f'{ROOM}[webhooks.shop]\nstream = "room"\nurl = "{url}?key=hunter2"\n'


@pytest.mark.extended
def test_a_sick_server_behind_the_address_is_named(check):
    turns = itertools.cycle([500, 200])
    with closing(Backend(lambda events: next(turns)).start()) as backend:
        code, lines = check(webhook(backend.url))
    verdict, text = lines["webhook shop"]
    assert (code, verdict, "accepted 2 of 4" in text) == (0, "warn", True)


@pytest.mark.extended
def test_servers_that_are_down_fail(check):
    down = f"http://app:hunter2@{NOBODY}/"
    keys = f'token_audience = "game"\ntoken_jwks_url = "{down}"'
    code, lines = check(f'{keys}{webhook(down)}[backend]\nconnect = "{down}"\nrpc = "{down}"')
    for name in ("webhook shop", "backend connect", "backend rpc", "JWKS"):
        assert (lines[name][0], f"cannot connect to {NOBODY}" in lines[name][1]) == ("fail", True)
    assert code == 1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("status", "verdict", "said"),
    [(204, "ok", "sends stream room"), (401, "fail", "secret"), (308, "fail", "redirect"), (500, "fail", "HTTP 500"),
     (429, "warn", "HTTP 429")],
)  # fmt: skip
def test_a_webhook_gets_a_signed_empty_list(check, status, verdict, said):
    backend = Backend(lambda events: status).start()
    try:
        code, lines = check(webhook(backend.url))
    finally:
        backend.close()
    assert (code, lines["webhook shop"][0]) == (int(verdict == "fail"), verdict)
    assert said in lines["webhook shop"][1]
    assert {len(events) for _, events in backend.requests} == {0}


@pytest.mark.extended
@pytest.mark.parametrize(("status", "verdict"), [(405, "ok"), (404, "ok"), (302, "warn"), (500, "warn"), (502, "fail")])
def test_the_backend_gets_no_call_and_no_secret(check, site, status, verdict):
    """Express answers GET with 404 where it has a route for POST."""
    _, lines = check(f'{ROOM}[backend]\nrpc = "{site.url}/{status}"')
    assert lines["backend rpc"][0] == verdict
    assert [headers.get("X-Zzol-Secret") for headers in site.seen] == [None]


@pytest.mark.extended
def test_keys_are_counted(check, site):
    code, lines = check(f'token_jwks_url = "{site.url}/200"\ntoken_audience = "game"{ROOM}')
    assert (code, lines["JWKS"][0], "1 usable key" in lines["JWKS"][1]) == (0, "ok", True)
    code, lines = check(f'token_jwks_url = "{site.url}/404"\ntoken_audience = "game"{ROOM}')
    assert (code, lines["JWKS"][0]) == (1, "fail")
