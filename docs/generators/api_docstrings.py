"""Splits a docstring in the Google style into its sections, for ``api_pages``."""

import re
import textwrap
from typing import NamedTuple

_SECTION = re.compile(r"(?m)^(Args|Attributes|Returns|Raises):\n((?: +.*(?:\n|$))+)")
_ITEM = re.compile(r"(?P<name>\*{0,2}\w+)(?: \((?P<type>[^)]+)\))?: (?P<text>.+)")


class Item(NamedTuple):
    """``name (type): text``. Give a type only where the code has no annotation that helps a reader."""

    name: str
    type: str | None
    text: str


class Docstring(NamedTuple):
    description: str
    arguments: list[Item]
    attributes: list[Item]
    returns: str
    raises: list[Item]


def parse(docstring: str) -> Docstring:
    sections = dict(_SECTION.findall(docstring))
    return Docstring(
        description=_SECTION.sub("", docstring).strip(),
        arguments=_items(sections.get("Args", "")),
        attributes=_items(sections.get("Attributes", "")),
        returns=" ".join(sections.get("Returns", "").split()),
        raises=_items(sections.get("Raises", "")),
    )


def _items(section: str) -> list[Item]:
    # An indented line continues the item above it.
    lines = re.sub(r"\n +", " ", textwrap.dedent(section)).splitlines()
    items = []
    for line in lines:
        item = _ITEM.fullmatch(line)
        assert item, f"write 'name: text', not {line!r}"
        items.append(Item(**item.groupdict()))
    return items
