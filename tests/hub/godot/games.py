"""Runs the Godot that is on the PATH, or else the one that ``loadtest/harness/prepare.sh godot`` installs."""

import functools
import itertools
import json
import os
import shutil
import subprocess
import textwrap
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

from loadtest.harness.mysql9 import COMPLETE
from loadtest.harness.program import ROOT, RunningProgram
from tests.hub.godot.server import TOKENS
from tests.support import evidence
from tests.support.requirements import skip_or_fail
from tests.support.waiting import wait_until

EXAMPLE = ROOT / "docs/examples/godot"
MAX_WAIT = 60
_TREE = Path(os.environ.get("TEST_GODOT_ROOT", "/var/cache/zzol-relay-tests/godot"))


@functools.cache
def godot() -> list[str]:
    path = shutil.which("godot")
    if path and subprocess.run([path, "--version"], capture_output=True, text=True).stdout.startswith("4."):
        return [path]
    if not (_TREE / COMPLETE).exists():
        skip_or_fail("Godot 4 is missing (loadtest/harness/prepare.sh godot)")
    # Unlike chroot, the tree's own loader lets Godot see the test's files.
    (loader,) = _TREE.glob("usr/lib/*-linux-*/ld-linux*.so.*")
    return [str(loader), "--library-path", f"{loader.parent}:{loader.parent}/pulseaudio", str(_TREE / "usr/bin/godot")]


def run_godot(project: Path, *arguments: str, **env: str) -> RunningProgram:
    command = [*godot(), "--headless", "--path", str(project), *arguments]
    program = RunningProgram(command, {"HOME": str(project.parent), **env})
    evidence.keep(f"Godot {program.pid}", lambda: "\n".join(line[:200] for line in program.lines))
    return program


def token(user: str = "ann", **options: Any) -> str:
    return TOKENS.issue(user, **{"allow": ["room", "chat"]} | options)


class Game:
    """A running ``driver.gd``. Its code can use ``relay``, ``subs`` (by channel) and ``game``, the scene tree."""

    def __init__(self, program: RunningProgram) -> None:
        self.program = program
        self.expected_errors: list[str] = []
        """Parts of the errors and warnings that Godot may print."""
        self._ids = map(str, itertools.count())
        self._events: dict[tuple[str, str], list[Any]] = defaultdict(list)
        self._lines_read = 0

    def start(self, code: str, **values: Any) -> Callable[[], Any]:
        """Start GDScript code with ``values`` as variables, and return a function that waits for its result."""
        id_ = next(self._ids)
        variables = [f"var {name} = {json.dumps(value, ensure_ascii=False)}" for name, value in values.items()]
        self.program.send(json.dumps([id_, "\n".join([*variables, textwrap.dedent(code).strip()])]))

        def result() -> Any:
            self.wait(lambda: len(self.seen("result", id_)), 1)
            return self.seen("result", id_)[0]

        return result

    def run(self, code: str, **values: Any) -> Any:
        return self.start(code, **values)()

    def open(self, port: int, *channels: str, tokens: list[str | None] | None = None) -> None:
        """Subscribe and open, without waiting for the hub."""
        code = """
            relay.url = url
            game.tokens = tokens
            for channel in channels:
                game.watch(relay.subscribe(channel))
            relay.open()
        """
        self.run(code, url=f"ws://127.0.0.1:{port}/", tokens=tokens or [token()], channels=channels)

    def connect(self, port: int, *channels: str, tokens: list[str | None] | None = None) -> None:
        self.open(port, *channels, tokens=tokens)
        self.wait(lambda: bool(self.seen("connected")) and all(map(self.recovered, channels)))

    def seen(self, event: str, channel: str = "") -> list[Any]:
        """The values of all signals of this name, of a subscription or of the client."""
        lines = self.program.lines[self._lines_read :]
        self._lines_read += len(lines)
        for line in lines:
            if line.startswith("@"):
                name, its_channel, value = json.loads(line[1:])
                self._events[name, its_channel].append(value)
        return list(self._events[event, channel])

    def data(self, channel: str) -> list[Any]:
        return [data for _, data in self.seen("published", channel)]

    def recovered(self, channel: str) -> list[bool]:
        return [recovered for recovered, _ in self.seen("subscribed", channel)]

    def codes(self, event: str) -> list[int]:
        return [each[0] for each in self.seen(event)]

    def wait(self, value: Callable[[], Any], expected: Any = True) -> None:
        try:
            wait_until(lambda: value() == expected or "SCRIPT ERROR" in self.program.errors, MAX_WAIT)
        finally:
            assert "SCRIPT ERROR" not in self.program.errors, self.program.errors
            assert value() == expected

    def unexpected_errors(self) -> list[str]:
        errors = [line for line in self.program.errors.splitlines() if line and not line[0].isspace()]
        return [line for line in errors if not any(part in line for part in self.expected_errors)]
