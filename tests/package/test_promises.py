"""``make test`` has a test for each guarantee of the README, and for each fault in the tables of
docs/concepts/rare-limits.md. ``.ci/run`` has tests for each guarantee of docs/concepts/guarantees.md.

If you add a guarantee or a fault, name its test here. The keys are the beginnings of the lines.
"""

import ast
import functools
import re

import pytest

from tests.support.jobs import FILE_TIERS
from tests.support.processes import ROOT
from tests.support.selection import EXTENDED_MARKERS, HEAVY, TESTS

PROMISES = {
    "Atomicity": ["outbox/test_recording::a_rollback_publishes_nothing_and_leaves_no_row"],
    "At-least-once delivery": [
        "outbox/test_crashes::killed_before_publishing_the_poller_publishes",
        "outbox/test_redis_faults::errors_that_concern_all_events_are_an_outage",
        "recovery/losses/test_repair::an_emptied_redis_gets_everything_back_and_nobody_is_alerted",
        "recovery/failover/test_setbacks::reused_sequences_arrive_and_the_undone_events_are_listed",
    ],
    "FIFO ordering": [
        "recovery/test_schedules::random_schedules_keep_every_promise",
        "outbox/test_publish_script::next_publishes_only_after_its_predecessor",
    ],
    "Exactly-once effect": [
        "consumers/test_consumers::a_resent_event_has_no_second_effect",
        "consumers/test_crashes::killed_in_the_handler_or_between_commit_and_ack",
    ],
    "Message recovery": [
        "hub/test_recovery::each_entry_comes_once_while_clients_move_between_a_fast_and_a_lagging_server",
        "hub/test_recovery::a_client_that_cannot_recover_gets_no_part_of_what_it_missed",
        "hub/test_recovery::a_server_that_is_behind_a_client_repeats_nothing",
        "hub/test_durable::deleted_rows_give_false_and_never_a_gap",
    ],
}
OF_A_PROCESS = {
    "dies after a commit": ["outbox/test_crashes::killed_after_publishing_the_events_are_not_added_again"],
    "dies while it polls or consumes": [
        "outbox/test_crashes::the_claims_of_a_killed_poller_are_recovered",
        "outbox/test_poller_lease::the_events_of_a_killed_poller_need_not_wait_for_their_claims",
        "consumers/test_crashes::killed_in_the_handler_or_between_commit_and_ack",
    ],
    "freezes inside a handler's transaction": [
        "consumers/test_held_channels::other_channels_go_on_and_the_wait_costs_no_attempt"
    ],
    "dies while its hub has clients": ["hub/test_servers::a_drain_closes_in_batches_and_clients_recover_elsewhere"],
    "freezes": [
        "outbox/test_crashes::a_poller_that_was_paused_for_too_long_changes_nothing",
        "outbox/test_poller::a_poller_that_has_lost_its_claim_changes_nothing",
    ],
    "freezes inside one of the relay's": [
        "outbox/test_fault_timing::the_server_frees_the_rows_of_a_process_that_froze_in_a_transaction",
        "base/database/test_server_limits::the_server_ends_a_frozen_transaction_as_soon_as_the_manual_says",
    ],
    "freezes inside your transaction": [
        "outbox/test_database_faults::an_open_transaction_holds_up_only_the_channel_that_it_has_recorded_in"
    ],
    "hangs in the daily cleanup": ["operations/test_health::only_a_running_cleanup_can_hang"],
    "has its clock set back": ["outbox/test_clocks::the_clock_of_the_host"],
}
OF_REDIS = {
    "is down, read-only, full": [
        "outbox/test_redis_faults::errors_that_concern_all_events_are_an_outage",
        "outbox/test_poller::an_outage_that_the_poller_meets_costs_no_attempt",
    ],
    "comes back empty or with older data": [
        "recovery/losses/test_repair::the_same_copy_twice_gives_three_epochs_and_every_event_once",
        "base/redis/test_redis_cluster::a_primary_dies_and_its_replica_takes_over",
    ],
    "restarts with all its data": ["recovery/losses/test_repair::a_restart_without_a_loss_sends_nothing_again"],
    "moves a slot": ["base/redis/test_redis_cluster::moving_slots_lose_repeat_and_reorder_nothing"],
    "refuses one event": [
        "outbox/test_poison::a_refused_event_becomes_a_dead_letter_while_the_others_go_on",
        "outbox/test_poison::an_event_that_crashes_its_poller_becomes_a_dead_letter_alone",
    ],
    "has a stream's key overwritten": [
        "outbox/test_redis_faults::events_of_a_broken_shard_wait_while_other_shards_go_on",
        "base/redis/test_formats::a_worker_keeps_the_events_of_that_shard",
    ],
}
OF_THE_DATABASE = {
    "is down, or does not answer": ["outbox/test_database_faults::loops_survive_an_outage_of_the_database"],
    "gets another primary": ["base/database/test_switchover::an_idle_relay_finds_the_new_primary"],
    "loses its last commits": [
        "recovery/failover/test_failovers::a_switchover_a_failover_and_a_failover_to_another_address"
    ],
    "lacks the relay's tables": [
        "outbox/test_database_faults::missing_tables_are_named_and_the_relay_comes_to_life_when_they_are_there"
    ],
    "has a binary log in the format STATEMENT": ["cli/test_check::a_statement_based_binary_log_fails"],
    "has its clock set back": ["outbox/test_clocks::the_clock_of_the_database"],
}
GUARANTEES = {
    "At-least-once delivery": [
        *PROMISES["At-least-once delivery"],
        "reshard/test_reshard_live::nothing_is_lost_or_reordered",
        "recovery/moves/test_redis_move::the_new_redis_takes_over_when_the_old_one_has_no_process",
    ],
    "Atomicity": [
        *PROMISES["Atomicity"],
        "outbox/test_crashes::killed_before_the_commit_nothing_is_left",
        "outbox/test_recording::core_publishes_nothing_when_its_block_raises_or_rolls_back",
        "outbox/test_recording::events_of_a_savepoint_on_the_connection_are_rolled_back_with_it",
        "outbox/test_record_at_commit::a_caught_deadlock_drops_the_events_before_it",
        "django/test_recording::what_is_rolled_back_is_not_published",
        "django/test_recording::a_caught_deadlock_publishes_nothing",
    ],
    "Deduplication": [
        "outbox/test_any_scheduler::two_pollers_send_each_event_once_and_in_order_through_faults",
        "outbox/test_after_commit::a_lost_reply_leaves_one_entry",
        "outbox/test_publish_script::all_keys_expire_except_stream_and_epoch",
        "outbox/test_crashes::the_claims_of_a_killed_poller_are_recovered",
    ],
    "FIFO ordering": [
        *PROMISES["FIFO ordering"],
        "outbox/test_after_commit::an_event_waits_for_an_earlier_one_that_is_unpublished",
        "outbox/test_procedures::eight_writers_and_python_keep_order_and_count",
    ],
    "Repair after Redis data loss": [
        "recovery/losses/test_repair::an_event_of_a_process_that_has_ended_comes_back_ahead_of_later_ones",
        "recovery/losses/test_repair::only_what_a_group_still_needs_outlives_the_retention",
        "recovery/losses/test_repair::what_cannot_be_repaired_alerts_the_operator_once_and_holds_nothing_up",
    ],
    "Delivery after lost commits": [
        "recovery/failover/test_setbacks::reused_sequences_arrive_and_the_undone_events_are_listed",
        "recovery/failover/test_setbacks::the_command_for_a_redis_that_has_lost_the_evidence",
    ],
    "Publishing on commit": [
        "outbox/test_recording::the_event_is_in_the_stream_when_commit_returns_and_is_then_marked",
        "outbox/test_after_commit::a_stalled_redis_bounds_the_wait_and_takes_no_connection_hostage",
    ],
    "At-most-once publishing, unless you retry": [
        "direct/test_direct::a_lost_reply_is_uncertain_and_nothing_is_sent_twice",
        "direct/test_direct::concurrent_calls_share_a_pipeline_and_keep_their_order",
    ],
    "Exactly-once effect": [
        *PROMISES["Exactly-once effect"],
        "consumers/test_cleanup::the_inbox_remembers_what_can_still_be_republished",
        "consumers/test_transactions::a_caught_deadlock_loses_no_event",
        "consumers/test_transactions::an_async_handler_that_fails_leaves_no_row_and_no_event",
        "consumers/test_crashes::no_event_is_handled_twice_after_redis_was_restored_from_a_dump",
    ],
    "At-least-once calls": [
        "consumers/test_tasks::each_event_is_called_once_and_in_order",
        "consumers/test_tasks::only_giving_up_compensates",
        "consumers/test_tasks::crashes_do_not_compensate",
        "consumers/test_task_interruptions::a_call_that_outlasts_the_stop_is_repeated",
    ],
    "Message recovery": [
        *PROMISES["Message recovery"],
        "hub/test_durable::a_database_that_has_lost_commits_ends_the_subscriptions",
        "hub/test_durable::direct_events_are_live_only_and_do_not_move_the_position",
        "hub/test_resharding::no_client_recovers_across_a_change_of_shards",
    ],
}
SECTIONS = {
    ("README.md", "Delivery guarantees"): PROMISES,
    ("docs/concepts/rare-limits.md", "When a process fails"): OF_A_PROCESS,
    ("docs/concepts/rare-limits.md", "When Redis fails"): OF_REDIS,
    ("docs/concepts/rare-limits.md", "When the database fails"): OF_THE_DATABASE,
}


def statements(page, heading):
    """The first cells of the table below a heading, the points of its list, or else its bold phrases."""
    text = (ROOT / page).read_text(encoding="utf-8")
    section = text.partition(f"\n## {heading}\n")[2].partition("\n#")[0]
    rows = re.findall(r"(?m)^\| (.+?) \|", section)[1:]
    bold = [phrase[0].upper() + phrase[1:] for phrase in re.findall(r"\*\*(.+?)\*\*", section)]
    return rows or re.findall(r"(?m)^- \**(.+)", section) or bold


@functools.cache
def parsed(file):
    return ast.parse((TESTS / f"{file}.py").read_text(encoding="utf-8"))


def markers_of(test):
    file, _, name = test.partition("::")
    module = parsed(file)
    functions = [node for node in module.body if getattr(node, "name", "") == f"test_{name}"]
    assert len(functions) == 1, f"tests/{file}.py has {len(functions)} functions test_{name}"
    (function,) = functions
    of_the_file = [node for node in module.body if ast.unparse(node).startswith("pytestmark")]
    return set(re.findall(r"mark\.(\w+)", " ".join(map(ast.unparse, [*function.decorator_list, *of_the_file]))))


def is_in_the_core_tier(test):
    return markers_of(test).isdisjoint([*EXTENDED_MARKERS, *FILE_TIERS])


def runs_for_each_change(test):
    markers = markers_of(test)
    return (
        "regular" in markers or is_in_the_core_tier(test) or ("release" not in markers and not test.startswith(HEAVY))
    )


@pytest.mark.parametrize(("page", "heading"), SECTIONS)
def test_each_statement_has_a_test_in_the_first_part(page, heading):
    tests = SECTIONS[page, heading]
    found = statements(page, heading)
    # "freezes" must not stand for "freezes inside your transaction".
    keys = [max((key for key in tests if line.startswith(key)), key=len, default=line) for line in found]
    assert set(keys) == set(tests)
    assert [test for named in tests.values() for test in named if not is_in_the_core_tier(test)] == []


def test_each_guarantee_of_the_manual_is_tested_for_each_change():
    text = (ROOT / "docs/concepts/guarantees.md").read_text(encoding="utf-8")
    assert re.findall(r"(?m)^\*\*(.+?)\.\*\*", text) == list(GUARANTEES)
    assert [test for named in GUARANTEES.values() for test in named if not runs_for_each_change(test)] == []
