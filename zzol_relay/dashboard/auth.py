"""Who may see the dashboard and who may change things: passwords, a token, or your application's own login.

Forms that other sites send are refused here too."""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import inspect
import secrets
from collections.abc import Awaitable, Callable
from typing import Literal

from itsdangerous import BadSignature, URLSafeTimedSerializer
from starlette.exceptions import HTTPException
from starlette.requests import Request

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.parsing.key_forms import key_forms
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.dashboard.rate_limit import LoginLimiter, network_of

Role = Literal["admin", "readonly"]

SESSION = "zzol_relay_session"
"""The name of the session cookie."""
KNOWN_FOR = 30 * 86400
"""For how many seconds a browser stays known after a login, even if its session has ended."""

_MIN_LENGTHS = {"password": 8, "readonly_password": 8, "token": 20}
_MAX_NAME_LENGTH = 64
_MAX_REVOKED = 10_000


@dataclasses.dataclass(frozen=True, slots=True)
class Viewer:
    """A user of the dashboard. The audit records ``name`` with each change. A ``readonly`` viewer changes nothing."""

    name: str
    role: Role = "readonly"


Authenticator = Callable[[Request], "Viewer | Awaitable[Viewer | None] | None"]
"""Your application's own login: returns the viewer of a request, or None to refuse it. It may be ``async def``.

If it raises ``HTTPException``, the response has that status, those headers and that detail."""


class AuthRefusedError(Exception):
    """The application's login has raised ``refusal``. The dashboard's own ``HTTPException`` gets an error page."""

    def __init__(self, refusal: HTTPException) -> None:
        super().__init__(refusal.status_code)
        self.refusal = refusal

    @property
    def is_temporary(self) -> bool:
        """Whether the login is unavailable, so that the session may still be valid."""
        return self.refusal.status_code == 429 or self.refusal.status_code >= 500


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """How to log in.

    ``password`` and ``token`` give the role ``admin``, ``readonly_password`` the role ``readonly``. Instead of them you
    can set ``auth`` to your own login, or ``open`` to let everybody in as an admin.

    Raises ``ConfigurationError`` if nothing is set or if the options exclude each other. Passwords need 8 characters.
    The token needs 20, because nothing limits how fast tokens can be tried.
    """

    password: str = ""
    readonly_password: str = ""
    token: str = ""
    auth: Authenticator | None = None
    open: bool = False

    def __post_init__(self) -> None:
        secrets_ = {"password": self.password, "readonly_password": self.readonly_password, "token": self.token}
        given = {name: value for name, value in secrets_.items() if value}
        login_methods = bool(given) + (self.auth is not None) + self.open
        if not login_methods:
            raise ConfigurationError(
                "the dashboard needs a password or a token: set ZZOL_DASHBOARD_PASSWORD(_FILE), or pass your"
                " application's login as auth. To allow everybody, use no_auth=True (--no-auth)"
            )
        if login_methods > 1:
            raise ConfigurationError("passwords, auth and no_auth exclude each other: use one of them")
        for name, value in given.items():
            if len(value) < _MIN_LENGTHS[name]:
                raise ConfigurationError(f"dashboard {name} has fewer than {_MIN_LENGTHS[name]} characters")
        if len(set(given.values())) < len(given):
            raise ConfigurationError("the dashboard's passwords and token must differ from each other")
        for name in given:
            # Warn now, and not at the first login.
            _forms(self, name)

    @property
    def has_login(self) -> bool:
        """Whether there is a login page."""
        return self.auth is None and not self.open

    def role_of(self, password: str) -> Role | None:
        """The role for a password or token. It always takes the same time."""
        roles: dict[str, Role] = {"readonly_password": "readonly", "token": "admin", "password": "admin"}
        found = [
            (number, role == "admin", role)
            for name, role in roles.items()
            for number, form in enumerate(_forms(self, name))
            if _same(form, password)
        ]
        # A cleaned form may equal another password. Then the literal one counts, or the one with fewer rights.
        return min(found)[2] if found else None


class Sessions:
    """Identifies viewers, and starts and ends their sessions.

    A session is a signed cookie; nothing is stored. The signing key is made from ``secret``, which is random and the
    same for all processes, so every process accepts the sessions of the others. The key also depends on the passwords,
    so a new password ends all sessions. ``lifetime`` is in seconds.
    """

    def __init__(self, access: Access, *, lifetime: float, secret: Callable[[], Awaitable[bytes]]) -> None:
        self.access = access
        self._lifetime = int(lifetime)
        self._secret = secret
        self._serializer: URLSafeTimedSerializer | None = None
        self._limiter = LoginLimiter()
        self._revoked: dict[str, None] = {}

    async def viewer(self, request: Request) -> Viewer | None:
        """The viewer of a request, or None.

        Raises ``AuthRefusedError``, and the database's errors when it has to read the secret.
        """
        if self.access.open:
            return Viewer("anonymous", "admin")
        if self.access.auth is not None:
            try:
                found = self.access.auth(request)
                viewer = await found if inspect.isawaitable(found) else found
            except HTTPException as refusal:
                raise AuthRefusedError(refusal) from refusal
            # If the application's login returns anything else, such as True, refuse it.
            return viewer if isinstance(viewer, Viewer) else None
        if self.has_token(request):
            return Viewer("token", "admin")
        session = await self._session(request, self._lifetime)
        return None if session is None else Viewer(session[0], session[1])

    def has_token(self, request: Request) -> bool:
        """Whether the request carries the token. Other ``Authorization`` headers may come from a proxy."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        known = any(_same(form, token) for form in _forms(self.access, "token"))
        return scheme.lower() == "bearer" and known and self.access.role_of(token) == "admin"

    async def login_delay(self, request: Request) -> float | None:
        """Seconds to wait before the password of this request is checked, or None to refuse the attempt.

        Attempts from one network share a limit. A browser that has logged in within the last month uses a separate
        limit for its role, so an attacker on the same network or behind the same proxy cannot lock it out.
        """
        earlier = await self._session(request, KNOWN_FOR)
        return self._limiter.reserve_attempt(network_of(client_of(request)) if earlier is None else earlier[1])

    async def begin(self, name: str, role: Role) -> str:
        clean = "".join(char for char in name if char.isprintable()).strip()[:_MAX_NAME_LENGTH] or "operator"
        return str((await self._signing()).dumps([clean, role, secrets.token_hex(8)]))

    async def end(self, request: Request) -> None:
        """End the session in this process. Other processes accept a copy of the cookie until its lifetime is over."""
        session = await self._session(request, self._lifetime)
        if session is not None:
            while len(self._revoked) >= _MAX_REVOKED:
                del self._revoked[next(iter(self._revoked))]
            self._revoked[session[2]] = None

    async def _session(self, request: Request, max_age: int) -> tuple[str, Role, str] | None:
        """Name, role and number of the request's session, if it is not older than ``max_age`` seconds."""
        cookie = request.cookies.get(SESSION)
        if not cookie:
            return None
        try:
            name, role, number = (await self._signing()).loads(cookie, max_age=max_age)
        except (BadSignature, ValueError, TypeError):
            return None
        return None if number in self._revoked else (name, role, number)

    async def _signing(self) -> URLSafeTimedSerializer:
        if self._serializer is None:
            key = await ThreadPool("dashboard").run(_key, self.access, await self._secret())
            self._serializer = URLSafeTimedSerializer(key, salt="zzol-relay session")
        return self._serializer


def client_of(request: Request) -> str:
    """The client's address. Behind a proxy, the server must be set up to read it from the proxy's headers."""
    return request.client.host if request.client is not None else ""


def _forms(access: Access, name: str) -> tuple[str, ...]:
    """What is accepted for ``password``, ``readonly_password`` or ``token``."""
    secret: str = getattr(access, name)
    return key_forms(f"dashboard_{name}", secret, shortest=_MIN_LENGTHS[name], is_password=name != "token")


def _same(secret: str, given: str) -> bool:
    """Compares hashes, so that the time it takes does not reveal the secret's length. An empty secret never matches."""
    one, other = (hashlib.sha256(text.encode()).digest() for text in (secret, given))
    return hmac.compare_digest(one, other) and bool(secret)


def _key(access: Access, secret: bytes) -> bytes:
    given = "\0".join((access.password, access.readonly_password, access.token))
    # scrypt is slow on purpose: it slows down guessing passwords with a stolen session and a copy of the database.
    return hashlib.scrypt(given.encode(), salt=secret, n=2**14, r=8, p=1, dklen=32)
