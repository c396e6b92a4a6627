"""Classify and describe Redis errors.

redis-py moves some error codes from the message to ``status_code``, and turns some replies, such as LOADING, into
connection errors. These functions handle all error replies uniformly.
"""

from __future__ import annotations

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ResponseError
from redis.exceptions import TimeoutError as RedisTimeoutError

from zzol_relay.base.redis.client_limit import HINT, is_client_limit

_OUTAGE_CODES = frozenset({
    "LOADING", "READONLY", "CLUSTERDOWN", "MOVED", "ASK", "TRYAGAIN", "OOM", "NOAUTH", "WRONGPASS", "NOPERM",
    "NOREPLICAS", "MISCONF", "BUSY", "MASTERDOWN", "UNKILLABLE", "NOTBUSY", "EXECABORT", "NOMASTERLINK", "UNBLOCKED",
})  # fmt: skip

_SCRIPT_DENIALS = ("The user executing the script can't", "ACL failure in script")
"""How Redis 7.0 and later versions, respectively, begin the message for a command that a script may not run."""

_TLS_HINTS = {
    "Hostname mismatch": "its certificate is for another name; put the name it was made for into redis_url",
    "IP address mismatch": "its certificate is for another address; put the name it was made for into redis_url",
    "CERTIFICATE_VERIFY_FAILED": (
        "its certificate is not from an authority trusted here; name the authority's file in redis_url:"
        " rediss://…?ssl_ca_certs=/path/to/ca.pem"
    ),
    "NO_CERTIFICATE_OR_CRL_FOUND": "the file that ssl_ca_certs in redis_url names holds no certificate",
}


def error_code(error: object) -> str:
    """Return an error reply's code, such as NOSCRIPT.

    Return '' if the error isn't a reply from Redis, in which case the command may or may not have run.

    Redis reports a missing permission inside a script as ERR. Return NOPERM for it, as for any other denied command.
    """
    if isinstance(error, ResponseError) and str(error).removeprefix("ERR ").startswith(_SCRIPT_DENIALS):
        return "NOPERM"
    code = getattr(error, "status_code", None)
    if code:
        return str(code)
    return str(error).partition(" ")[0] if isinstance(error, ResponseError) else ""


def is_generic(error: object) -> bool:
    """Return whether an error has no code other than ERR, so that only its text can identify it."""
    code = error_code(error)
    # If redis-py has dropped the ERR prefix, ``code`` is just the first word of the message.
    return code == "ERR" or not code.isupper()


def is_missing_key(error: object) -> bool:
    return is_generic(error) and "no such key" in str(error)


def is_moved(error: object) -> bool:
    """Return whether the key may now be on another server, because of a failover or a slot migration.

    CLUSTERDOWN is included because a node that is cut off from its cluster doesn't learn of a failover, so it replies
    with CLUSTERDOWN instead of MOVED.
    """
    return error_code(error) in ("MOVED", "ASK", "READONLY", "UNBLOCKED", "CLUSTERDOWN")


def is_outage(error: object) -> bool:
    """Return whether an error reply indicates an outage, as opposed to a problem that one event may have caused."""
    return error_code(error) in _OUTAGE_CODES


def is_unreachable(error: object) -> bool:
    """Return whether a call to Redis failed because its connection did."""
    return isinstance(error, RedisConnectionError | RedisTimeoutError | OSError)


def describe(error: BaseException) -> str:
    """Format an error and its code as one line, adding a hint for TLS failures and ``maxclients`` errors."""
    code = error_code(error)
    text = str(error)
    if not text:
        text = "no answer in time" if isinstance(error, TimeoutError) else type(error).__name__
    hint = next((f"; {hint}" for mark, hint in _TLS_HINTS.items() if mark in text), "")
    if is_client_limit(text) and HINT not in text:
        hint = f"; {HINT}"
    if not text.startswith(code):
        text = f"{code} {text}"
    return text + hint
