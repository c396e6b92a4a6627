"""Tell an embedded server's files from others, because its directory may also hold the user's or another server's."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

from zzol_relay.base.errors import EmbeddedServiceError

REDIS_FILE_DEFAULTS = {
    "dbfilename": "dump.rdb",
    "appenddirname": "appendonlydir",
    "appendfilename": "appendonly.aof",
    "cluster-config-file": "nodes.conf",
}
_REDIS_TEMPORARY_FILES = ("temp-[0-9]*.rdb", "temp-rewriteaof-*.aof")


def text_of(file: Path) -> str:
    """Return a file's text, or an empty string if the file doesn't exist."""
    return file.read_text(encoding="utf-8", errors="replace") if file.exists() else ""


def redis_file_names(directory: Path) -> set[str]:
    """Return the names that Redis uses in the ``data`` folder, by default or according to the last ``redis.conf``."""
    names = set(REDIS_FILE_DEFAULTS.values())
    for line in text_of(directory / "redis.conf").splitlines():
        directive, _, value = line.partition(" ")
        if directive.lower() in REDIS_FILE_DEFAULTS:
            names.add(value.strip("\"' "))
    for pattern in _REDIS_TEMPORARY_FILES:
        names.update(path.name for path in (directory / "data").glob(pattern))
    return names


def contents_of(folder: Path) -> list[Path]:
    """Return a folder's entries, or an empty list if the folder doesn't exist."""
    return list(folder.iterdir()) if folder.is_dir() else []


def delete(paths: Iterable[Path]) -> None:
    """Delete files and folders, without following symbolic links."""
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)


def foreign_error(server: str, path: Path) -> EmbeddedServiceError:
    """Return the error for a path that a server needs, but that holds somebody else's data."""
    return EmbeddedServiceError(
        f"{server} would replace {path}, whose contents it did not create; choose another directory, or move that away"
    )
