"""Read from the primary wherever a lagging replica would give a wrong result, whatever the project's routers say."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django.db import connections, router

from zzol_relay.base.interruptions import is_interruption
from zzol_relay.django.consistent_reads import is_consistent_read

_wants_primary: ContextVar[bool] = ContextVar("wants_primary", default=False)
_is_asking_routers: ContextVar[bool] = ContextVar("is_asking_routers", default=False)


class _PrimaryRouter:
    """A router installed ahead of the project's routers.

    It only takes effect inside ``reading_from_primary``, and in a transaction that has read a channel's position.
    """

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        if _is_asking_routers.get():
            return None
        if not _wants_primary.get() and not any(map(is_consistent_read, connections.all(initialized_only=True))):
            return None
        with _enabled(_is_asking_routers):
            read = router.db_for_read(model, **hints)
            return _primary_of(read, model, hints)


_OUR_ROUTER = _PrimaryRouter()


def install_router() -> None:
    routers = router.routers
    if routers and routers[0] is not _OUR_ROUTER:
        router.routers = [_OUR_ROUTER, *(each for each in routers if each is not _OUR_ROUTER)]


@contextmanager
def reading_from_primary() -> Iterator[None]:
    """Within this block, route this thread's reads to the database that each model is written to.

    ``using()`` isn't an option, because session stores, authentication backends and callbacks build their own queries.
    """
    install_router()
    with _enabled(_wants_primary):
        yield


@contextmanager
def _enabled(flag: ContextVar[bool]) -> Iterator[None]:
    token = flag.set(True)
    try:
        yield
    finally:
        flag.reset(token)


def _primary_of(read: str, model: Any, hints: dict[str, Any]) -> str:
    """Return the alias of the model's primary database if ``read`` is a replica of it, or else ``read`` itself."""
    try:
        written: str = router.db_for_write(model, **hints)
    except Exception as error:
        if is_interruption(error):
            raise
        # Some routers protect read-only models by raising an exception.
        return read
    if written not in connections.settings:
        # Other routers protect them by returning a nonexistent alias.
        return read
    if connections.settings[read]["NAME"] == connections.settings[written]["NAME"]:
        return written
    # Django falls back to "default" even for a model that is never written, whose table there may be missing or empty.
    is_chosen = any(each.db_for_write(model, **hints) for each in router.routers if hasattr(each, "db_for_write"))
    has_table = model._meta.managed and router.allow_migrate_model(written, model)
    return written if is_chosen and has_table else read
