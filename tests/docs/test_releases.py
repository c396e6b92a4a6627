"""The upgrade pages list every release."""

import re

import pytest

from tests.support.processes import ROOT
from tests.support.releases import COMMITS, LISTS
from zzol_relay import __version__
from zzol_relay.base.database.migrate import head_revision

pytestmark = pytest.mark.docs

DOCS = ROOT / "docs"
UPGRADE_PAGES = (DOCS / "running/upgrading.md", ROOT / "docs/running/upgrading-early.md")
UPGRADING = "".join(page.read_text(encoding="utf-8") for page in UPGRADE_PAGES)


def test_the_table_of_releases_begins_with_this_one_and_has_all_that_are_pinned():
    rows = re.findall(r"(?m)^\| ([^|]+) \| (\d[\w.]+) \| (\d{4})", UPGRADING)
    assert rows[0][1:] == (__version__, head_revision())
    named = " ".join(release for release, version, schema in rows)
    assert [commit for commit in COMMITS if commit not in named] == []


def test_each_pinned_release_has_a_stored_format():
    named = " ".join(re.findall(r"(?m)^\| \d+ \| (.*?) \|", (LISTS / "README.md").read_text(encoding="utf-8")))
    assert [commit for commit in COMMITS if commit not in named] == []
