"""The command lines in ``docs/deploy``, by the name of their unit, service or container."""

import re
import shlex
from pathlib import Path
from string import Template

import yaml

from tests.support.processes import ROOT

DEPLOY = ROOT / "docs/deploy"
_ENTRYPOINT = ["zzol-relay"]


def systemd_commands() -> dict[str, list[str]]:
    """``consumers`` is the worker with the variable that its comment shows."""
    units = {unit.stem.removeprefix("zzol-relay-"): unit.read_text() for unit in sorted(DEPLOY.glob("*.service"))}
    (variable,) = re.findall(r"set (CONSUMERS=\S+)", units["worker"])
    units["consumers"] = f"{units['worker']}Environment={variable}\n"
    commands = {}
    for name, text in units.items():
        variables = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", text))
        (line,) = re.findall(r"(?m)^ExecStart=(.*)", text.replace("\\\n", " "))
        program, *arguments = shlex.split(Template(line).substitute(variables))
        commands[name] = [Path(program).name, *arguments]
    return commands


def compose_commands() -> dict[str, list[str]]:
    services = yaml.safe_load((DEPLOY / "compose.yml").read_text())["services"]
    del services["mariadb"], services["redis"]
    return {name: service.get("entrypoint", _ENTRYPOINT) + service["command"] for name, service in services.items()}


def kubernetes_commands() -> dict[str, list[str]]:
    """``consumers`` is the worker with the lines that its comment shows."""
    lines = re.findall(r"(?m)^ +#   (.*)", (DEPLOY / "kubernetes.yml").read_text())
    containers = [{"name": "consumers", **yaml.safe_load("\n".join(lines))}]
    for path in sorted(DEPLOY.glob("kubernetes*.yml")):
        for manifest in yaml.safe_load_all(path.read_text()):
            if manifest["kind"] in ("Job", "Deployment"):
                pod = manifest["spec"]["template"]["spec"]
                containers += pod.get("initContainers", []) + pod["containers"]
    return {each["name"]: each.get("command", _ENTRYPOINT) + each["args"] for each in containers}
