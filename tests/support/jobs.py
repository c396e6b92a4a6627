"""The jobs of ``.ci/run``, and the tests that each one runs. tests/README.md says when to run which."""

import dataclasses
from collections.abc import Callable

FILE_TIERS = {
    "browsers": "browsers and the official client libraries",
    "docs": "the manual's examples, and the alerts with their runbooks",
    "integration": "the example game, the wheel, process managers and other languages",
    "load": "load tests, benchmarks and the chaos run",
    "upgrades": "this version beside earlier releases",
}
"""Markers for the ``pytestmark`` of a file. Other tiers do not import it, so they need not install what it imports."""
TIERS = ("core", "extended", *FILE_TIERS)


@dataclasses.dataclass(frozen=True, slots=True)
class Traits:
    """All that decides a test's jobs."""

    tier: str
    is_variant: bool
    is_on_mysql: bool
    is_for_releases: bool


@dataclasses.dataclass(frozen=True, slots=True)
class Job:
    """The tests of ``tiers`` for which ``selects`` is true."""

    tiers: tuple[str, ...]
    selects: Callable[[Traits], bool] = lambda test: True

    def runs(self, test: Traits) -> bool:
        return test.tier in self.tiers and self.selects(test)


REGULAR_JOBS = {
    "core": Job(("core",)),
    "regular": Job(("extended", *FILE_TIERS), lambda test: not test.is_variant and not test.is_for_releases),
}
"""Every ``.ci/run`` runs these."""
RELEASE_JOBS = {
    "heavy": Job(("extended",), lambda test: not test.is_variant and test.is_for_releases),
    "mysql9": Job(("extended",), lambda test: test.is_variant and test.is_on_mysql),
    "variants": Job(("extended",), lambda test: test.is_variant and not test.is_on_mysql),
    **{tier: Job((tier,)) for tier in FILE_TIERS},
}
"""``.ci/run release`` runs these."""
JOBS = REGULAR_JOBS | RELEASE_JOBS
