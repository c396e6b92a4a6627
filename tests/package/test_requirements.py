"""CI must not pass because its tests lack what they need."""

import subprocess

import pytest

from tests.support import releases
from tests.support.requirements import require_module

# A test catches both, because a skip that escaped would not fail it.
OUTCOMES = (pytest.fail.Exception, pytest.skip.Exception)


@pytest.fixture(params=["in CI", "elsewhere"])
def expected(request, monkeypatch):
    if request.param == "in CI":
        monkeypatch.setenv("CI", "true")
        return pytest.fail.Exception
    monkeypatch.delenv("CI", raising=False)
    return pytest.skip.Exception


@pytest.mark.extended
def test_a_missing_release_fails_only_in_ci_and_says_how_to_fetch_it(expected, tmp_path, monkeypatch):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    monkeypatch.setattr(releases, "ROOT", tmp_path)
    with pytest.raises(OUTCOMES, match="git fetch --unshallow") as outcome:
        releases.check_out(releases.COMMITS[-1], tmp_path)
    assert outcome.type is expected


def test_a_missing_module_fails_only_in_ci_and_says_how_to_install_it(expected):
    with pytest.raises(OUTCOMES, match="pip install") as outcome:
        require_module("zzol_no_such_module")
    assert outcome.type is expected
