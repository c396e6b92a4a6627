"""A migration that has been on main never changes: databases have run it, and know it only by its revision."""

import hashlib
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.releases import COMMITS, ROOT, has_commit, require_commit

pytestmark = pytest.mark.upgrades

PINNED = Path(__file__).with_name("migrations.sha256")
"""In the format of ``sha256sum``. Add a line for each new migration, and never change one."""


def digest(content):
    # Git may check files out with other line ends.
    return hashlib.sha256(content.replace(b"\r\n", b"\n")).hexdigest()


def pinned():
    return {path: checksum for checksum, path in map(str.split, PINNED.read_text().splitlines())}


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False).stdout


def test_each_migration_is_as_it_was_pinned():
    files = ROOT.glob("migrations/*/versions/*.py")
    found = {path.relative_to(ROOT).as_posix(): digest(path.read_bytes()) for path in files}
    changed = [path for path, checksum in pinned().items() if found.get(path) != checksum]
    assert not changed, "restore these files, and write a new migration"
    new = "".join(f"\n{checksum}  {path}" for path, checksum in found.items() if path not in pinned())
    assert not new, f"add to {PINNED.name}:{new}"


def test_no_revision_is_used_twice():
    revisions = [
        (Path(path).parts[1], *re.findall(r"^revision\b.*= \"(\w+)\"", (ROOT / path).read_text(), re.MULTILINE))
        for path in pinned()
    ]
    assert {len(each) for each in revisions} == {2}
    assert len(set(revisions)) == len(revisions)


@pytest.mark.parametrize("commit", [*sorted({"a060b0e", *COMMITS} - {"676a3a6"}), "origin/main"])
def test_the_pins_are_those_of_the_releases(commit):
    """So it does not help to change a migration together with its line. The tables of 676a3a6 are converted instead."""
    if commit == "origin/main" and not has_commit(commit):
        pytest.skip("this repository has no remote branch origin/main")
    require_commit(commit)
    names = git("ls-tree", "-r", "--name-only", commit, "migrations").decode().split()
    released = {name: digest(git("show", f"{commit}:{name}")) for name in names if "/versions/" in name}
    if commit == "origin/main":
        # It may be ahead of this branch.
        released = {name: checksum for name, checksum in released.items() if name in pinned()}
    assert released.items() <= pinned().items()
