"""A preflight check: send one tap and one recorded event to a player on each target, and explain any failure."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Sequence

from zzol_relay.hub.wire.codes import CloseCode, ErrorCode
from zzol_relay.loadtest.errors import EntryError, PlanError, UnreachableError
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.plan import SOCKET_PATH, LoadPlan, redact_url
from zzol_relay.loadtest.sdk import PlayerError
from zzol_relay.loadtest.taps.player import ALTERED, Player, api_of
from zzol_relay.loadtest.taps.room_writer import RoomWriter

_MAY_NOT_PUBLISH = (ErrorCode.PERMISSION_DENIED, ErrorCode.METHOD_NOT_FOUND, ErrorCode.NOT_AVAILABLE)
_TRY_AGAIN = (ErrorCode.INTERNAL, ErrorCode.TOO_MANY_REQUESTS, 429, 503)
_NO_INPUTS = "103 permission denied"
"""The gateway's error for a read-only stream. Any other refusal comes from the game's own validation."""
_KEY = "ZZOL_TOKEN_KEY, --token-key or --config"


class _ForbiddenError(PlanError):
    pass


def first_try(plan: LoadPlan, writer: RoomWriter | None) -> tuple[LoadPlan, list[str]]:
    """Return the plan, adjusted to what the target allows, and notes on the changes. Raises ``PlanError``."""
    try:
        asyncio.run(_try(plan, writer))
    except _ForbiddenError as error:
        forbidden = f"Players may not publish in the stream {plan.stream!r} ({error})"
        takes_no_inputs = _NO_INPUTS in str(error)
    else:
        return plan, []
    if plan.api_key and (first := redact_url(plan.targets[0])).endswith(SOCKET_PATH):
        plan = dataclasses.replace(plan, api=f"http{first.removeprefix('ws').removesuffix(SOCKET_PATH)}/api")
        note = f"{forbidden}, so the taps go through the HTTP API at {plan.api}."
    elif writer and takes_no_inputs and plan.taps_are_optional:
        # This also changes the seat that recorded events use, which equals the number of publishers.
        plan = dataclasses.replace(plan, publishers=0)
        note = f"{forbidden}, so they only listen to recorded events. With ZZOL_API_KEY, taps go through the HTTP API."
    else:
        raise PlanError(
            f"{forbidden}. If your game validates its inputs, use a players file: zzol-relay loadtest players.py."
            ' Otherwise, choose a --stream that has publish = "user", set ZZOL_API_KEY to send taps through the HTTP'
            " API, or send only recorded events with --publishers 0 and ZZOL_DATABASE_URL."
        )
    asyncio.run(_try(plan, writer))
    return plan, [note]


async def _try(plan: LoadPlan, writer: RoomWriter | None) -> None:
    meter = Meter()
    api = api_of(plan)
    room = plan.total_rooms
    players = [Player(plan, room, seat, meter, api) for seat in range(len(plan.targets))]
    try:
        for player in players:
            try:
                await player.enter(gives_up=lambda failure: failure.code not in _TRY_AGAIN)
            except EntryError:
                raise _join_error(plan, player) from None
        if plan.publishers:
            await _tap(plan, players[0])
            cause = "Your publish callback must pass it on, and all targets must belong to one deployment."
            await _arrives(plan, players, meter, 0, "A tap was accepted", cause)
        if writer:
            writer.record(plan.channel(room), plan.message(plan.publishers, 0, time.monotonic()))
            cause = (
                "Check that a worker runs, that the stream is not paused, and that the database, table_prefix and"
                " key_prefix match the target's. To test without the database, pass --transactions 0."
            )
            await _arrives(plan, players, meter, plan.publishers, "A recorded event was committed", cause)
    finally:
        await asyncio.gather(*(player.leave() for player in players))
        if api:
            await api.close()
        # Wait for the background tasks in which the SDK closes its connections.
        if closing := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(closing, timeout=2.0)


async def _tap(plan: LoadPlan, player: Player) -> None:
    deadline = time.monotonic() + plan.patience
    while failure := await player.tap():
        if failure.code in _TRY_AGAIN and time.monotonic() < deadline:
            await asyncio.sleep(0.2)
        elif not plan.api and failure.code in _MAY_NOT_PUBLISH:
            raise _ForbiddenError(str(failure))
        elif plan.api and failure.code == 401:
            raise PlanError(f"The HTTP API at {redact_url(plan.api)} refuses the key. Check ZZOL_API_KEY or --api-key.")
        elif plan.api and failure.code in (0, 200, 403, 404, 405):
            raise PlanError(f"There is no HTTP API at {redact_url(plan.api)} ({failure}). Give its address with --api.")
        elif failure.code in (*_TRY_AGAIN, 0):
            raise UnreachableError(
                f"The server isn't accepting taps ({failure}). Check its log and 'zzol-relay status'."
            )
        else:
            raise PlanError(
                f"The server refuses a tap ({failure}). Check --size, and what your publish callback accepts."
                " --publishers 0 sends only recorded events. If your game validates its inputs, use a players"
                " file: zzol-relay loadtest players.py"
            )


async def _arrives(plan: LoadPlan, players: Sequence[Player], meter: Meter, seat: int, what: str, cause: str) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(plan.patience):
            while not (all(player.received[seat].numbers for player in players) or meter.errors[ALTERED]):
                await asyncio.sleep(0.01)
    if waiting := [player for player in players if not player.received[seat].numbers]:
        if meter.errors[ALTERED]:
            raise PlanError(
                f"{what}, but arrived with different data. Your publish and render callbacks must not change it."
            )
        raise PlanError(
            f"{what}, but did not reach {redact_url(waiting[0].target)} within {plan.patience:g} s. {cause}"
        )


def _join_error(plan: LoadPlan, player: Player) -> PlanError:
    failure, target = player.failure or PlayerError("no answer"), redact_url(player.target)
    match failure.code:
        case CloseCode.INVALID_TOKEN | ErrorCode.PERMISSION_DENIED if not plan.secret:
            advice = f"The server requires tokens. Provide its token key with {_KEY}."
        case CloseCode.INVALID_TOKEN:
            advice = f"The server rejected the token. Check {_KEY}, and also token_audience and token_issuer."
        case ErrorCode.TOKEN_EXPIRED:
            advice = "This machine's clock is far behind the server's."
        case ErrorCode.UNKNOWN_CHANNEL:
            advice = f"The server has no stream {plan.stream!r}. Choose one of its streams with --stream."
        case ErrorCode.PERMISSION_DENIED:
            advice = f"Let tokens subscribe to channels such as {plan.channel(0)}, or choose another --stream."
        case code if code in _TRY_AGAIN or code in (502, 504):
            return UnreachableError(f"{target} refused the player ({failure}). It is full, overloaded or not ready.")
        case 0:
            return UnreachableError(f"{target} does not answer ({failure}). Start the server, or check --target.")
        case code if 200 <= code < 500 and "HTTP" in str(failure):
            advice = f"Check the path in --target. 'zzol-relay serve' uses {SOCKET_PATH}."
        case _:
            advice = "Check --target, --stream and the key, and look at the server's log."
    return PlanError(f"{target} refused the player ({failure}). {advice}")
