"""The manual lists the same exceptions as this suite, and a kind refuses the options that it lacks."""

import pytest

from tests.consumers.contract.cases import every_case
from tests.consumers.contract.differences import NO_ON_SUCCESS, NO_RATE, NO_REFUNDS, NO_TIMEOUT, as_markdown
from tests.consumers.contract.ways import FIRST
from tests.support.processes import ROOT
from zzol_relay import ConfigurationError

pytestmark = pytest.mark.regular


def test_the_reference_has_the_same_table():
    page = (ROOT / "docs/reference/consumer-reference.md").read_text(encoding="utf-8")
    section = page.partition("\n## Differences between the kinds\n")[2].partition("\n## ")[0]
    assert [line for line in section.splitlines() if line.startswith("|")] == as_markdown().splitlines()


@every_case(ways=[FIRST])
def test_a_kind_takes_exactly_the_options_that_the_table_allows(job):
    job.start()
    for difference, options in (
        (NO_RATE, {"rate": "20/s"}),
        (NO_TIMEOUT, {"timeout": 5}),
        (NO_ON_SUCCESS, {"on_success": job.pay}),
        (NO_REFUNDS, {"on_give_up": job.refund, "compensates": True}),
    ):
        if job.differs(difference):
            with pytest.raises((TypeError, ConfigurationError), match=next(iter(options))):
                job.restart(**options)
        else:
            job.restart(**options)
