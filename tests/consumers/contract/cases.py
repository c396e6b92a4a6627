"""Runs a rule's test for every kind and way, and decides which of these cases run when.

| Case | Runs |
|---|---|
| the one that the rule names as ``quick`` | in ``make test`` |
| the first other one in ``_PREFERRED``, unless the rule is ``slow`` | in every ``.ci/run`` |
| all others | before a release |
"""

import itertools
from collections.abc import Sequence
from typing import Any

import pytest

from tests.consumers.contract import kinds
from tests.consumers.contract.differences import Difference
from tests.consumers.contract.ways import FIRST, REPLAY, RESTART, WAYS, Way

_PREFERRED = [(kinds.TASK, REPLAY), (kinds.ASYNC_TASK, RESTART), (kinds.DJANGO_TASK, FIRST)]
_ON_MYSQL_TOO = (kinds.TASK, kinds.CONSUMER)


def every_case(
    *,
    unless: Sequence[Difference] = (),
    only: Difference | None = None,
    ways: Sequence[Way] = WAYS,
    quick: str = "",
    slow: bool = False,
) -> Any:
    """Parametrize a test that uses the fixture ``job``.

    Pass ``unless`` only where the test can't be expressed for a kind. Otherwise, ask ``job.differs`` in the test, and
    assert what happens instead, or give that its own test with ``only``. Pass ``ways`` if the rule itself is about
    particular ways.
    """
    cases = {
        f"{kind.name}-{way.name}": (kind, way)
        for kind, way in [*_PREFERRED, *itertools.product(kinds.KINDS, WAYS)]
        if way in ways and not any(difference.applies(kind, way) for difference in unless)
        if only is None or only.applies(kind, way)
    }
    assert not quick or quick in cases, f"there is no case {quick}"
    marks: dict[str, Any] = {quick: ()}
    if not slow:
        # This case runs in every .ci/run because its file is marked ``regular``.
        marks[next(name for name in cases if name != quick)] = pytest.mark.extended
    params = [
        pytest.param(kind, way, "mariadb", id=name, marks=marks.get(name, pytest.mark.release))
        for name, (kind, way) in cases.items()
    ]
    params += [
        pytest.param(kind, way, "mysql", id=f"{name}-mysql", marks=pytest.mark.release)
        for name, (kind, way) in cases.items()
        if kind in _ON_MYSQL_TOO and not slow
    ]
    return pytest.mark.parametrize(("kind", "way", "_database_kind"), params, indirect=["_database_kind"])
