"""The code on a tutorial's page is that of its example, which other tests run.

A comment above the block names the file: ``<!-- All of examples/quickstart.py -->``, or ``Part of``.
"""

import re
import textwrap

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.docs

DOCS = ROOT / "docs"
SHOWN = re.compile(r"^<!-- (All|Part) of (\S+) -->\n```\w+\n(.*?)^```", re.MULTILINE | re.DOTALL)
BLOCKS = {
    "tutorials/any-language.md": 2,
    "examples/cards/README.md": 5,
    "examples/chat/README.md": 2,
    "examples/any-language/game/README.md": 4,
}


def parts_of(source, length):
    """Each run of so many lines, without its indentation."""
    lines = source.splitlines(keepends=True)
    return [textwrap.dedent("".join(lines[start : start + length])) for start in range(len(lines))]


def test_every_page_that_shows_an_example_is_checked():
    pages = [path for path in DOCS.rglob("*.md") if "node_modules" not in path.parts]
    showing = {path.relative_to(DOCS).as_posix() for path in pages if SHOWN.search(path.read_text(encoding="utf-8"))}
    assert showing == set(BLOCKS)


def test_the_first_tutorial_shows_what_the_quickstart_prints():
    (shown,) = re.findall(r"```text\n(.*?)```", (DOCS / "tutorials/start.md").read_text(encoding="utf-8"), re.DOTALL)
    source = (DOCS / "examples/quickstart.py").read_text(encoding="utf-8")
    assert f'It prints::\n\n{textwrap.indent(shown, "    ")}"""' in source


@pytest.mark.parametrize("page", BLOCKS)
def test_the_code_on_a_page_equals_its_example(page):
    blocks = SHOWN.findall((DOCS / page).read_text(encoding="utf-8"))
    assert len(blocks) == BLOCKS[page]
    for extent, name, code in blocks:
        source = (DOCS / name).read_text(encoding="utf-8")
        if extent == "All":
            assert code == source, f"copy {name} to {page}"
        else:
            assert code in parts_of(source, code.count("\n")), f"copy this part of {name} to {page}"
