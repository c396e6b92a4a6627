"""Runs the test suite of docs/guides/testing.md as it is printed there."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.pages import Page
from tests.support.processes import ROOT

pytestmark = [pytest.mark.docs, pytest.mark.release]

CLEAN_DATABASE = """
from sqlalchemy import text

from zzol_relay.testing import stream_entries


def test_earlier_tests_left_nothing(zzol_engine, zzol_relay):
    with zzol_engine.connect() as connection:
        for table in ("room", "zzol_outbox_event", "zzol_outbox_channel"):
            assert connection.execute(text(f"SELECT COUNT(*) FROM {table}")).scalar() == 0
    assert stream_entries(zzol_relay, "room") == []
    assert zzol_relay.settings.batch_rows == 500  # the environment is not read
"""
WITHOUT_STREAMS = """
import pytest

from zzol_relay.testing.plugin import zzol_streams


def test_missing_streams_say_what_to_do(request):
    with pytest.raises(pytest.UsageError, match="override the fixture zzol_streams in your conftest.py"):
        request.getfixturevalue("zzol_streams")
"""


@pytest.mark.timeout(300)
def test_the_test_suite_of_the_page_passes(tmp_path):
    page = Page("guides/testing.md")
    page.programs |= Page("reference/testing-reference.md").programs
    page.write_programs(tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = .\n", encoding="utf-8")
    (tmp_path / "test_z_clean.py").write_text(CLEAN_DATABASE, encoding="utf-8")
    (tmp_path / "test_z_streams.py").write_text(WITHOUT_STREAMS, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "-W", "error", "-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "no:asyncio"],
        cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT), "ZZOL_BATCH_ROWS": "7"},
        capture_output=True, text=True, timeout=280, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    tests = sum(len(re.findall(r"^def test_", code, re.MULTILINE)) for code in page.programs.values())
    assert f"{tests + 2} passed" in done.stdout
