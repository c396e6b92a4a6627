"""Read the repository files bundled with the installed package, and rebuild a wheel from that package."""

from __future__ import annotations

import base64
import csv
import hashlib
import io
import tomllib
import zipfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from zzol_relay.base.errors import ConfigurationError

_PACKAGE = Path(__file__).parents[2]
_SHIPPED = _PACKAGE / "_shipped"
"""Repository files that pyproject.toml bundles into the wheel. This directory doesn't exist in a checkout."""
_ALEMBIC_PLUGIN = "zzol_relay_alembic.py"
_WHEEL = b"Wheel-Version: 1.0\nGenerator: zzol-relay\nRoot-Is-Purelib: true\nTag: py3-none-any\n"


def shipped(path: str) -> bytes:
    """Read a bundled file, given its path in the repository."""
    return ((_SHIPPED if _SHIPPED.is_dir() else _PACKAGE.parent) / path).read_bytes()


def wheel() -> tuple[str, bytes]:
    """Build a wheel from the running installation, and return its filename and contents.

    A Docker build has no other source for the package: it isn't on PyPI, and pip keeps neither the original wheel nor
    the checkout.
    """
    try:
        installed = metadata.distribution("zzol-relay")
    except metadata.PackageNotFoundError:
        raise ConfigurationError("the image is made from the installed package: install zzol-relay first") from None
    name = f"zzol_relay-{installed.version}"
    files = dict(_package_files())
    for each in ("METADATA", "entry_points.txt", "licenses/LICENSE"):
        if (text := installed.read_text(each)) is not None:
            files[f"{name}.dist-info/{each}"] = text.encode()
    files[f"{name}.dist-info/WHEEL"] = _WHEEL
    record = f"{name}.dist-info/RECORD"
    rows = io.StringIO()
    csv.writer(rows).writerows([*((path, _hash(data), len(data)) for path, data in files.items()), (record, "", "")])
    files[record] = rows.getvalue().encode()
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for path, data in files.items():
            archive.writestr(path, data)
    return f"{name}-py3-none-any.whl", packed.getvalue()


def _package_files() -> Iterator[tuple[str, bytes]]:
    sources = {_PACKAGE: "zzol_relay"}
    if _SHIPPED.is_dir():
        sources[_PACKAGE.parent / _ALEMBIC_PLUGIN] = _ALEMBIC_PLUGIN
    else:
        build = tomllib.loads(shipped("pyproject.toml").decode())["tool"]["hatch"]["build"]["targets"]["wheel"]
        sources |= {_PACKAGE.parent / source: target for source, target in build["force-include"].items()}
    for source, target in sources.items():
        for path in (source, *sorted(source.rglob("*"))):
            if path.is_file() and path.suffix != ".pyc":
                yield (target / path.relative_to(source)).as_posix(), path.read_bytes()


def _hash(data: bytes) -> str:
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")
