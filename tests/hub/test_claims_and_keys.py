"""Tokens follow the rules of Centrifugo, and keys work as people paste them."""

import base64
import json
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from zzol_relay import ConfigurationError
from zzol_relay.hub import Grant, TokenError, TokenExpiredError, Tokens

pytestmark = pytest.mark.newest

KEY = "k" * 32
ANN = {"sub": "ann", "expire_at": 0}
PASTED = ["\ufeff{}", "{}\n", "{}\r", "{}\r\n", '"{}"', "'{}'", '\ufeff"{}"\r\n']


def signed(key=KEY, **claims):
    return jwt.api_jws.encode(json.dumps({**ANN, **claims}).encode(), key, "HS256")


@pytest.mark.parametrize("form", PASTED)
@pytest.mark.parametrize("kind", [str, bytes])
def test_a_secret_with_stray_characters_is_refused(form, kind):
    literal = form.format(KEY)
    with pytest.raises(ConfigurationError, match="pasted has quotes, spaces"):
        Tokens({"pasted": literal if kind is str else literal.encode()})


def test_a_binary_secret_may_begin_and_end_with_any_byte():
    key = b" " + bytes(range(128, 160)) + b"\n"
    assert Tokens({"a": key}).check(signed(key)) == Grant("ann")


@pytest.mark.parametrize("escaped", [False, True])
def test_a_pasted_public_key(escaped):
    private = ec.generate_private_key(ec.SECP256R1())
    pem = private.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    tokens = Tokens({"a": '\ufeff"{}"'.format(pem.replace("\n", "\\n" if escaped else "\r\n"))})
    assert tokens.check(jwt.encode(ANN, private, "ES256")) == Grant("ann")


@pytest.mark.filterwarnings("ignore:The HMAC key")
@pytest.mark.parametrize("algorithm", ["HS256", "HS384", "HS512"])
def test_a_secret_serves_for_each_hmac(algorithm):
    assert Tokens({"a": KEY}).check(jwt.encode(ANN, KEY, algorithm)).user == "ann"


@pytest.mark.parametrize(
    ("claims", "grant"),
    [
        ({"iss": "any"}, Grant("ann")),
        ({"iat": 9e9, "jti": "x", "meta": {}, "channels": ["room:A"], "subs": {}}, Grant("ann")),
        (dict.fromkeys(["sub", "exp", "nbf", "jti", "aud", "allow", "channel", "b64info"]), Grant("")),
        ({"channel": ""}, Grant("ann")),
        ({"exp": 9e9 + 0.5, "expire_at": None}, Grant("ann", expires=9e9 + 0.5)),
        ({"exp": 9e9, "expire_at": 8e9}, Grant("ann", expires=8e9)),
        ({"exp": 9e9, "expire_at": 0}, Grant("ann")),
        ({"exp": 9e9, "expire_at": -1}, Grant("ann")),
        ({"info": 1, "b64info": base64.b64encode(b'{"a":2}').decode()}, Grant("ann", info={"a": 2})),
        ({"info": 1, "b64info": base64.b64encode(b"\xff").decode()}, Grant("ann", info=1)),
    ],
)
def test_claims_that_are_accepted(claims, grant):
    assert Tokens({"a": KEY}).check(signed(**claims)) == grant


@pytest.mark.parametrize(
    ("claims", "cause"),
    [
        ({"sub": 42}, "sub must be a string"),
        ({"exp": "tomorrow"}, "exp must be a number"),
        ({"allow": "room"}, "allow must be a list of strings"),
        ({"allow": [1]}, "allow must be a list of strings"),
        ({"aud": "other"}, "audience"),
        ({"aud": None}, "audience"),
        ({"iss": "other"}, "issuer"),
        ({"iss": "log"}, "issuer"),
        ({"aud": "other", "exp": 1}, "audience"),
    ],
)
def test_a_refusal_names_the_claim(claims, cause):
    tokens, good = Tokens({"a": KEY}, audience="hub", issuer="login"), {"aud": ["web", "hub"], "iss": "login"}
    assert tokens.check(signed(**good)).user == "ann"
    with pytest.raises(TokenError, match=cause):
        tokens.check(signed(**good | claims))


@pytest.mark.parametrize("audience", ["billing", ["billing", "shop"]])
def test_a_token_for_an_audience_is_refused_by_a_server_without_one(audience):
    with pytest.raises(TokenError, match="token_audience") as refusal:
        Tokens({"a": KEY}).check(signed(aud=audience))
    assert len(str(refusal.value)) <= 123, "it must fit into a close frame"


@pytest.mark.parametrize(
    ("claims", "advice"),
    [
        ({}, "add exp"),
        ({"exp": None, "expire_at": None}, "add exp"),
        ({"channel": "room:A"}, "add exp"),
        ({"exp": 1_800_000_000_000}, "milliseconds"),
        ({"exp": 9e9, "expire_at": 1_800_000_000_000}, "milliseconds"),
    ],
)
def test_a_token_is_not_valid_forever_by_mistake(claims, advice):
    with pytest.raises(TokenError, match=advice) as refusal:
        Tokens({"a": KEY}).check(jwt.encode({"sub": "ann", **claims}, KEY))
    assert not isinstance(refusal.value, TokenExpiredError), "a new token would have the same mistake"
    assert len(str(refusal.value)) <= 123, "it must fit into a close frame"


@pytest.mark.parametrize("claim", ["exp", "expire_at"])
def test_either_expiry_ends_a_token(claim):
    with pytest.raises(TokenExpiredError):
        Tokens({"a": KEY}).check(signed(**{claim: time.time() - 60}))


def test_an_empty_audience_or_issuer_is_none_and_leeway_is_checked():
    assert Tokens({"a": KEY}, audience="", issuer="").check(signed()).user == "ann"
    with pytest.raises(ConfigurationError, match="leeway"):
        Tokens({"a": KEY}, leeway=float("nan"))


def test_a_token_can_allow_as_many_channels_as_a_client_may_have():
    tokens, channels = Tokens({"a": KEY}), [f"{'s' * 64}:{number:0128}" for number in range(128)]
    assert tokens.check(tokens.issue("ann", allow=channels)).allow == tuple(channels)


async def test_a_token_that_is_not_valid_yet_is_refused_for_now(serve, monkeypatch):
    peer, now = await (await serve()).open(), time.time()
    monkeypatch.setattr("zzol_relay.hub.auth.tokens.time", clock := type("Clock", (), {"time": lambda: now}))
    early, of_channel = signed(nbf=now + 10), signed(nbf=now + 20, channel="room:A")
    assert (await peer.ask("connect", token=early)).get("temporary")
    clock.time = lambda: now + 10
    assert "client" in await peer.ask("connect", token=early)
    assert (await peer.ask("refresh", token=signed(nbf=now + 20))).get("temporary")
    assert (await peer.subscribe(token=of_channel)).get("temporary")
    clock.time = lambda: now + 20
    assert "epoch" in await peer.subscribe(token=of_channel)


@pytest.mark.parametrize("allow", ["room:AB", "room:AB chat", "chat, room:AB,"])
def test_a_bare_allow_string_opens_only_what_it_names(allow):
    grant = Grant("ann", allow=allow)
    assert grant.allows("room:AB")
    assert not grant.allows("room:A")
    assert grant.allows("chat:1") is ("chat" in allow)


def test_a_bare_allow_string_may_name_a_channel_with_a_space():
    assert Grant("ann", allow="room:Main Hall").allows("room:Main Hall")  # type: ignore[arg-type]


@pytest.mark.parametrize(("channels", "expected"), [("room:A", ["room:A"]), ("", [])])
def test_a_bare_channels_string_is_one_channel(channels, expected):
    assert list(Grant("ann", channels=channels).channels) == expected
