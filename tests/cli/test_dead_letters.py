"""``zzol-relay dead-letters``: events that could not be published, and entries that a consumer could not handle."""

# ruff: noqa: F811

import uuid

import pytest

from tests.support.cli import run_cli, run_on_a_terminal
from tests.support.dead_letter_commands import CONSUMERS, OUTBOX, Operator, operator  # noqa: F401 - a fixture
from tests.support.outbox import add_consumer_dead_letter, execute


def test_list_shows_dead_letters_without_payloads(operator):
    listed, of_consumers = operator.run("list", "--outbox", "--json"), operator.run("list", "--consumers", "--json")
    assert [row["event_id"] for row in listed.json] == operator.events[:3]
    assert [(row["id"], row["consumer"], row["event_id"]) for row in of_consumers.json] == [
        (1, "billing", str(uuid.UUID(int=1))), (2, "billing", None), (3, "mail", str(uuid.UUID(int=3))),
    ]  # fmt: skip
    assert "4nn" not in listed.out + of_consumers.out


@pytest.mark.extended
def test_list_in_a_pipe_prints_one_line_each_without_control_characters(operator):
    rows, of_consumers = operator.run("list", "--outbox").rows, operator.run("list", "--consumers").rows
    assert [len(row) for row in (*rows, *of_consumers)] == [8] * 4 + [9] * 4
    assert [row[1] for row in rows[1:]] == operator.events[:3]
    assert {row[-1] for row in (*rows[1:], *of_consumers[1:])} == {r"ERR\tno\n\x1b[31mred"}


@pytest.mark.extended
@pytest.mark.parametrize("kind", [("--outbox",), ("--consumers",)], ids=["outbox", "consumers"])
def test_list_continues_after_a_number(operator, kind):
    first = operator.run("list", *kind, "--json", "--limit", "2").json
    rest = operator.run("list", *kind, "--json", "--after", str(first[-1]["id"])).json
    assert [row["id"] for row in (*first, *rest)] == [1, 2, 3]


@pytest.mark.extended
def test_list_counts_what_matches(operator):
    for filters, count in (
        ("--channel room:r2", 1),
        ("--channel room --type room.created --newer-than 1h --error RED", 3),
        ("--older-than 2m", 0),
        ("--error RED", 6),
        ("--outbox", 3),
        ("--consumer mail", 1),
        ("--consumers --channel orders --error RED", 3),
        ("--consumers --type paid --older-than 2m", 0),
    ):
        assert operator.run("list", "--count", *filters.split()).out == f"{count}\n", filters


def test_list_and_errors_cover_both_kinds(operator):
    assert [row[:2] for row in operator.run("list").rows[1:]] == [
        *[["(outbox)", "-"]] * 3, ["billing", "1"], ["billing", "2"], ["mail", "3"],
    ]  # fmt: skip
    assert sum(int(row[1]) for row in operator.run("errors").rows[1:]) == 6
    hint = operator.run("list", "--limit", "3").err
    assert "Add --outbox --after 3 for the next page, or --count. Add --consumers" in hint
    assert "Add --consumers --after 1 " in operator.run("list", "--limit", "4").err


@pytest.mark.parametrize("command", ["replay", "discard", "replay --out-of-order"])
def test_all_without_a_kind_only_prints_both_counts(operator, command):
    before = operator.statuses(OUTBOX), operator.statuses(CONSUMERS)
    answer = operator.run(*command.split(), "--all", "--yes", "--channel", "room")
    assert (answer.code, answer.out) == (2, "outbox 3\nconsumers 0\n")
    assert (operator.statuses(OUTBOX), operator.statuses(CONSUMERS)) == before


def test_an_event_id_selects_its_only_dead_letter_of_either_kind(operator):
    of_mail = str(uuid.UUID(int=3))
    assert ["consumer", "mail"] in operator.run("show", of_mail).rows
    assert operator.run("replay", of_mail, "--outbox").code == 1
    assert operator.run("replay", of_mail, operator.events[0], "1").out == "replayed 3\n"
    assert operator.statuses(CONSUMERS)[:3] == ["PENDING", "DEAD_LETTER", "PENDING"]
    assert "skipped 1 event: already replayed by " in operator.run("replay", of_mail).err


@pytest.mark.extended
@pytest.mark.parametrize("command", ["show", "replay", "discard --yes"])
def test_an_event_id_with_several_dead_letters_is_refused(operator, command):
    event_id = operator.events[0]
    for number, consumer in ((5, "billing"), (6, "mail")):
        add_consumer_dead_letter(operator.engine, number, consumer=consumer, event_id=uuid.UUID(event_id).bytes)
    before = operator.statuses(OUTBOX), operator.statuses(CONSUMERS)
    answer = operator.run(*command.split(), event_id)
    assert answer.code == 1
    assert "(5 for billing, 6 for mail), or add --outbox" in answer.err
    assert (operator.statuses(OUTBOX), operator.statuses(CONSUMERS)) == before
    for option in (["--outbox"], ["--consumer", "mail"]):
        assert operator.run(*command.split(), event_id, *option).code == 0
    assert operator.statuses(CONSUMERS)[4] == "DEAD_LETTER"


@pytest.mark.extended
def test_a_discard_names_its_letter_and_skips_it_if_it_changes_at_the_prompt(operator, monkeypatch):
    questions = []

    def fail_again(question, yes):
        questions.append(question)
        execute(operator.engine, "UPDATE zzol_inbox_dead_letter SET updated_at = '2999-01-01 00:00:00.000000'")

    monkeypatch.setattr("zzol_relay.cli.dead_letters.confirm", fail_again)
    answer = operator.run("discard", "3")
    assert questions == [f"{uuid.UUID(int=3)}: paid in 'orders:o3' for mail\nPermanently discard 1 dead letter?"]
    assert (answer.code, answer.out) == (1, "discarded 0\n")
    assert "failed again since the preview" in answer.err


@pytest.mark.extended
def test_a_number_from_the_list_of_the_outbox_gets_a_warning_before_the_question(operator):
    unconfirmed = operator.run("discard", "1")
    assert unconfirmed.code == 2
    assert "To select the outbox dead letter in row 1, give its event ID" in unconfirmed.err
    operator.run("discard", "--all", "--outbox", "--yes")
    assert "row numbers select" not in operator.run("discard", "1", "--yes").err


@pytest.mark.extended
def test_a_number_with_a_filter_is_not_only_sent_to_all(operator):
    answer = operator.run("replay", "3", "--consumer", "mail")
    assert answer.code == 2
    assert "leave out" in answer.err


@pytest.mark.extended
@pytest.mark.parametrize("command", ["list", "errors", "replay --all --yes", "discard --all --yes"])
def test_a_mistyped_consumer_leads_to_those_that_have_dead_letters(operator, command):
    assert "Consumers with dead letters: billing, mail." in operator.run(*command.split(), "--consumer", "mial").err
    assert "Consumers with dead letters" not in operator.run(*command.split(), "--consumer", "mail").err
    operator.run("discard", "--all", "--consumers", "--yes")
    assert "Consumers with dead letters" not in operator.run(*command.split(), "--consumer", "mail").err


@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables")
def test_the_notes_on_consumers_work_on_a_server(engine, database_url, redis_server):
    add_consumer_dead_letter(engine, 7)
    operator = Operator(engine, {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url})
    assert ["id", "7"] in operator.run("show", str(uuid.UUID(int=7))).rows
    assert "Consumers with dead letters: billing." in operator.run("list", "--consumer", "Billing").err


@pytest.mark.extended
@pytest.mark.regular
def test_show_prints_the_payload_only_on_request(operator):
    event_id = operator.events[0]
    plain = operator.run("show", event_id)
    assert ["event_id", event_id] in plain.rows
    assert ["waiting_behind", "0"] in plain.rows
    assert ["payload", '{"host":"4nn"}'] in operator.run("show", event_id, "--payload").rows
    assert operator.run("show", event_id, "--json", "--payload").json["payload"] == {"host": "4nn"}
    of_consumer = operator.run("show", "1")
    assert ["consumer", "billing"] in of_consumer.rows
    assert operator.run("show", "2", "--json", "--payload").json["fields"] == {"data": "4nn", "id": r"\xff"}
    assert "4nn" not in plain.out + of_consumer.out + operator.run("show", event_id, "--json").out


@pytest.mark.extended
def test_show_fails_for_other_ids(operator):
    for id, error in (
        (operator.events[3], "is PENDING, not a dead letter"), (str(uuid.uuid4()), "does not exist"),
        ("4", "4 is DISCARDED, not a dead letter"), ("9", "9 does not exist"),
    ):  # fmt: skip
        answer = operator.run("show", id)
        assert (answer.code, answer.out) == (1, "")
        assert error in answer.err


@pytest.mark.extended
def test_replay_and_discard_ignore_rows_that_are_not_dead_letters(operator):
    for table, ids in ((OUTBOX, operator.events), (CONSUMERS, ["1", "2", "3", "4"])):
        last = operator.statuses(table)[3]
        replayed = operator.run("replay", ids[0], ids[3], ids[0])
        assert (replayed.code, replayed.out) == (0, "replayed 1\n")
        assert "skipped 1 event: " in replayed.err
        assert operator.run("replay", ids[3]).code == 1
        refused = operator.run("discard", ids[1])
        assert refused.code == 2, "there is no terminal to ask for confirmation"
        assert "--yes" in refused.err
        assert operator.run("discard", "--yes", ids[1]).out == "discarded 1\n"
        assert operator.statuses(table) == ["PENDING", "DISCARDED", "DEAD_LETTER", last]
    audit = operator.run("audit").rows
    assert [row[2:] for row in audit[1:4]] == [
        ["consumer-discard", "1", "2 (in orders:o2): 1 invalid for billing"],
        ["consumer-replay", "0", "4; 1 skipped"],
        ["consumer-replay", "1", f"{uuid.UUID(int=1)} (in orders:o1): 1 paid for billing; 1 skipped"],
    ]
    assert audit[4][2:] == ["discard", "1", f"{operator.events[1]} (in room:r1): 1 room.created"]


@pytest.mark.extended
@pytest.mark.parametrize(("command", "status"), [("replay", "PENDING"), ("discard", "DISCARDED")])
@pytest.mark.parametrize(
    ("table", "filters", "rest"),
    [(OUTBOX, "--outbox --channel room:r2", "--outbox"), (CONSUMERS, "--consumer mail --error red", "--consumers")],
    ids=["outbox", "consumers"],
)
def test_all_that_match(operator, command, status, table, filters, rest):
    refused = operator.run(command, "--all", *filters.split())
    assert (refused.code, refused.out) == (2, ""), "there is no terminal to ask for confirmation"
    assert operator.run(command, "--all", *filters.split(), "--yes").out == f"{command}ed 1\n"
    assert operator.statuses(table)[:3] == ["DEAD_LETTER", "DEAD_LETTER", status]
    assert operator.run(command, "--all", *rest.split(), "--yes").out == f"{command}ed 2\n"
    nothing = operator.run(command, "--all", *rest.split())
    assert (nothing.code, nothing.out) == (1, f"{command}ed 0\n")


@pytest.mark.extended
def test_a_terminal_asks_for_confirmation_with_the_count(operator):
    arguments = ("dead-letters", "discard", "--all", "--outbox", "--channel", "room")
    code, screen = run_on_a_terminal(*arguments, answer="y", **operator.env)
    assert code == 0
    assert "Permanently discard 3 dead letters (channel room)? [y/N]" in screen
    assert "discarded 3" in screen
    assert "3/3" in screen, "a progress bar"
    assert "failed_before" in operator.run("audit", "--json").json[0]["detail"]["filter"], "only what was confirmed"


@pytest.mark.extended
@pytest.mark.parametrize("command", ["replay", "discard"])
def test_the_history_of_an_event_has_no_action_that_left_it_alone(operator, command):
    dead, pending = operator.events[0], operator.events[3]
    operator.run(command, "--yes", pending, dead)
    operator.run(command, "--yes", pending)

    def actions(event_id):
        return [entry["action"] for entry in run_cli("find", event_id, "--json", **operator.env).json["audit"]]

    assert actions(dead) == [command]
    assert actions(pending) == []
    rows = operator.run("audit").rows[1:]
    assert [[*row[2:4], row[4][:36]] for row in rows] == [[command, "0", pending], [command, "1", dead]]


@pytest.mark.extended
def test_audit_shows_the_filter_and_the_events(operator):
    operator.run("discard", "--all", "--outbox", "--error", "red", "--yes")
    (entry,) = operator.run("audit", "--json").json
    assert (entry["action"], entry["affected"]) == ("discard", 3)
    assert (entry["detail"]["filter"], entry["detail"]["event_ids"]) == ({"error": "red"}, operator.events[:3])
    assert entry["detail"]["letters"] == [{"consumer": "", "type": "room.created", "cause": "", "count": 3}]
    (_, row) = operator.run("audit", "--limit", "1").rows
    what = f'{{"filter":{{"error":"red"}}}} {operator.events[0]} and 2 more (first in room:r0): 3 room.created'
    assert row[2:] == ["discard", "3", what]


@pytest.mark.extended
def test_a_terminal_shows_filters_in_words(operator):
    arguments = ("dead-letters", "discard", "--all", "--outbox", "--newer-than", "100m", "--error", "red")
    _, screen = run_on_a_terminal(*arguments, answer="y", **operator.env)
    assert '3 dead letters (error contains "red", newer than 1 h 40 min)?' in screen
    _, screen = run_on_a_terminal("dead-letters", "audit", answer="", **operator.env)
    assert "newer than 1 h 40 min, failed before 20" in screen


def test_the_help_states_the_order_of_consumer_dead_letters(operator):
    add_consumer_dead_letter(operator.engine, 5, consumer="audit")
    assert [row["id"] for row in operator.run("list", "--consumers", "--json").json] == [5, 1, 2, 3]
    assert "then each consumer's" in " ".join(operator.run("list", "--help").out.split())
