"""The end-to-end benchmark names the stage that is too slow, and no other."""

import pytest

from loadtest.bench import binary_log
from loadtest.bench.end_to_end import BENCHMARK
from loadtest.bench.end_to_end_baseline import BASELINE
from loadtest.bench.end_to_end_deployment import MAX_BACKLOG, Deployment
from loadtest.bench.end_to_end_rule import TOLERANCE, Sample, Trial, find_limit, growth_of
from loadtest.harness.servers import Services

pytestmark = pytest.mark.load

FAST = {"commit": 900, "publish": 5000, "client": 9000, "consumer": 700, "cleanup": 1200}


def simulate(rate, most_per_s):
    """Ten seconds of stages that manage so many events a second. The cleanup deletes only once a second."""

    def backlogs(at):
        committed = min(rate, most_per_s["commit"])
        published = min(committed, most_per_s["publish"])
        cleaned = min(published, most_per_s["cleanup"])
        return {
            "commit": at * (rate - committed),
            "publish": at * (committed - published),
            "client": at * max(0, published - most_per_s["client"]),
            "consumer": at * max(0, published - most_per_s["consumer"]),
            "cleanup": at * published - int(at) * cleaned,
        }

    times = [5 + 0.17 * number for number in range(59)]
    return Trial(rate, growth_of([Sample(at, backlogs(at)) for at in times], rate))


@pytest.mark.parametrize("guess", [90, 300, 1000])
@pytest.mark.parametrize("stage", FAST)
def test_the_benchmark_finds_the_slow_stage_and_its_rate(stage, guess):
    limit = find_limit(lambda rate: simulate(rate, FAST | {stage: 300}), guess)
    assert limit.failed.weakest == stage
    # The backlog of the cleanup must first outgrow its usual steps.
    assert limit.held.rate == pytest.approx(300, rel=0.12 if stage == "cleanup" else 0.06)


def test_the_benchmark_names_the_stage_that_gives_way_at_the_lowest_rate():
    stages = FAST | {"commit": 400, "cleanup": 300}
    assert simulate(1000, stages).weakest == "commit"
    assert find_limit(lambda rate: simulate(rate, stages), 1000).failed.weakest == "cleanup"


def test_a_large_backlog_does_not_hold_although_a_part_of_it_has_just_gone():
    samples = [Sample(at, {"cleanup": 100 * at - (900 if at > 12 else 0)}) for at in range(8, 17)]
    assert not Trial(100, growth_of(samples, 100)).holds


def test_the_steps_of_a_cleanup_that_keeps_up_are_no_growth():
    samples = [Sample(tenth / 10, {"cleanup": 10 * (tenth % 25)}) for tenth in range(75)]
    assert Trial(100, growth_of(samples, 100)).holds


def test_a_stage_that_does_nothing_gives_no_figure():
    with pytest.raises(RuntimeError, match="'cleanup' falls behind even at"):
        find_limit(lambda rate: simulate(rate, FAST | {"cleanup": 0}), 300)


@pytest.mark.release
@pytest.mark.timed
@pytest.mark.timeout(300)
def test_the_benchmark_sees_a_slow_cleanup_and_a_slow_consumer_on_real_servers():
    """On a busy machine other stages fall behind too. So only the simulated stages show which one is named."""
    with Services("mariadb") as services, Deployment(services) as deployment:

        def growth_with(trigger, seconds, watch, **options):
            with services.engine.begin() as connection:
                connection.exec_driver_sql(f"CREATE TRIGGER slow {trigger} FOR EACH ROW DO SLEEP({seconds})")
            trial = deployment.try_rate(40, watch, **options)
            with services.engine.begin() as connection:
                connection.exec_driver_sql("DROP TRIGGER slow")
            assert not trial.holds
            return trial.growth

        assert growth_with("BEFORE INSERT ON bench_result", 0.2, watch=3, warm_up=0)["consumer"] > TOLERANCE
        assert growth_with("BEFORE DELETE ON zzol_outbox_event", 0.03, watch=6)["cleanup"] > TOLERANCE


@pytest.mark.release
@pytest.mark.timeout(120)
def test_the_full_load_waits_for_a_slow_consumer_and_reports_its_rate():
    with Services("mariadb") as services, Deployment(services, BASELINE, continuous_cleanup=False) as deployment:
        with services.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TRIGGER slow BEFORE INSERT ON bench_result FOR EACH ROW DO SLEEP(0.1)")
        rate = deployment.run_at_full_load(seconds=2, warm_up=0)
        with services.engine.connect() as connection:
            handled = connection.exec_driver_sql("SELECT COUNT(*) FROM bench_result").scalar_one()
    assert 0 < rate <= handled / 2
    assert deployment.events <= handled + MAX_BACKLOG


def test_the_binary_log_is_counted_by_whole_transactions():
    with Services("mariadb", *BENCHMARK.database_options) as services:

        def commit(*statements):
            with services.engine.begin() as connection:
                for statement in statements:
                    connection.exec_driver_sql(statement)

        commit(*(f"CREATE TABLE {name} (data BLOB)" for name in "abc"))
        file = binary_log.rotate_binlog(services.engine)
        commit("INSERT INTO b VALUES (REPEAT('x', 10000))", "INSERT INTO a VALUES (REPEAT('x', 20000))")
        commit("INSERT INTO c VALUES (REPEAT('x', 50000))")
        commit("INSERT INTO b VALUES (REPEAT('x', 5000))")
        sizes = binary_log.bytes_by_table(services.engine, file, ["a", "b"])
    assert sizes == pytest.approx({"a": 30_000, "b": 5000}, abs=600)
