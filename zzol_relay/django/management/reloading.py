"""Restart a command whenever Django's autoreloader sees a changed file.

As with ``runserver``, a parent process runs the command in a child, which exits with code 3 to be restarted. Django's
``run_with_reloader`` isn't used, because it leaves the command no time to stop: the child exits under it, and the
parent kills the child. Here, the command keeps the main thread, and the reloader gets another one.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from django.apps import apps
from django.core.management.base import CommandError
from django.utils import autoreload

from zzol_relay.base.signals import STOP_SIGNALS, end_on_next_signal
from zzol_relay.cli.shutdown import Restart

_RESTART_CODE = 3
_STOP_REQUEST = getattr(signal, "SIGUSR2", None)
"""Asks the child to stop. Unlike a stop signal, it doesn't cut short a stop that has begun. Windows lacks it."""

_is_stop_requested = threading.Event()
_reloaders: list[autoreload.BaseReloader] = []


def run_with_reloads(command: Callable[[], object]) -> None:
    """Run ``command`` in a child process. The command must call ``restart_on_change`` on another thread."""
    if os.environ.get(autoreload.DJANGO_AUTORELOAD_ENV) != "true":
        _keep_child_running()
    if _STOP_REQUEST is not None:
        signal.signal(_STOP_REQUEST, _stop_watching)
    try:
        # This adds a file that fails to import to the watched files.
        autoreload.check_errors(command)()
    except Exception as error:
        print(error if isinstance(error, CommandError) else traceback.format_exc(), file=sys.stderr)
        _wait_for_fix()
        sys.exit(_RESTART_CODE)


def restart_on_change() -> None:
    """Wait until a file changes or the parent asks for a stop, and raise ``Restart``."""
    _wait_for_change()
    if not _is_stop_requested.is_set():
        print("A file has changed, so the command restarts.", file=sys.stderr)
    raise Restart(_RESTART_CODE)


def _stop_watching(number: int, frame: object) -> None:
    _is_stop_requested.set()
    for reloader in _reloaders:
        reloader.stop()


def _wait_for_fix() -> None:
    end_on_next_signal()
    print("The command has failed, and restarts when a file changes.", file=sys.stderr)
    _wait_for_change()


def _wait_for_change() -> None:
    try:
        while True:
            _reloaders.append(reloader := autoreload.get_reloader())
            if _is_stop_requested.is_set():
                return
            reloader.run(threading.main_thread())
    except SystemExit as end:
        if end.code != _RESTART_CODE:
            raise


def _watch_apps(sender: autoreload.BaseReloader, **signal: object) -> None:
    """The parent doesn't import modules such as ``consumers.py``, so Django wouldn't watch them there."""
    for app in apps.get_app_configs():
        if not autoreload.is_django_path(app.path):
            for folder in getattr(app.module, "__path__", ()):
                sender.watch_dir(Path(folder), "**/*.py")


def _keep_child_running() -> NoReturn:
    autoreload.autoreload_started.connect(_watch_apps)
    while True:
        code, was_signaled = _run_child()
        if code < 0:
            # A signal has killed the child. Report that as a shell would.
            sys.exit(128 - code)
        if was_signaled or code == 0:
            sys.exit(0 if code == _RESTART_CODE else code)
        if code != _RESTART_CODE:
            # Django couldn't load the project, or the child had to exit to end a call.
            _wait_for_fix()


def _run_child() -> tuple[int, bool]:
    """Return the child's exit code, and whether this process has received a stop signal."""
    received: list[int] = []
    environment = {**os.environ, autoreload.DJANGO_AUTORELOAD_ENV: "true"}
    child = subprocess.Popen(autoreload.get_child_arguments(), env=environment)  # noqa: S603 - our own command line

    def forward(number: int, frame: object) -> None:
        received.append(number)
        if number != signal.SIGINT or len(received) > 1:
            child.send_signal(number if _STOP_REQUEST else signal.SIGTERM)
        elif _STOP_REQUEST is not None:
            # If this is Ctrl-C, the child has received it too, and a second one would cut its stop short.
            child.send_signal(_STOP_REQUEST)

    for number in STOP_SIGNALS:
        signal.signal(number, forward)
    return child.wait(), bool(received)
