"""Reads the Lua scripts that run inside Redis. The header of each file describes its keys, arguments and replies.

A script lies beside the module that runs it. That module loads it again if Redis has forgotten it.
"""

from __future__ import annotations

from importlib.resources import files

_INCLUDE = "-- include "
"""A line that begins like this stands for a file of this folder. Scripts in Redis cannot call each other."""
_INCLUDE_SIBLING = "-- include ./"
"""The same for a file in the script's own folder."""


def read_script(package: str, name: str) -> str:
    """The text of the script ``name`` in the folder of ``package``, as Redis gets it."""
    lines = []
    for line in files(package).joinpath(name).read_text(encoding="utf-8").splitlines():
        if line.startswith(_INCLUDE_SIBLING):
            lines.append(read_script(package, line.removeprefix(_INCLUDE_SIBLING)))
        elif line.startswith(_INCLUDE):
            lines.append(read_script(__package__, line.removeprefix(_INCLUDE)))
        # Many scripts are sent with each call. Their comments need not be.
        elif not line.lstrip().startswith("--"):
            lines.append(line)
    return "\n".join(lines)
