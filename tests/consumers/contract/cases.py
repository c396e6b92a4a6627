"""Runs a rule's test for every kind and way, and decides which of these cases run when.

A rule's first case in ``_PREFERRED`` runs in ``make test``, and the next two in every ``.ci/run``. The others run
before a release. For a ``slow`` rule, only the first case runs in every ``.ci/run``.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import pytest

from tests.consumers.contract import kinds
from tests.consumers.contract.differences import Difference
from tests.consumers.contract.ways import FIRST, REPLAY, RESTART, RETRY, WAYS, Way

_PREFERRED = [
    (kinds.TASK, REPLAY),
    (kinds.ASYNC_TASK, RESTART),
    (kinds.CONSUMER, RETRY),
    (kinds.DJANGO_TASK, FIRST),
    (kinds.ASYNC_CONSUMER, REPLAY),
    (kinds.FLASK_TASK, RETRY),
    (kinds.WEBHOOK, REPLAY),
]
_ON_MYSQL_TOO = (kinds.TASK, kinds.CONSUMER)


def every_case(
    *,
    unless: Sequence[Difference] = (),
    only: Difference | None = None,
    ways: Sequence[Way] = WAYS,
    slow: bool = False,
) -> Any:
    """Parametrize a test that uses the fixture ``job``.

    Pass ``unless`` only where the test can't be expressed for a kind. Otherwise, ask ``job.differs`` in the test, and
    assert what happens instead, or give that its own test with ``only``. Pass ``ways`` if the rule itself is about
    particular ways.
    """
    cases = [
        case
        for case in dict.fromkeys([*_PREFERRED, *itertools.product(kinds.KINDS, WAYS)])
        if case[1] in ways and not any(difference.applies(*case) for difference in unless)
        if only is None or only.applies(*case)
    ]
    # A case that is only ``extended`` runs in every .ci/run, because its file is marked ``regular``.
    tiers = [[pytest.mark.extended]] if slow else [[], [pytest.mark.extended], [pytest.mark.extended]]
    params = []
    for (kind, way), marks in zip(cases, itertools.chain(tiers, itertools.repeat([pytest.mark.release])), strict=False):
        params.append(pytest.param(kind, way, "mariadb", id=f"{kind.name}-{way.name}", marks=marks))
    for kind, way in cases:
        if kind in _ON_MYSQL_TOO and not slow:
            params.append(pytest.param(kind, way, "mysql", id=f"{kind.name}-{way.name}-mysql"))
    return pytest.mark.parametrize(("kind", "way", "_database_kind"), params, indirect=["_database_kind"])
