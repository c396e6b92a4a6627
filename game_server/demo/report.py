"""Format the demo's output for an 80-column terminal or a pipe."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.rule import Rule
from rich.table import Table
from rich.text import Text

from game_server.demo.bots import Bot
from game_server.demo.verdict import PathVerdict, Verdict

__all__ = [
    "conclusion",
    "dead_letter_act",
    "failed_act",
    "figures",
    "heading",
    "normal_act",
    "outage_act",
    "outage_rooms",
    "recovery_act",
    "second",
    "second_header",
    "servers",
    "sqlite_notice",
]

_MAX_ROOMS = 3


def servers(database: str, redis_version: str, urls: Sequence[str]) -> Text:
    """Introduce the demo, and describe the database, Redis and the game servers in use."""
    text = Text.assemble(
        ("zzol_relay demo\n", "bold"),
        'Bots play the party game "Who pays for the coffee?" through two failures.\n',
        "The demo then checks whether any event was lost, duplicated or reordered.\n\n",
        (f"Running {database}, Redis {redis_version} and {_count(len(urls), 'game server')}:", "dim"),
    )
    for url in urls:
        text.append(f"\n  {url}", "dim")
    if len(urls) > 1:
        text.append("\nEach room's players are spread across the servers.", "dim")
    return text


def sqlite_notice(wanted: bool) -> Text:
    """Warn that the demo is using SQLite instead of MySQL. ``wanted`` is true if the user asked for SQLite."""
    why = "as you requested" if wanted else "because neither MySQL nor MariaDB is on your PATH"
    return Text(
        f"Using SQLite, {why}.\nThis limits the demo to one game server. For MySQL, run: make demo DB=mysql\n",
        "bold yellow",
    )


def heading(title: str, *paragraphs: str) -> Group:
    """Format a section heading, followed by the paragraphs that introduce the section."""
    return Group(Text(), Rule(title, align="left", style="cyan", characters="─"), *map(Text, paragraphs))


def normal_act() -> Group:
    """Introduce the first act, and the two kinds of events."""
    return heading(
        "Act 1 of 4: Normal play",
        "Bots create rooms and play in them while everything is healthy.",
        "  New rooms and results are recorded events: they are saved in the database's",
        "  outbox table, then published to Redis. Moves are direct events: they go",
        "  straight to Redis.",
        "Watch how quickly rooms open and moves are confirmed (median for each second).",
    )


def outage_act(seconds: float) -> Group:
    """Introduce the second act, in which Redis is down for ``seconds``."""
    return heading(
        "Act 2 of 4: Redis crashes",
        f"Redis is down for {_count(seconds, 'second')}, so games stall, but new rooms still commit.",
        "Watch their events pile up in the outbox.",
    )


def recovery_act(lost: int, waiting: int) -> Group:
    """Introduce the third act. Redis has lost ``lost`` recorded events, and ``waiting`` are unpublished."""
    return heading(
        "Act 3 of 4: Redis restarts without its data",
        f"The relay resends the {_count(lost, 'recorded event')} that Redis lost, and publishes the"
        f" {_count(waiting, 'event')} waiting in the outbox.",
        "Watch the new rooms open, the outbox drain and the games resume.",
    )


def dead_letter_act() -> Group:
    """Introduce the fourth act."""
    return heading(
        "Act 4 of 4: A database write fails",
        "A game result can't be saved, so it is set aside as a dead letter.",
        "Watch it get saved exactly once after the cause is fixed.\n",
    )


def second_header() -> Text:
    """Return the column headings for the status lines that ``second`` produces."""
    return Text(
        "\n"
        "                      time to         time to    events    waiting\n"
        " elapsed  rooms   open a room  confirm a move  received  in outbox  Redis",
        "dim",
    )


def second(bots: Sequence[Bot], since: float, clock: float, unpublished: int, redis_up: bool) -> Text:
    """Format the per-second status line, covering what the bots received after ``since`` (Unix milliseconds)."""
    rooms = len({bot.code for bot in bots if bot.code})
    created = [delay for bot in bots for delay in _create_delays(bot, since)]
    inputs = [delay for bot in bots for delay in _input_delays(bot, since)]
    events = sum(received.at >= since and received.message["op"] == "event" for bot in bots for received in bot.log)
    text = Text(f"{clock:6.1f} s{rooms:7}")
    for delays, width in ((created, 14), (inputs, 16)):
        median = _percentile(delays, 0.5)
        text.append(("–" if median is None else f"{median:.1f} ms").rjust(width), "green" if delays else "dim")
    text.append(f"{events:10}", "green" if events else "dim")
    text.append(f"{unpublished:11}", "bold yellow" if unpublished else "dim")
    text.append("  up" if redis_up else "  down", "dim" if redis_up else "bold red")
    return text


def outage_rooms(hosts: Sequence[Bot], redis_back_at: float) -> Iterator[Text]:
    """Report how long the rooms created during the outage took to open."""
    opened = sorted(((at, host) for host in hosts if (at := _welcomed_at(host)) is not None), key=lambda pair: pair[0])
    waiting = sum(_was_told_to_wait(host) for host in hosts)
    rooms, told = _count(len(hosts), "room"), _count(waiting, "host")
    yield Text(f"\nBots created {rooms} during the outage, and the game told {told} to wait.")
    for at, host in opened[:_MAX_ROOMS]:
        yield Text(f"  Room {host.code} opened after {(at - host.requests[0].at) / 1000:.2f} s.", "green")
    if len(opened) > _MAX_ROOMS:
        yield Text(f"  … and {len(opened) - _MAX_ROOMS} more.", "dim")
    if opened:
        yield Text(
            f"  The last room opened {(opened[-1][0] - redis_back_at) / 1000:.2f} s after Redis was back.", "dim"
        )


def failed_act(problem: str) -> Text:
    """Explain why the dead letter act failed."""
    return Text(f"The dead letter act failed: {problem}", "bold red")


def figures(bots: Sequence[Bot], outage_hosts: Sequence[Bot]) -> dict[str, Any]:
    """Return latency percentiles in milliseconds, along with room and event counts."""
    return {
        "create_to_welcome_ms": _spread([d for b in bots if b not in outage_hosts for d in _create_delays(b, 0.0)]),
        "outage_create_to_welcome_ms": _spread([d for b in outage_hosts for d in _create_delays(b, 0.0)]),
        "input_to_done_ms": _spread([delay for bot in bots for delay in _input_delays(bot, 0.0)]),
        "rooms_in_outage": len(outage_hosts),
        "told_waiting": sum(_was_told_to_wait(host) for host in outage_hosts),
        "rooms": len({bot.code for bot in bots if bot.code}),
        "played": len({bot.code for bot in bots if bot.room.get("ended") == "played"}),
        "events": sum(received.message["op"] == "event" for bot in bots for received in bot.log),
    }


def conclusion(verdict: Verdict, measured: dict[str, Any]) -> Iterator[RenderableType]:
    """Yield the final report: the delivery and latency tables, any problems, and the verdict."""
    yield heading("Results", "The demo compared the database, Redis and what each bot received.\n")
    table = _table("events", "sent", "reached Redis", "delivered", "lost", "duplicated", "out of order")
    table.add_row("recorded", *_cells(verdict.outbox))
    table.add_row("direct", *_cells(verdict.direct))
    yield table
    yield Text()
    yield Text(f"The relay automatically resent {_count(verdict.repaired, 'recorded event')} that Redis had lost.")
    yield Text(f"The game refused {_count(verdict.refused, 'move')} during the outage (not counted as sent).")
    yield Text(f"The bots finished the game in {measured['played']} of {_count(measured['rooms'], 'room')}.")
    table = _table("latency in ms", "median", "p95", "p99", "samples")
    for name, key in (
        ("open a room", "create_to_welcome_ms"),
        ("open a room created during the outage", "outage_create_to_welcome_ms"),
        ("confirm a move", "input_to_done_ms"),
    ):
        spread = measured[key]
        shown = ["–" if spread[p] is None else f"{spread[p]:.1f}" for p in ("p50", "p95", "p99")]
        table.add_row(name, *shown, str(spread["count"]))
    yield Text()
    yield table
    yield Text()
    for problem in verdict.problems:
        yield Text(f"  {problem}", "red")
    if verdict.ok:
        yield Text("Delivery check passed: 0 events lost, 0 duplicated, 0 out of order.", "bold green")
        yield Text("Every recorded event in Redis came from a committed transaction.", "green")
        yield Text("The database, Redis and the bots agree on every game's result.", "green")
    else:
        yield Text(f"Delivery check failed: {', '.join(_faults(verdict))}.", "bold red")


def _faults(verdict: Verdict) -> list[str]:
    """Describe each kind of fault that occurred."""
    outbox, direct = verdict.outbox, verdict.direct
    kinds = (
        (outbox.lost + direct.lost, "event", "lost"),
        (outbox.duplicated + direct.duplicated, "event", "duplicated"),
        (outbox.out_of_order + direct.out_of_order, "case", "of events out of order"),
        (verdict.torn, "room", "saved only in part"),
        (verdict.ghosts, "event", "published without a commit"),
        (verdict.unsettled, "event", "still waiting in the outbox"),
        (verdict.differing, "difference", "between Redis and the database or the bots"),
        (verdict.turned_away, "bot", "unable to rejoin a room"),
    )
    return [f"{_count(number, noun)} {fault}" for number, noun, fault in kinds if number]


def _count(number: float, noun: str) -> str:
    return f"{number:g} {noun}" if number == 1 else f"{number:g} {noun}s"


def _table(first: str, *others: str) -> Table:
    table = Table(show_edge=False, pad_edge=False, header_style="bold")
    table.add_column(first)
    for name in others:
        table.add_column(name, justify="right", no_wrap=True)
    return table


def _cells(path: PathVerdict) -> list[Text]:
    faults = (path.lost, path.duplicated, path.out_of_order)
    return [
        *(Text(str(number)) for number in (path.expected, path.in_stream, path.delivered)),
        *(Text(str(number), "bold red" if number else "green") for number in faults),
    ]


def _spread(values: Sequence[float]) -> dict[str, float | int | None]:
    found = {name: _percentile(values, fraction) for name, fraction in (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))}
    return {"count": len(values)} | {name: None if value is None else round(value, 2) for name, value in found.items()}


def _percentile(values: Sequence[float], fraction: float) -> float | None:
    return sorted(values)[min(len(values) - 1, int(len(values) * fraction))] if values else None


def _welcomed_at(bot: Bot) -> float | None:
    return next((received.at for received in bot.log if received.message["op"] == "welcome"), None)


def _was_told_to_wait(bot: Bot) -> bool:
    return bot.told_to_wait


def _create_delays(bot: Bot, since: float) -> list[float]:
    at = _welcomed_at(bot)
    created = next((request for request in bot.requests if request.op == "create"), None)
    return [at - created.at] if at is not None and created is not None and at >= since else []


def _input_delays(bot: Bot, since: float) -> list[float]:
    return [
        request.answered - request.at
        for request in bot.requests
        if request.outcome == "done" and request.op in ("pick", "tap", "ready", "start") and request.answered >= since
    ]
