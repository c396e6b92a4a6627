"""The wheel has all files that it needs, and works without the repository."""

import os
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from tests.support.processes import ROOT

DASHBOARD = ROOT / "zzol_relay" / "dashboard"

PIP = (sys.executable, "-m", "pip", "--isolated", "--disable-pip-version-check")

pytestmark = pytest.mark.timeout(180)


def run(*argv: str | Path, **env: str) -> subprocess.CompletedProcess[str]:
    keep = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        argv, cwd="/", env=keep | env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built without network access."""
    out = tmp_path_factory.mktemp("dist")
    run(*PIP, "wheel", "--no-index", "--no-deps", "--no-build-isolation", "--wheel-dir", out, ROOT)
    (wheel,) = out.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def clean_bin(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The programs of a virtual environment with the wheel and its dependencies."""
    home = tmp_path_factory.mktemp("venv")
    run(sys.executable, "-m", "venv", "--without-pip", home)
    run(*PIP, "--python", home / "bin" / "python", "install", "--no-index", "--no-deps", wheel)
    (site,) = (home / "lib").glob("python*/site-packages")
    # Python does not read the .pth files in there, such as that of an editable install.
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return home / "bin"


def test_it_has_the_files_of_the_package_and_no_others(wheel):
    names = zipfile.ZipFile(wheel).namelist()
    info = f"{'-'.join(wheel.name.split('-')[:2])}.dist-info/"
    assert {name.partition("/")[0] + "/" for name in names} == {"zzol_relay/", info}
    package = [name for name in names if name.startswith("zzol_relay/")]
    suffixes = {Path(name).suffix for name in package}
    assert suffixes == {".py", ".sql", ".typed", ".lua", ".mako", ".html", ".css", ".js", ".svg"}
    assert {name for name in package if not name.endswith(".py")} == {
        "zzol_relay/_migrations/script.py.mako",
        *(f"zzol_relay/dashboard/{path.relative_to(DASHBOARD)}" for path in DASHBOARD.glob("[st]*/*")),
        "zzol_relay/py.typed",
        "zzol_relay/database/schema/procedures.sql",
        *(str(path.relative_to(ROOT)) for path in ROOT.glob("zzol_relay/server/static/*")),
        *(str(path.relative_to(ROOT)) for path in ROOT.glob("zzol_relay/streams/**/*.lua")),
    }
    in_checkout = {f"zzol_relay/_migrations/{path.relative_to(ROOT / 'migrations' / 'relay')}"
                   for path in (ROOT / "migrations" / "relay").rglob("*.py")}  # fmt: skip
    assert {name for name in package if "/_migrations/" in name and name.endswith(".py")} == in_checkout
    assert f"{info}licenses/LICENSE" in names


def test_it_runs_without_the_repository(clean_bin, sqlite_url):
    where = run(clean_bin / "python", "-c", "import zzol_relay; print(zzol_relay.__file__)")
    assert where.stdout.startswith(str(clean_bin.parent)), where.stderr
    answer = run(clean_bin / "zzol-relay", "migrate", ZZOL_DATABASE_URL=sqlite_url)
    assert (answer.returncode, answer.stdout, answer.stderr) == (0, "applied 0001, 0002, 0003, 0004\n", "")
