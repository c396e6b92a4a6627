"""Earlier releases, whose stored data the upgrade tests open.

``python -m tests.support.releases`` pins the public interface of the working tree.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.requirements import skip_or_fail

ROOT = Path(__file__).resolve().parents[2]
LISTS = ROOT / "tests" / "released"
COMPILED = ROOT / "build" / "releases"
SURFACE = LISTS / "surface.txt"
COMMITS = (
    "05d6208", "067412f", "7b787d6", "9e4b595", "055610e", "5e3f4b7", "662eb40", "af836d1", "d95effb", "67d8c99",
    "de7ad2b", "6119e17", "3b558b3", "b073249", "1f2fa76", "91bc9ff", "c5905d4", "31f0c7e", "7d525ab", "27e69f4",
    "08a6fef", "394184e",
)  # fmt: skip
"""The releases after 0.1, oldest first. Release 0.1 and ``676a3a6`` have tests of their own."""
RELEASE_1_11 = "7d525ab"
PREVIOUS = "08a6fef"
"""The release before this code's version. A release that has just been pinned would only be compared with itself."""
COMPATIBLE = (PREVIOUS,)
"""The releases that may run beside this code."""
NEWER_DEPENDENCIES = Path(sys.prefix) / "for-releases"
"""Earlier releases cannot run with the oldest dependencies of this one. ``make test-oldest`` installs theirs here."""


def has_commit(commit: str) -> bool:
    command = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def require_commit(commit: str) -> None:
    """Without the commit the test is skipped; in CI it fails."""
    if not has_commit(commit):
        skip_or_fail(
            f"git cannot find the commit {commit} of an earlier release. Fetch the history with "
            "'git fetch --unshallow', or with 'fetch-depth: 0' in GitHub Actions."
        )


def check_out(commit: str, directory: Path) -> None:
    """Put the code of a commit into ``directory``."""
    require_commit(commit)
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    # The files have the time of their commit, so what Python has compiled for one copy is valid for all.
    for package in {path.parent for path in directory.glob("zzol_relay/**/*.py")}:
        compiled = COMPILED / commit / package.relative_to(directory) / "__pycache__"
        compiled.mkdir(parents=True, exist_ok=True)
        (package / "__pycache__").symlink_to(compiled)
    link_dependencies(directory)


def link_dependencies(directory: Path) -> None:
    for package in NEWER_DEPENDENCIES.glob("*"):
        (directory / package.name).symlink_to(package)


def pin_surface() -> None:
    # With -P, the modules beside the reader cannot hide others of the same name.
    reader = [sys.executable, "-P", Path(__file__).with_name("surface.py")]
    lines = subprocess.check_output(reader, cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, text=True)
    SURFACE.write_text(lines, encoding="utf-8")


if __name__ == "__main__":
    pin_surface()
    print("wrote", SURFACE.relative_to(ROOT))
