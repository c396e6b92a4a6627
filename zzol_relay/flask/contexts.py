"""Runs handlers and listeners in an application context."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from sqlalchemy import Engine
from sqlalchemy.orm import Session

if TYPE_CHECKING:
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

P = ParamSpec("P")
T = TypeVar("T")


def in_app_context(app: Flask, function: Callable[P, T]) -> Callable[P, T]:
    """Wrap the function, so that each call has a new application context."""

    @functools.wraps(function)
    def call(*arguments: P.args, **keywords: P.kwargs) -> T:
        with app.app_context():
            return function(*arguments, **keywords)

    return call


def session_class_of(app: Flask, db: SQLAlchemy) -> type[Session]:
    """A consumer's ``session_class``, with the class, options and listeners of ``db.session``.

    Inside its ``with`` block, such a session is ``db.session`` of a new application context. The block includes the
    commit, so the application's commit listeners have the context too.
    """
    factory = db.session.session_factory
    base: Any = factory.class_

    class AppSession(base):  # type: ignore[misc]
        def __init__(self, bind: Engine, **options: Any) -> None:
            super().__init__(**{**factory.kw, **options, "bind": bind})

        def __enter__(self) -> Any:
            self._zzol_context = _as_db_session(app, db, self)
            self._zzol_context.__enter__()
            return self

        def __exit__(self, *exc_info: Any) -> None:
            self._zzol_context.__exit__(*exc_info)

    return AppSession


@contextmanager
def _as_db_session(app: Flask, db: SQLAlchemy, session: Any) -> Iterator[None]:
    with app.app_context():
        db.session.registry.set(session)
        try:
            yield
        finally:
            # Teardown functions get an ordinary session, because they may commit or roll back.
            db.session.registry.clear()
            session.close()
