"""The programs in docs/examples run with one command and print what their docstrings say."""

import ast
import textwrap

import pytest

from tests.support.processes import ROOT

pytestmark = [pytest.mark.docs, pytest.mark.release]

EXAMPLES = sorted((ROOT / "docs" / "examples").glob("*.py"))


@pytest.mark.parametrize("program", EXAMPLES, ids=lambda program: program.stem)
def test_an_example_prints_what_it_says(program, run_child, long_timeouts):
    source = program.read_text(encoding="utf-8")
    expected = textwrap.dedent((ast.get_docstring(ast.parse(source)) or "").partition("It prints::\n")[2]).strip()
    child = run_child(program, **long_timeouts)
    assert "\n".join(child.output(60)) == expected, child.errors
