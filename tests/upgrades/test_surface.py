"""A program that was written for an earlier release keeps working: no name, argument, setting, flag or route goes."""

import pytest

from tests.support import surface
from tests.support.releases import COMMITS, additions_of

pytestmark = pytest.mark.quick


def test_everything_that_was_released_is_still_there():
    assert any(map(additions_of, COMMITS))
    present = surface.read()
    for commit in COMMITS:
        assert surface.broken(additions_of(commit), present) == [], f"users have relied on these since {commit}"


def test_each_promise_is_stored_only_once():
    lines = [line for commit in COMMITS for line in additions_of(commit)]
    assert len(lines) == len(set(lines))


@pytest.mark.parametrize(
    ("released", "now", "works"),
    [
        ("name a", "name b", False),
        ("def f(a)", "def g(a)", False),
        ("def f(a)", "async def f(a)", False),
        ("def f(a)", "def f(b)", False),
        ("def f(a)", "def f(a, b)", False),
        ("def f(a)", "def f(a, *, b)", False),
        ("def f(a)", "def f(*, a)", False),
        ("def f(a)", "def f(a, /)", False),
        ("def f(a=...)", "def f(a)", False),
        ("def f(a=..., b=...)", "def f(b=..., a=...)", False),
        ("def f(a, *, b=...)", "def f(a)", False),
        ("def f(*a)", "def f(a=...)", False),
        ("def f(**a)", "def f()", False),
        ("requires run (<1>)", "requires run (<1> --yes)", False),
        ("def f(a)", "def f(a=..., b=..., *, c=...)", True),
        ("def f(a, /)", "def f(b)", True),
        ("def f(*, a, b)", "def f(b, a)", True),
        ("requires run (<1> --yes)", "requires run (<1>)", True),
    ],
)
def test_a_change_counts_if_an_old_call_fails(released, now, works):
    assert surface.broken([released], [now]) == ([] if works else [released])
