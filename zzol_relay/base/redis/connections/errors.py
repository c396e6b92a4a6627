"""What an error from Redis means.

redis-py removes some codes from the message and keeps them in ``status_code``. It also makes connection errors of some
replies, such as LOADING. These functions treat all replies alike.
"""

from __future__ import annotations

from redis.exceptions import ResponseError

from zzol_relay.base.redis.client_limit import HINT, is_client_limit

_OUTAGE_CODES = frozenset({
    "LOADING", "READONLY", "CLUSTERDOWN", "MOVED", "ASK", "TRYAGAIN", "OOM", "NOAUTH", "WRONGPASS", "NOPERM",
    "NOREPLICAS", "MISCONF", "BUSY", "MASTERDOWN", "UNKILLABLE", "NOTBUSY", "EXECABORT", "NOMASTERLINK", "UNBLOCKED",
})  # fmt: skip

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
    """The code of an error reply, such as NOSCRIPT. '' if Redis did not reply, so the command may have run."""
    code = getattr(error, "status_code", None)
    if code:
        return str(code)
    return str(error).partition(" ")[0] if isinstance(error, ResponseError) else ""


def is_moved(error: object) -> bool:
    """Whether another server may be responsible now: after a failover, or because a cluster moved the slot.

    A node that is cut off from its cluster does not learn of the failover. It only replies CLUSTERDOWN.
    """
    return error_code(error) in ("MOVED", "ASK", "READONLY", "UNBLOCKED", "CLUSTERDOWN")


def is_outage(error: object) -> bool:
    """Whether this error reply concerns all commands. Other errors may be the fault of one event."""
    return error_code(error) in _OUTAGE_CODES


def describe(error: BaseException) -> str:
    """The error in one line, with its code, and with a hint if TLS failed or Redis has too many clients."""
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
