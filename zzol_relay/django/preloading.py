"""Import the whole library in advance in processes where a request or a job would otherwise wait for the imports."""

from __future__ import annotations

import sys

_SERVERS = ("django.core.wsgi", "django.core.asgi")
_SERVER_PROGRAMS = ("daphne.cli", "granian", "gunicorn", "hypercorn", "mod_wsgi", "uvicorn", "uwsgi", "waitress")
"""These identify a server whose application module calls ``django.setup()`` before its other imports."""
_WORKERS = ("celery.apps.worker", "dramatiq.cli")
_TEST_RUNNERS = ("django.test.runner", "pytest")
"""A test may patch ``datetime`` or ``redis``, and a module that it imports meanwhile would keep the replacements."""


def expects_relay() -> bool:
    """Return whether this process is a server, a worker or a test runner."""
    modules = (*_SERVERS, *_SERVER_PROGRAMS, *_WORKERS, *_TEST_RUNNERS)
    return "runserver" in sys.argv or any(name in sys.modules for name in modules)


def preload() -> None:
    """Import a relay's parts, and the public names that a view's module may ask for during the first request."""
    import zzol_relay.app.process
    import zzol_relay.django.asgi
    import zzol_relay.django.consumers
    import zzol_relay.names  # noqa: F401
