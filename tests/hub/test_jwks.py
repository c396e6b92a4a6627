"""Keys from a JWKS URL."""

import asyncio
import base64
import json
import time

import jwt
import pytest
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from tests.support.site import Site
from tests.support.waiting import until
from zzol_relay import ConfigurationError
from zzol_relay.hub import TokenError, Tokens
from zzol_relay.hub.auth import jwks
from zzol_relay.telemetry import LoopFailed

pytestmark = pytest.mark.newest

CLAIMS = {"sub": "ann", "iss": "login", "exp": 9e9}
KEYS = {
    "old": (ec.generate_private_key(ec.SECP256R1()), "ES256"),
    "new": (ed25519.Ed25519PrivateKey.generate(), "EdDSA"),
    "rsa": (rsa.generate_private_key(65537, 2048), "RS256"),
}
SECRET = b"s" * 32


def public(name, **more):
    key, algorithm = KEYS[name]
    return jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True) | {"kid": name, **more}


def signed(name, kid=None, **claims):
    return jwt.encode(CLAIMS | claims, *KEYS[name], headers={} if kid == "" else {"kid": kid or name})


@pytest.fixture
async def site():
    async with Site().running() as site:
        site.answers["keys"] = {"keys": [public("old")]}
        yield site


async def connect(served, token):
    answer = await (await served.open()).ask("connect", token=token)
    return "in" if "client" in answer else answer.get("closed") or (answer["code"], answer["temporary"])


async def test_a_new_key_works_at_once_and_a_removed_one_stops(site, serve, monkeypatch):
    monkeypatch.setattr(jwks, "MIN_FETCH_INTERVAL_SECONDS", 0)
    served = await serve(tokens=Tokens({"own": SECRET}, jwks_url=site.url("keys"), issuer="login"))
    peer = await served.open()
    assert "client" in await peer.ask("connect", token=signed("old"))
    assert await connect(served, jwt.encode(CLAIMS, SECRET)) == "in"
    assert await connect(served, signed("old", kid="")) == "in"
    assert len(site.seen) == 1
    site.answers["keys"] = {"keys": [public("new")]}
    assert "epoch" in await peer.subscribe(token=signed("new", channel="room:A"))
    site.answers["keys"] = {"keys": [public("rsa")]}
    assert "client" in await peer.ask("refresh", token=signed("rsa"))
    site.answers["keys"] = {"keys": [public("new"), public("rsa")]}
    assert await connect(served, signed("new")) == "in"
    assert await connect(served, signed("old")) == 3500
    # The client is told to get a new token, and not to give up.
    assert await connect(served, signed("old", exp=time.time() - 60)) == (109, True)


async def test_unknown_ids_share_one_fetch_and_then_must_wait(site, serve, monkeypatch):
    monkeypatch.setattr(jwks, "MIN_FETCH_INTERVAL_SECONDS", 3600)
    released = site.hold("keys", site.answers["keys"])
    served = await serve(tokens=Tokens({}, jwks_url=site.url("keys"), issuer="login"))
    early = asyncio.gather(*(connect(served, signed("old", kid)) for kid in ("old", "a", "b")))
    await until(lambda: len(served.hub) == 3 and site.seen)
    released.set()
    assert await early == ["in", (100, True), (100, True)]
    assert {await connect(served, signed("new", f"id{number}")) for number in range(10)} == {(100, True)}
    assert len(site.seen) == 1


@pytest.mark.extended
async def test_known_keys_outlast_an_outage_and_are_replaced_after_it(site, serve, monkeypatch):
    monkeypatch.setattr(jwks, "MIN_FETCH_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(jwks, "REFRESH_SECONDS", 0.01)
    tokens = Tokens({}, jwks_url=site.url("keys"), issuer="login")
    served = await serve(tokens=tokens)
    assert await connect(served, signed("old")) == "in"
    moved = {"Location": site.url("elsewhere")}
    for broken in (lambda request: web.Response(status=302, headers=moved), {"keys": []}, "<html>"):
        site.answers["keys"], count = broken, len(site.seen)
        while len(site.seen) < count + 2:
            await connect(served, signed("new"))
        assert (await connect(served, signed("old")), await connect(served, signed("new"))) == ("in", (100, True))
    await until(lambda: "hub keys" in [fact.loop for fact in served.relay.facts.of(LoopFailed)])
    assert site.asked("elsewhere") == []

    def has_old():
        try:
            return tokens.check(signed("old"))
        except TokenError:
            return False

    site.answers["keys"] = {"keys": [public("new")]}
    await until(lambda: not has_old())


async def test_only_public_keys_for_signatures_count(site, serve, monkeypatch):
    monkeypatch.setattr(jwks, "MIN_FETCH_INTERVAL_SECONDS", 0)
    secret = {"kty": "oct", "kid": "secret", "k": base64.urlsafe_b64encode(SECRET).decode()}
    junk = [None, {}, {"kty": ["RSA"]}, {"kty": "RSA", "n": 1, "e": "AQAB"}, {"kty": "EC", "crv": "P-256", "x": ""}]
    site.answers["keys"] = {
        "keys": [*junk, secret, public("new", use="enc"), public("rsa", alg="PS256"), public("old")]
    }
    served = await serve(tokens=Tokens({}, jwks_url=site.url("keys"), audience="game"))
    assert await connect(served, signed("old", aud="game")) == "in"
    for token in (
        signed("old", aud="another service"),
        signed("new", aud="game"),
        signed("rsa", aud="game"),
        signed("new", kid="old", aud="game"),
        jwt.encode(CLAIMS | {"aud": "game"}, SECRET, headers={"kid": "secret"}),
        jwt.encode(CLAIMS | {"aud": "game"}, None, "none", headers={"kid": "old"}),
        "not.a.token",
    ):
        assert await connect(served, token) == 3500


async def test_a_new_key_under_the_same_id_costs_one_fetch(site, serve, monkeypatch):
    monkeypatch.setattr(jwks, "MIN_FETCH_INTERVAL_SECONDS", 0)
    served = await serve(tokens=Tokens({}, jwks_url=site.url("keys"), issuer="login"))
    assert await connect(served, signed("old")) == "in"
    replacement = ec.generate_private_key(ec.SECP256R1())
    published = jwt.get_algorithm_by_name("ES256").to_jwk(replacement.public_key(), as_dict=True)
    site.answers["keys"] = {"keys": [published | {"kid": "old"}]}
    assert await connect(served, jwt.encode(CLAIMS, replacement, "ES256", headers={"kid": "old"})) == "in"
    assert len(site.seen) == 2
    assert await connect(served, signed("old", exp=time.time() - 60)) == (109, True)
    assert await connect(served, signed("old")) == 3500
    monkeypatch.setattr(jwks, "MIN_FETCH_INTERVAL_SECONDS", 3600)
    assert [await connect(served, signed("old")) for _ in range(5)] == [(100, True)] * 5
    assert len(site.seen) == 3


async def accepts(site, key, token):
    site.answers["keys"] = {"keys": [key]}
    tokens = Tokens({}, jwks_url=site.url("keys"), issuer="login")
    await tokens._key_set.refetch()
    try:
        return tokens.check(token).user == "ann"
    except TokenError:
        return False


@pytest.mark.parametrize(
    ("name", "fields", "accepted"),
    [
        ("rsa", {"key_ops": []}, True),
        ("rsa", {"key_ops": None, "use": None, "alg": None}, True),
        ("rsa", {"use": "", "alg": "", "kid": ""}, True),
        ("rsa", {"key_ops": ["sign"], "use": "SIG"}, True),
        ("new", {"alg": "Ed25519"}, True),
        ("rsa", {"key_ops": ["encrypt", "wrapKey"]}, False),
        ("rsa", {"key_ops": [], "use": "enc"}, False),
        ("rsa", {"key_ops": [], "alg": "RSA-OAEP"}, False),
        ("rsa", {"alg": "HS256"}, False),
        ("old", {"alg": "ECDH-ES"}, False),
    ],
    ids=str,
)
async def test_keys_as_services_publish_them(site, name, fields, accepted):
    assert await accepts(site, public(name, **fields), signed(name)) is accepted


@pytest.mark.parametrize("fields", [{}, {"key_ops": ["sign"]}, {"use": "sig"}], ids=str)
async def test_a_key_with_its_private_part_is_not_used(site, caplog, fields):
    key, algorithm = KEYS["old"]
    whole = jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True) | {"kid": "old", **fields}
    assert not await accepts(site, whole, signed("old"))
    assert caplog.text.count("private part") == 1
    assert whole["d"] not in caplog.text


@pytest.mark.parametrize("published_as", ["Ed25519", "EdDSA", None])
async def test_a_token_may_name_its_algorithm_ed25519(site, published_as):
    signer = jwt.PyJWS(algorithms=[])
    signer.register_algorithm("Ed25519", jwt.get_algorithm_by_name("EdDSA"))
    token = signer.encode(json.dumps(CLAIMS).encode(), KEYS["new"][0], "Ed25519")
    assert await accepts(site, public("new", alg=published_as), token)


@pytest.mark.parametrize("size", [31, 33])
async def test_a_coordinate_may_lack_its_leading_zero_or_have_one_more(site, size):
    # The first byte of this key's x is zero.
    key = ec.derive_private_key(379, ec.SECP256R1())
    published = jwt.get_algorithm_by_name("ES256").to_jwk(key.public_key(), as_dict=True)
    published["x"] = base64.urlsafe_b64encode(key.public_key().public_numbers().x.to_bytes(size)).decode()
    assert await accepts(site, published, jwt.encode(CLAIMS, key, "ES256"))


@pytest.mark.filterwarnings("ignore:The RSA key is")
async def test_a_short_key_is_refused_and_the_log_names_it(site, caplog):
    short = rsa.generate_private_key(65537, 1024)
    published = jwt.get_algorithm_by_name("RS256").to_jwk(short.public_key(), as_dict=True)
    assert not await accepts(site, published | {"kid": "tiny", "alg": None}, jwt.encode(CLAIMS, short, "RS256"))
    assert "kid=tiny" in caplog.text


def test_published_keys_need_an_audience_or_an_issuer():
    with pytest.raises(ConfigurationError, match="token_audience"):
        Tokens({"own": SECRET}, jwks_url="http://127.0.0.1/keys", audience="")
