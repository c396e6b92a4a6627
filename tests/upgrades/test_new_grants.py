"""The upgrade pages spell out every database privilege that a user of release 1.11 lacks."""

import re
import subprocess

import pytest

from tests.support.releases import RELEASE_1_11, ROOT, require_commit

pytestmark = pytest.mark.upgrades

GRANT = re.compile(r"^GRANT ([^;]+?)\s+ON (?:PROCEDURE )?`game`\.(\S+) TO '(\w+)'", re.M)


def privileges(sql):
    """Return (user, table, privilege, column) for each grant. The column is empty if it covers the whole table."""
    return {
        (user, table, name, column.strip())
        for listed, table, user in GRANT.findall(sql)
        for name, columns in re.findall(r"([A-Z]+(?: [A-Z]+)*)(?: \(([^)]*)\))?", listed)
        for column in columns.split(",")
    }


@pytest.mark.parametrize("role", ["app", "worker", "operator", "procedures", "caller", "one-user"])
def test_the_old_grants_and_the_pages_cover_the_new_ones(role):
    require_commit(RELEASE_1_11)
    file = f"docs/deploy/grants-{role}.sql"
    old = subprocess.check_output(["git", "show", f"{RELEASE_1_11}:{file}"], cwd=ROOT, text=True)
    pages = "".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/running/upgrading*.md"))
    granted = privileges(old) | privileges(pages)
    needed = privileges((ROOT / file).read_text(encoding="utf-8"))
    assert needed
    assert [each for each in sorted(needed) if each not in granted and (*each[:3], "") not in granted] == []
