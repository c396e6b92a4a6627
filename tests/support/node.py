"""Finds Node and the client libraries that ``loadtest/harness/prepare.sh clients`` installs."""

import os
import shutil
import sys
from pathlib import Path

from tests.support.requirements import skip_or_fail


def installed(name: str) -> Path:
    """A path such as ``node_modules/ws``. Without the libraries the test is skipped; in CI it fails."""
    root = Path(sys.prefix) / "clients"
    if not (shutil.which("node") and (root / "installed").exists() and (root / name).exists()):
        skip_or_fail("Node or the client libraries are missing (loadtest/harness/prepare.sh clients)")
    return root / name


def node_env() -> dict[str, str]:
    """The environment in which ``require()`` finds the libraries. ``import`` needs a link to ``node_modules``."""
    return {**os.environ, "NODE_PATH": str(installed("node_modules"))}
