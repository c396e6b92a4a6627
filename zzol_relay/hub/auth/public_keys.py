"""Parse a JSON Web Key (RFC 7517), tolerating identity providers' quirks, and verify signatures with it."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import jwt
from jwt.utils import base64url_encode, from_base64url_uint

from zzol_relay.base.pyjwt_versions import verifying_key

_MIN_RSA_BITS = 2048
_ED25519 = ["EdDSA", "Ed25519"]
"""Two names for the same algorithm. The second was introduced by RFC 9864."""
_BY_KIND = {
    "RSA": ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"],
    "P-256": ["ES256"],
    "P-384": ["ES384"],
    "P-521": ["ES512"],
    "Ed25519": _ED25519,
}
"""Allowed algorithms by key type. HMAC is excluded, because anyone who can read the JWKS URL could forge tokens."""
ALGORITHMS = tuple(algorithm for algorithms in _BY_KIND.values() for algorithm in algorithms)
_COORDINATE_BYTES = {"P-256": 32, "P-384": 48, "P-521": 66}
_PUBLIC_FIELDS = ("kty", "crv", "n", "e", "x", "y")
_PRIVATE_PART = "d"


class UnusableKeyError(Exception):
    """A key can't be used to verify tokens. The message gives the reason."""


class PublicKey(NamedTuple):
    id: object
    key: Any
    algorithms: list[str]

    def signed_claims(self, token: str) -> bytes | None:
        """Return the token's raw claims, or None if it wasn't signed with this key.

        Raise ``jwt.PyJWTError`` if the token isn't a well-formed JWT.
        """
        with suppress(jwt.InvalidSignatureError, jwt.InvalidAlgorithmError, jwt.InvalidKeyError):
            key = verifying_key(token, self.key, self.algorithms, _verifier())
            return bytes(_verifier().decode(token, key, self.algorithms))
        return None


def public_key(given: Any) -> PublicKey | None:
    """Parse a JWK. Return None for an encryption key, and raise ``UnusableKeyError`` for an unusable one.

    The ``use``, ``key_ops``, ``alg`` and ``kid`` fields may be missing, null or empty.
    """
    try:
        # Many providers serialize every field of their key class, including empty ones.
        fields = {name: value for name, value in given.items() if value not in (None, "", [])}
        if not _is_for_signatures(fields):
            return None
        if _PRIVATE_PART in fields:
            raise UnusableKeyError("it has its private part, so its readers can sign tokens; replace it")
        return _read(fields)
    except (jwt.PyJWTError, AttributeError, LookupError, OverflowError, TypeError, ValueError):
        raise UnusableKeyError("it is no valid public RSA, EC or Ed25519 key") from None


def _is_for_signatures(fields: Mapping[str, Any]) -> bool:
    # A public key derived from an exported private key may still list "sign" as its operation.
    operations = fields.get("key_ops", ["verify"])
    return fields.get("use", "sig").lower() == "sig" and ("verify" in operations or "sign" in operations)


def _read(fields: Mapping[str, Any]) -> PublicKey:
    kind = fields["crv"] if fields["kty"] in ("EC", "OKP") else fields["kty"]
    algorithms = _algorithms(kind, fields.get("alg"))
    public = {name: fields[name] for name in _PUBLIC_FIELDS if name in fields}
    if kind in _COORDINATE_BYTES:
        # Normalize the coordinates' length. Providers that encode them as integers may drop a leading zero byte, or add
        # one for the sign.
        for name in ("x", "y"):
            number = from_base64url_uint(public[name])
            public[name] = base64url_encode(number.to_bytes(_COORDINATE_BYTES[kind])).decode()
    key = jwt.PyJWK(public, algorithms[0]).key
    if kind == "RSA" and key.key_size < _MIN_RSA_BITS:
        raise UnusableKeyError(f"it has {key.key_size} bits, but needs {_MIN_RSA_BITS}")
    return PublicKey(fields.get("kid"), key, algorithms)


def _algorithms(kind: str, named: Any) -> list[str]:
    """Return the algorithms allowed for a key. A key that specifies ``alg`` is restricted to that algorithm."""
    possible = _BY_KIND[kind]
    if named is None:
        return possible
    if named not in possible:
        raise UnusableKeyError(f"its alg is none of {', '.join(possible)}")
    return _ED25519 if named in _ED25519 else [named]


@functools.cache
def _verifier() -> jwt.PyJWS:
    """Return a private PyJWS instance, so that registering Ed25519 doesn't affect the application's use of PyJWT."""
    verifier = jwt.PyJWS()
    if "Ed25519" not in verifier.get_algorithms():
        verifier.register_algorithm("Ed25519", verifier.get_algorithm_by_name("EdDSA"))
    return verifier
