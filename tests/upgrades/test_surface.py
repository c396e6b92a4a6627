"""No public name, argument, setting, flag or route goes by accident."""

import pytest

from tests.support import surface
from tests.support.releases import SURFACE

pytestmark = pytest.mark.quick


def test_the_pinned_interface_is_still_there():
    pinned = SURFACE.read_text(encoding="utf-8").splitlines()
    assert len(pinned) > 1000
    assert surface.broken(pinned, surface.read()) == [], "write the upgrade step, and then run make released"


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
