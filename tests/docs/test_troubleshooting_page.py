"""People search docs/running/troubleshooting.md for the message that they have got, so it must quote the real ones."""

import re

import pytest

from tests.support.pages import Page
from tests.support.processes import ROOT

pytestmark = pytest.mark.docs


def test_each_quoted_message_is_in_the_source():
    files = [path for pattern in ("*.py", "*.sql") for path in (ROOT / "zzol_relay").rglob(pattern)]
    source = "".join(path.read_text(encoding="utf-8") for path in files)
    first_cells = re.findall(r"^\| ([^|]+) \|", Page("running/troubleshooting.md").text, re.MULTILINE)
    quoted = [text for cell in first_cells for text in re.findall(r"`([^`]+)`", cell)]
    assert len(quoted) > 20
    assert [text for text in quoted if text not in source] == []
