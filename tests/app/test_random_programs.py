"""Adding the relay changes nothing else in an application. To run more programs:

TEST_SEEDS=1-500 .venv/bin/python -m pytest tests/app/test_random_programs.py tests/django/test_random_programs.py
"""

from contextlib import closing

import pytest

from tests.support.random_programs.applications import SETUPS, TRACED_SETUPS, SqlAlchemyApplication
from tests.support.random_programs.comparison import Comparison, OtherConnection, cases
from tests.support.random_programs.execution import EXCUSES
from tests.support.releases import ROOT
from tests.support.requirements import require_module
from tests.support.tracers import tracing

pytestmark = [
    pytest.mark.locks_and_plans,
    # The programs cause the server's warnings on purpose, and the comparison reports discarded rows more clearly.
    pytest.mark.filterwarnings("ignore:Previous unbuffered|Duplicate entry|Unknown table|.*(SQL_CALC_)?FOUND_ROWS"),
]

CASES = [
    *cases(SETUPS, "pymysql", usual_seeds=range(1, 15)),
    *cases(SETUPS, "mysqldb", usual_seeds=range(1, 15)),
    *cases(SETUPS, "aiomysql", usual_seeds=[7, 14, 21]),
    *cases(SETUPS, "asyncmy", usual_seeds=[1, 8, 15]),
    *cases(TRACED_SETUPS, "pymysql", usual_seeds=range(1, 7), marks=pytest.mark.extended),
    *cases(TRACED_SETUPS, "asyncmy", usual_seeds=range(7, 11), marks=pytest.mark.release),
]


def test_the_manual_lists_each_difference_that_is_excused():
    manual = (ROOT / "docs/reference/sessions.md").read_text(encoding="utf-8")
    section = manual.partition("## What the relay changes in your transaction")[2].partition("\n## ")[0]
    assert [excuse for excuse in EXCUSES if f"| {excuse} |" not in section] == []


@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize(("driver", "setup", "seeds"), CASES)
def test_programs_give_the_same_results(engine, make_relay, redis_client, monkeypatch, driver, setup, seeds):
    require_module("MySQLdb" if driver == "mysqldb" else driver)
    application = SqlAlchemyApplication(engine.url, driver, setup, make_relay, redis_client)
    with closing(OtherConnection(engine.url)) as other, tracing(setup.tracer, application.engine) as spans:
        comparison = Comparison(application, other, monkeypatch)

        def check():
            comparison.check(seeds, as_handlers=False)
            comparison.check(seeds, as_handlers=True)

        application.call(check)
        assert spans is None or "zzol_inbox_event" in spans()
