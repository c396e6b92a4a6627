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
from typing import NoReturn

from django.core.management.base import CommandError
from django.utils import autoreload

from zzol_relay.base.signals import STOP_SIGNALS, end_on_next_signal
from zzol_relay.cli.shutdown import Restart

_RESTART_CODE = 3


def run_with_reloads(command: Callable[[], object]) -> None:
    """Run ``command`` in a child process. The command must call ``restart_on_change`` on another thread."""
    if os.environ.get(autoreload.DJANGO_AUTORELOAD_ENV) != "true":
        _keep_child_running()
    try:
        # This adds a file that fails to import to the watched files.
        autoreload.check_errors(command)()
    except Exception as error:
        print(error if isinstance(error, CommandError) else traceback.format_exc(), file=sys.stderr)
        _wait_for_fix()
        sys.exit(_RESTART_CODE)


def restart_on_change() -> None:
    """Wait until a file changes, and raise ``Restart``."""
    _wait_for_change()
    print("A file has changed, so the command restarts.", file=sys.stderr)
    raise Restart(_RESTART_CODE)


def _wait_for_fix() -> None:
    end_on_next_signal()
    print("The command has failed, and restarts when a file changes.", file=sys.stderr)
    _wait_for_change()


def _wait_for_change() -> None:
    try:
        while True:
            autoreload.get_reloader().run(threading.main_thread())
    except SystemExit as end:
        if end.code != _RESTART_CODE:
            raise


def _keep_child_running() -> NoReturn:
    while True:
        code, was_signaled = _run_child()
        if code < 0:
            # A signal has killed the child. Report that as a shell would.
            sys.exit(128 - code)
        if was_signaled or code == 0:
            sys.exit(0 if code == _RESTART_CODE else code)
        if code != _RESTART_CODE:
            # Django couldn't load the project, for example because of a syntax error in a model.
            _wait_for_fix()


def _run_child() -> tuple[int, bool]:
    """Return the child's exit code, and whether this process has received a stop signal."""
    received: list[int] = []
    environment = {**os.environ, autoreload.DJANGO_AUTORELOAD_ENV: "true"}
    child = subprocess.Popen(autoreload.get_child_arguments(), env=environment)  # noqa: S603 - our own command line

    def forward(number: int, frame: object) -> None:
        received.append(number)
        # The terminal sends Ctrl-C to the child too, and a second signal would cut its stop short.
        if number != signal.SIGINT:
            child.send_signal(number)

    for number in STOP_SIGNALS:
        signal.signal(number, forward)
    return child.wait(), bool(received)
