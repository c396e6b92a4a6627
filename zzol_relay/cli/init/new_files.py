"""Creates files and folders, and never changes what exists.

The system call that creates a name also refuses one that is taken, even by a symbolic link. So there is no moment
between a check and the write.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path


@dataclasses.dataclass(frozen=True, slots=True)
class File:
    """A file to create. Without a ``mode``, the umask decides."""

    content: bytes = dataclasses.field(repr=False)
    mode: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Folder:
    """A folder to create as a whole. Its files belong together, as a password does with the URL that contains it."""

    items: Mapping[str, File | Folder]
    mode: int = 0o777


def create(path: Path, item: File | Folder) -> bool:
    """Create all of ``item``. False if the name is taken. After an error, it removes what it has created."""
    with ExitStack() as opened, ExitStack() as undo:
        try:
            _create(str(path), item, None, opened, undo)
        except FileExistsError:
            return False
        undo.pop_all()
    return True


def _create(name: str, item: File | Folder, parent: int | None, opened: ExitStack, undo: ExitStack) -> None:
    if isinstance(item, File):
        mode = 0o666 if item.mode is None else item.mode
        descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, dir_fd=parent)
        undo.callback(os.unlink, name, dir_fd=parent)
        with open(descriptor, "wb") as file:
            if item.mode is not None:
                os.fchmod(descriptor, item.mode)
            file.write(item.content)
        return
    os.mkdir(name, item.mode, dir_fd=parent)
    undo.callback(_remove_if_empty, name, parent)
    # By its descriptor, so that nobody can put a link in its place.
    folder = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    opened.callback(os.close, folder)
    for each in item.items.items():
        _create(*each, folder, opened, undo)


def _remove_if_empty(name: str, parent: int | None) -> None:
    with suppress(OSError):
        os.rmdir(name, dir_fd=parent)
