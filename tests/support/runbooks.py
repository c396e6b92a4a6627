"""Runs the commands that docs/operations.md gives for an alert."""

import re
import shlex
import string
from collections.abc import Callable

import redis

from tests.support.cli import WORKER, run_cli
from tests.support.pages import Page

_SECTION = Page("operations.md").text.split("\n## Alerts\n")[1].split("\n## ")[0]
RUNBOOKS = dict(text.split("\n", 1) for text in _SECTION.split("\n### ")[1:])


class Runbook:
    """``blocks`` are the blocks of commands that have not run yet."""

    def __init__(self, alert: str, environment: dict[str, str], run_child: Callable[..., object]) -> None:
        self.blocks: list[str] = re.findall(r"```sh\n(.*?)```", RUNBOOKS[alert], re.S)
        self._environment = environment
        self._run_child = run_child

    def run(self, code: int = 0, **variables: object) -> str:
        """Run the next block, and return its output. Each command must exit with ``code``."""
        block = string.Template(self.blocks.pop(0)).substitute(self._environment, **variables)
        return "".join(self._run(line, code) for line in block.splitlines())

    def _run(self, line: str, code: int) -> str:
        match shlex.split(line):
            case ["zzol-relay", "worker"]:
                self._run_child(WORKER, "worker", **self._environment)
                return ""
            case ["zzol-relay", *arguments]:
                answer = run_cli(*arguments, **self._environment)
                assert answer.code == code, f"{line}: {answer}"
                return answer.out + answer.err
            case ["redis-cli", "-u", url, *command]:
                # Not every Redis comes with this program.
                with redis.Redis.from_url(url) as client:
                    return str(client.execute_command(*command))
        raise AssertionError(f"unknown program: {line}")
