"""Two pages have all upgrades. The others describe today's release."""

import re

import pytest

from tests.support.processes import ROOT
from tests.support.releases import LISTS
from zzol_relay import __version__
from zzol_relay.base.database.migrate import head_revision

pytestmark = pytest.mark.docs

DOCS = ROOT / "docs"
UPGRADE_PAGES = (DOCS / "running/upgrading.md", ROOT / "zzol_relay/compat/UPGRADING.md")
UPGRADING = "".join(page.read_text(encoding="utf-8") for page in UPGRADE_PAGES)
COMMITS = sorted(path.stem for path in LISTS.rglob("*.txt"))
HISTORY = re.compile(
    r"\b(earlier|early|older|old|previous|former)\s+(releases?|versions?\s+of\s+(zzol|the\s+relay))"
    r"|\b(release|version)\s+0\.[12]\b|0\.2\.0\.dev0|" + "|".join(COMMITS),
    re.IGNORECASE,
)


def test_no_other_page_speaks_of_earlier_releases():
    pages = [ROOT / "README.md", *(page for page in DOCS.rglob("*.md") if "node_modules" not in page.parts)]
    pages = [page for page in pages if page not in UPGRADE_PAGES]
    found = [
        f"{page.relative_to(ROOT)}: {words[0]}"
        for page in pages
        for words in HISTORY.finditer(page.read_text(encoding="utf-8"))
    ]
    assert HISTORY.search(UPGRADING)
    assert not found, "\n".join(found)


def test_the_table_of_releases_begins_with_this_one_and_has_all_that_are_pinned():
    rows = re.findall(r"(?m)^\| \d+ \| (.*?) \| (.*?) \| (\d+)", UPGRADING)
    assert rows[0][1:] == (__version__, head_revision())
    named = " ".join(release for release, version, schema in rows)
    assert [commit for commit in COMMITS if commit not in named] == []
