"""An application that configures logging does not silence the worker."""

import json
import signal

import pytest

from tests.support.cli import WORKER, run_cli
from tests.support.waiting import wait_until

CONSOLE = "'handlers': {'h': {'class': 'logging.StreamHandler'}}"
FILE = "'handlers': {'h': {'class': 'logging.FileHandler', 'filename': 'app.log'}}"
DEFAULTS = "dictConfig({'version': 1})"
TO_CONSOLE = f"dictConfig({{'version': 1, {CONSOLE}, 'root': {{'handlers': ['h'], 'level': 'INFO'}}}})"
TO_FILE = f"dictConfig({{'version': 1, {FILE}, 'root': {{'handlers': ['h']}}}})"
NO_HANDLER = "dictConfig({'version': 1, 'root': {'handlers': []}})"
SILENT = (
    "dictConfig({'version': 1, 'loggers': {'zzol_relay': {'level': 'CRITICAL', 'propagate': False}}});"
    " logging.disable()"
)


@pytest.fixture
def start(tmp_path, run_child, sqlite_url):
    # A worker starts without Redis too.
    cli_env = {"ZZOL_DATABASE_URL": sqlite_url, "ZZOL_REDIS_URL": f"unix://{tmp_path}/none"}
    assert run_cli("migrate", **cli_env).code == 0

    def start(source, *options):
        (tmp_path / "shop.py").write_text(f"import logging, os\nfrom logging.config import dictConfig\n{source}\n")
        return run_child(
            f"    import os; os.chdir({str(tmp_path)!r}){WORKER}", *options, "worker", "shop:relay", **cli_env
        )

    return start


@pytest.mark.extended
@pytest.mark.parametrize(
    "configure", [DEFAULTS, TO_CONSOLE, TO_FILE, SILENT], ids=["defaults", "console", "file", "off"]
)
def test_a_failed_import_is_printed_once(configure, start, tmp_path):
    child = start(f"{configure}\nimport not_installed")
    assert child.wait(60) == 1
    assert child.lines.count("ModuleNotFoundError: No module named 'not_installed'") == 1
    if configure == TO_FILE:
        assert "not_installed" in (tmp_path / "app.log").read_text()


@pytest.mark.extended
def test_a_missing_relay_is_explained_in_json(start):
    child = start(TO_CONSOLE, "--log-json")
    assert child.wait(60) == 2
    assert "shop has no 'relay'" in json.loads(child.lines[-1])["message"]


@pytest.mark.extended
def test_wrong_settings_of_the_application_are_named_but_not_shown(start):
    child = start(
        "import pydantic\nclass Settings(pydantic.BaseModel):\n    port: int\nSettings(key='hunter' + str(2))"
    )
    assert child.wait(60) == 1
    assert "port" in child.lines
    assert "hunter2" not in "".join(child.lines)


@pytest.mark.release
@pytest.mark.parametrize("configure", [DEFAULTS, TO_CONSOLE, NO_HANDLER], ids=["defaults", "console", "no handler"])
def test_a_running_worker_goes_on_logging(configure, start):
    child = start(f"from zzol_relay import Relay\nrelay = Relay(os.environ['ZZOL_DATABASE_URL'])\n{configure}")
    wait_until(lambda: any("relay started" in line for line in child.lines))
    assert any("has no consumers" in line for line in child.lines)
    child.kill(signal.SIGTERM)
    assert sum("relay stopped" in line for line in child.output()) == 1
