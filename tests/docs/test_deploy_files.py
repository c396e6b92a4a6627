"""The page for operators and the deploy files only name things that exist."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from tests.support.deploy_files import compose_commands, kubernetes_commands, systemd_commands
from zzol_relay.base.config.settings import _SERVER_VARIABLES, Settings
from zzol_relay.cli.program import app

pytestmark = pytest.mark.docs

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGES = (
    *(f"running/{page.name}" for page in (DOCS / "running").glob("*.md")),
    "operations.md",
    "reference/cli.md",
    "reference/special-setups.md",
    "running/upgrading-early.md",
)
UNITS = sorted((DOCS / "deploy").glob("*.service"))


def commands() -> Iterator[list[str]]:
    """Every zzol-relay command line of the deploy files."""
    for of_one_platform in (systemd_commands(), compose_commands(), kubernetes_commands()):
        yield from (words[1:] for words in of_one_platform.values() if words[0] == "zzol-relay")
    yield json.loads(re.findall(r"^CMD (.*)$", (DOCS / "deploy/Dockerfile").read_text(), re.M)[0])


@pytest.mark.parametrize("words", list(commands()), ids=" ".join)
def test_every_command_exists(words):
    command: Any = typer.main.get_command(app)
    while hasattr(command, "commands"):
        # Global options come before the command.
        while words[0].startswith("--"):
            assert words[0].partition("=")[0] in {option for parameter in command.params for option in parameter.opts}
            words = words[1:]
        command, words = command.commands[words[0]], words[1:]
    command.make_context(command.name, list(words))


def test_every_variable_exists():
    # The upgrade pages name the variables that were removed.
    pages = (DOCS / name for name in PAGES if "upgrading" not in name)
    texts = [path.read_text() for path in (*pages, *(DOCS / "deploy").glob("*"))]
    known = {field.upper() for field in (*Settings.__struct_fields__, *_SERVER_VARIABLES)}
    for name in {name for text in texts for name in re.findall(r"\bZZOL_([A-Z_]+)", text)}:
        assert name.removesuffix("_FILE") in known, name


@pytest.mark.parametrize("name", ["kubernetes.yml", "kubernetes-serve.yml"])
def test_kubernetes_restarts_nothing_for_an_outage(name):
    """A worker is not ready while Redis is unavailable, and a startup probe that fails restarts its container."""
    manifests = yaml.safe_load_all((DOCS / "deploy" / name).read_text())
    (deployment,) = (each for each in manifests if each["kind"] == "Deployment")
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    assert [container[probe]["httpGet"]["path"] for probe in ("startupProbe", "livenessProbe")] == ["/live", "/live"]


@pytest.mark.parametrize("name", ["kubernetes.yml", "kubernetes-serve.yml"])
def test_kubernetes_can_apply_the_job_again(name):
    """The image of a job cannot be changed, so the job of the last release must be gone."""
    text = (DOCS / "deploy" / name).read_text()
    (job,) = (each for each in yaml.safe_load_all(text) if each["kind"] == "Job")
    assert job["spec"]["ttlSecondsAfterFinished"] <= 60
    assert f"kubectl delete job {job['metadata']['name']} --ignore-not-found" in text


def test_the_route_passes_only_the_paths_of_clients_to_the_service_and_cuts_no_stream():
    route = yaml.safe_load((DOCS / "deploy/kubernetes-gateway.yml").read_text())
    manifests = yaml.safe_load_all((DOCS / "deploy/kubernetes-serve.yml").read_text())
    (service,) = (each for each in manifests if each["kind"] == "Service")
    (port,) = service["spec"]["ports"]
    rules = {match["path"]["value"]: rule for rule in route["spec"]["rules"] for match in rule["matches"]}
    assert rules.keys() == {"/connection", "/emulation"}
    for rule in rules.values():
        assert rule["backendRefs"] == [{"name": service["metadata"]["name"], "port": port["port"]}]
    assert rules["/connection"]["timeouts"] == {"request": "0s"}


@pytest.mark.release
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_the_systemd_unit_is_valid(unit):
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd is not on this machine")
    ran = subprocess.run(
        ["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=30, check=False
    )  # its paths are not here
    told = [line for line in ran.stderr.splitlines() if unit.name in line and "is not executable" not in line]
    assert told == []
