"""Middleware for a dashboard behind a proxy that strips a path prefix."""

from __future__ import annotations

from starlette.types import ASGIApp, Receive, Scope, Send


class RestorePrefix:
    """Makes ``path`` begin with ``root_path``, which Starlette's routing needs below a mount.

    With ``FastAPI(root_path="/api")`` and a mount at ``/outbox``, a request arrives with the root path ``/api/outbox``
    but the path ``/outbox/login``. This changes the path to ``/api/outbox/login``.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope = _with_prefix(scope)
        await self._app(scope, receive, send)


def _with_prefix(scope: Scope) -> Scope:
    path = scope["path"]
    root_path = scope.get("root_path", "")
    prefix = scope.get("app_root_path", root_path)
    mount_path = root_path.removeprefix(prefix)
    if _is_under(path, root_path) or not _is_under(path, mount_path):
        return scope
    # With root_path="/", links would begin with //outbox, which a browser reads as a host name.
    prefix = prefix.rstrip("/")
    return {**scope, "root_path": prefix + mount_path, "path": prefix + path}


def _is_under(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith(f"{prefix}/")
