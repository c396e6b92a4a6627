"""Pass keys to PyJWT in the form that the installed version expects.

PyJWT 2.16 adds ``jwt.Key``, which binds a key to one algorithm, and deprecates plain keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jwt

_KEY_CLASS: Any = getattr(jwt, "Key", None)


def signing_key(secret: bytes) -> Any:
    """Return the key for signing a token with HS256."""
    if _KEY_CLASS is None:
        return secret
    return _KEY_CLASS.load(secret, "HS256")


def verifying_key(token: str, key: Any, algorithms: Sequence[str], jws: jwt.PyJWS | None = None) -> Any:
    """Return the key for verifying ``token`` with one of ``algorithms``. Pass ``jws`` if that instance verifies it.

    This can raise the same errors as verifying the token.
    """
    if _KEY_CLASS is None:
        return key
    algorithm = jwt.get_unverified_header(token).get("alg")
    if algorithm not in algorithms:
        raise jwt.InvalidAlgorithmError("the key does not allow the token's algorithm")
    return _KEY_CLASS.load(key, algorithm, jws=jws)
