"""Prints constraints for pip: the oldest version that pyproject.toml allows of each package that users install."""

import re
import tomllib
from pathlib import Path

project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
extras = project["optional-dependencies"]
for_users = [extra for extra in extras if extra not in ("dev", "test")]
needed = [*project["dependencies"], *(each for extra in for_users for each in extras[extra])]
bounds = re.findall(r"^([\w.-]+)>=([\d.]+)", "\n".join(needed), re.M)
# The extras are installed together, so the highest bound of a package counts.
bounds.sort(key=lambda bound: [int(part) for part in bound[1].split(".")])
for name, version in sorted(dict(bounds).items()):
    print(f"{name}=={version}")
# A newer click warns when the oldest typer imports it, and the programs of the tests treat warnings as errors.
print("click==8.2.1")
# The instrumentations for the oldest OpenTelemetry import pkg_resources.
print("setuptools==79.0.1")
# A newer kombu refuses the oldest redis-py.
print("celery==5.5.3")
print("kombu==5.5.4")
