"""Tokens, origins, rate limits and close codes."""

import base64
import hmac
import json
import time
import uuid
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from zzol_relay import ConfigurationError
from zzol_relay.hub import Grant, Limits, TokenError, TokenExpiredError, Tokens
from zzol_relay.hub.limits import CommandLimiter, TokenBucket
from zzol_relay.hub.wire.asgi import header
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, UnsubscribeCode
from zzol_relay.hub.wire.origins import checked_origins, origin_allowed

pytestmark = pytest.mark.newest

OLD, NEW, OTHER = b"o" * 32, "n" * 32, b"x" * 32


def test_a_token_lets_a_player_into_a_room_for_a_time():
    tokens = Tokens({"a": OLD}, leeway=60)
    grant = tokens.check(tokens.issue("ann", allow=["room:A"], lifetime=30))
    assert (grant.user, grant.allow) == ("ann", ("room:A",))
    assert abs(grant.expires - time.time() - 30) < 20
    assert tokens.check(tokens.issue("ann", allow=["room:A"], lifetime=-30)).user == "ann"
    with pytest.raises(TokenExpiredError):
        tokens.check(tokens.issue("ann", allow=["room:A"], lifetime=-90))


def test_allow_names_whole_channels_and_whole_streams():
    grant = Grant("ann", allow=("room:AB", "chat"))
    assert all(map(grant.allows, ("room:AB", "chat:A", "chat:A:B")))
    others = ("room:A", "room:ABC", "room:AB:C", "room:ab", "room:chat", "chats:A", "cha:A", "other:AB")
    assert list(filter(grant.allows, others)) == []


def test_keys_can_be_rotated_without_failing_tokens():
    before = Tokens({"a": OLD})
    both = Tokens({"b": NEW, "a": OLD})
    after = Tokens({"b": NEW})
    old, new = before.issue("ann"), both.issue("ann")
    assert jwt.get_unverified_header(new)["kid"] == "b"
    assert both.check(old) == before.check(old)
    assert after.check(new) == both.check(new)
    for tokens, token in ((after, old), (before, new)):
        with pytest.raises(TokenError, match="unknown key"):
            tokens.check(token)


def test_tokens_of_centrifugo_are_accepted_with_each_kind_of_key():
    private: Any = {"RS256": rsa.generate_private_key(65537, 2048), "ES256": ec.generate_private_key(ec.SECP256R1())}
    public = {
        name: key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        for name, key in private.items()
    }
    tokens = Tokens({**public, "secret": OLD})
    for algorithm, key in {**private, "HS256": OLD}.items():
        token = jwt.encode({"sub": "ann", "channel": "room:A", "exp": 9e9}, key, algorithm)
        assert tokens.check(token) == Grant("ann", "room:A", expires=9e9)
    # Everybody knows the public key, so it must not work as a secret.
    text = f"{_part({'alg': 'HS256'})}.{_part({'sub': 'ann', 'exp': 9e9})}"
    forged = base64.urlsafe_b64encode(hmac.digest(public["RS256"], text.encode(), "sha256")).rstrip(b"=").decode()
    with pytest.raises(TokenError):
        tokens.check(f"{text}.{forged}")
    with pytest.raises(ConfigurationError, match="cannot sign"):
        Tokens(public).issue("ann")


@pytest.mark.parametrize("wanted", [{"audience": "hub"}, {"issuer": "login"}])
def test_audience_and_issuer(wanted):
    tokens = Tokens({"a": OLD}, **wanted)
    assert tokens.check(tokens.issue("ann")).user == "ann"
    with pytest.raises(TokenError):
        tokens.check(Tokens({"a": OLD}).issue("ann"))


def _part(value: object) -> str:
    return base64.urlsafe_b64encode(json.dumps(value).encode()).rstrip(b"=").decode()


def _bad() -> dict[str, Any]:
    good = {"sub": "ann", "room": "A", "exp": time.time() + 60}

    def signed(claims: dict[str, Any], key: bytes = OLD, algorithm: str = "HS256", kid: str | None = "a") -> str:
        return jwt.encode(claims, key, algorithm, headers={"kid": kid} if kid else None)

    token = signed(good)
    head, body, signature = token.split(".")
    return {
        "none": None,
        "empty": "",
        "text": "hello",
        "dots": "..",
        "unicode": "ü.ü.ü",
        "long": "a" * 70_000,
        "other key": signed(good, OTHER),
        "signature gone": f"{head}.{body}.",
        "signature changed": f"{head}.{body}.{'A' * len(signature)}",
        "body changed": f"{head}.{_part({**good, 'room': 'B'})}.{signature}",
        "algorithm none": f"{_part({'alg': 'none', 'kid': 'a'})}.{body}.",
        "other algorithm": signed(good, OLD * 2, "HS512"),
        "allow no list": signed({**good, "allow": "room:AB"}),
        "not yet valid": signed({**good, "nbf": time.time() + 600}),
        "half a character": signed({**good, "info": "\ud800"}),
        "sub no text": signed({**good, "sub": ["ann"]}),
        "list": f"{head}.{_part([1])}.{signature}",
        "deep": "[" * 2000,
    }


@pytest.mark.parametrize("name", sorted(_bad()))
def test_bad_tokens_are_refused_and_not_repeated_in_the_error(name):
    token = _bad()[name]
    with pytest.raises(TokenError) as error:
        Tokens({"a": OLD}).check(token)
    assert not isinstance(error.value, TokenExpiredError)
    assert not token or token not in str(error.value)


def test_an_expiry_must_be_a_time():
    for exp in (float("inf"), float("nan"), 1e400, 10**400):
        token = jwt.encode({"sub": "a", "room": "A", "exp": exp}, OLD, "HS256", headers={"kid": "a"})
        with pytest.raises(TokenError):
            Tokens({"a": OLD}).check(token)


def test_weak_keys_are_refused():
    with pytest.raises(ConfigurationError, match="needs a key"):
        Tokens({})
    with pytest.raises(ConfigurationError, match="'a' has 31 bytes"):
        Tokens({"a": "k" * 31})
    assert "kkk" not in repr(Tokens({"a": "k" * 32}))


@pytest.mark.parametrize(
    ("origin", "host", "allowed"),
    [
        (None, "game.example", True),
        ("https://game.example", "api.game.example", True),
        ("http://game.example", "game.example", False),
        ("https://evil.example", "game.example", False),
        ("https://evil.example", "evil.example", False),
        ("https://game.example.evil", "game.example", False),
        ("null", "game.example", False),
        ("", "game.example", False),
        ("http://127.0.0.1:8000", "127.0.0.1:8000", True),
        ("http://127.0.0.1:8001", "127.0.0.1:8000", False),
        ("http://localhost:8000", "LOCALHOST:8000", True),
        ("http://[::1]:8000", "[::1]:8000", True),
        ("file://127.0.0.1", "127.0.0.1", False),
        ("http://[", "[", False),
    ],
)
def test_origins_are_checked_against_the_host_and_the_allowlist(origin, host, allowed):
    assert origin_allowed(origin, host, frozenset({"https://game.example"})) is allowed


def test_origins_that_browsers_send():
    origins = {"http://game.example:443", "https://xn--80aq1a.example", "https://[::1]:8443", "http://localhost:5173"}
    assert checked_origins(origins) == origins


def test_a_repeated_origin_header_matches_nothing():
    scope = {"headers": [(b"origin", b"https://game.example"), (b"host", b"h"), (b"origin", b"https://evil.example")]}
    assert header(scope, "origin") == "https://game.example, https://evil.example"
    assert not origin_allowed(header(scope, "origin"), "h", frozenset({"https://game.example"}))
    assert (header(scope, "host"), header(scope, "cookie")) == ("h", None)


def test_a_token_bucket_allows_its_rate_and_no_more():
    bucket = TokenBucket(20, 20, 0.0)
    assert [bucket.take(0.0) for _ in range(21)] == [True] * 20 + [False]
    assert [bucket.take(0.1) for _ in range(3)] == [True, True, False]
    assert sum(bucket.take(100.0) for _ in range(50)) == 20
    # A clock that went back gives nothing, and takes nothing.
    assert not bucket.take(50.0)


def test_a_small_excess_is_forgiven_and_unanswered_commands_are_limited():
    limiter = CommandLimiter(Limits(), 0.0)
    assert all(limiter.allows(True, 0, tick / 21) or limiter.tolerates_refusal(tick / 21) for tick in range(5000))
    assert not limiter.allows(False, 1000, 1000.0)


@pytest.mark.parametrize("value", [0, -1, float("nan")])
def test_limits_must_be_positive(value):
    with pytest.raises(ConfigurationError, match="ping_timeout"):
        Limits(ping_timeout=value)


def test_the_docs_name_every_code():
    page = (Path(__file__).parents[2] / "docs" / "reference/client-protocol.md").read_text(encoding="utf-8")
    assert [code for code in (*CloseCode, *ErrorCode, *UnsubscribeCode) if f" {code}" not in page] == []


@pytest.mark.parametrize("key", [0, 42, uuid.UUID(int=42)])
def test_a_primary_key_stands_for_its_text(key):
    tokens = Tokens({"k": b"k" * 32})
    assert Grant(key).user == tokens.check(tokens.issue(key)).user == str(key)


@pytest.mark.parametrize("user", [None, ""])
@pytest.mark.parametrize("access", [{"allow": ["room:A"]}, {"channel": "room:A"}], ids=["connection", "subscription"])
def test_a_token_without_a_user_is_issued_only_on_request(user, access):
    tokens = Tokens({"a": OLD})
    with pytest.raises(ConfigurationError, match="anonymous=True"):
        tokens.issue(user, **access)
    assert tokens.check(tokens.issue(user, anonymous=True, **access)).user == ""
    assert tokens.check(tokens.issue("ann", anonymous=True, **access)).user == "ann"


@pytest.mark.parametrize("name", ["room:*", "room:A:*", "*"])
def test_a_wildcard_is_refused_because_it_would_open_nothing(name):
    tokens = Tokens({"a": OLD})
    for access in ({"allow": ["chat", name]}, {"channels": [name]}, {"channel": name}):
        with pytest.raises(ConfigurationError, match=r'no wildcards.*allow=\["room"\]'):
            tokens.issue("ann", **access)
    assert tokens.check(tokens.issue("ann", allow=["room:5*", "room:*A"])).allow == ("room:5*", "room:*A")
