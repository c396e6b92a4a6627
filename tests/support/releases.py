"""Earlier releases. ``tests/released`` has a list for each, named after its commit: the lines of its public surface.

``python -m tests.support.releases COMMIT`` adds a list.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LISTS = ROOT / "tests" / "released"
COMPILED = ROOT / "build" / "releases"
COMMITS = sorted(path.stem for path in LISTS.glob("*.txt"))
PREVIOUS = re.findall(r"(?m)^\| \d+ \| [\d.]+, `(\w+)`", (LISTS / "README.md").read_text(encoding="utf-8"))[0]
"""The newest release."""
NEWER_DEPENDENCIES = Path(sys.prefix) / "for-releases"
"""Earlier releases cannot run with the oldest dependencies of this one. ``make test-oldest`` installs theirs here."""


def check_out(commit: str, directory: Path) -> bool:
    """Put the code of a commit into ``directory``. Returns False if this clone does not have the commit."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        return False
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    # The files have the time of their commit, so what Python has compiled for one copy is valid for all.
    for package in {path.parent for path in directory.glob("zzol_relay/**/*.py")}:
        compiled = COMPILED / commit / package.relative_to(directory) / "__pycache__"
        compiled.mkdir(parents=True, exist_ok=True)
        (package / "__pycache__").symlink_to(compiled)
    link_dependencies(directory)
    return True


def link_dependencies(directory: Path) -> None:
    for package in NEWER_DEPENDENCIES.glob("*"):
        (directory / package.name).symlink_to(package)


def add_list(revision: str) -> Path:
    found = subprocess.run(
        ["git", "rev-parse", "--short=7", "--verify", "--quiet", f"{revision}^{{commit}}"],
        cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip
    commit = found.stdout.strip()
    with tempfile.TemporaryDirectory() as code:
        if not commit or not check_out(commit, Path(code)):
            sys.exit(f"{revision!r} is no commit of this clone")
        # With -P, the modules beside the reader cannot hide others of the same name.
        reader = [sys.executable, "-P", Path(__file__).with_name("surface.py")]
        lines = subprocess.check_output(reader, cwd=code, env={**os.environ, "PYTHONPATH": code}, text=True)
    path = LISTS / f"{commit}.txt"
    path.write_text(lines, encoding="utf-8")
    return path


if __name__ == "__main__":
    print("wrote", add_list(sys.argv[1]).relative_to(ROOT))
