"""Release 1.7.1 keeps a job in its own process. Its dashboard runs beside one that shares jobs."""

import pytest

from tests.support.cli import WORKER
from tests.support.dashboard import PASSWORD
from tests.support.dashboard_jobs import admin_of, blocked_discard, stop_path, wait_for_state
from tests.support.databases import ON_ONE_DATABASE
from tests.support.releases import check_out

pytestmark = [pytest.mark.upgrades, pytest.mark.release, pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.fixture
def earlier(tmp_path, run_child, database_url, redis_server):
    check_out("697cc3e0", tmp_path)
    program = f"    import sys; sys.path.insert(0, {str(tmp_path)!r}){WORKER}"
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url, "ZZOL_DASHBOARD_PASSWORD": PASSWORD}
    return admin_of(run_child(program, "dashboard", "--port", "0", **env))


def test_a_stop_of_the_earlier_releases_job_is_refused(producer, engine, admin, earlier):
    with blocked_discard(producer, engine, earlier) as place:
        answer = admin.post(stop_path(earlier.get(place)), {})
        assert (answer.status, "Nothing was stopped" in answer.text) == (409, True)
        assert "cannot stop it here" in admin.get(place).text
    wait_for_state(earlier, place, "done")


def test_the_earlier_release_refuses_the_stop_button_and_counts_only_batches(producer, engine, admin, earlier):
    with blocked_discard(producer, engine, admin) as place:
        button = stop_path(admin.get(place))
        assert earlier.post(button, {}).status == 404
        admin.post(button, {})
    wait_for_state(admin, place, "stopped")
    page = earlier.get(place).text
    assert ("<h1>Discard</h1>" in page, 'data-state="elsewhere">1,000' in page) == (True, True)
    assert earlier.get("/audit").status == 200
