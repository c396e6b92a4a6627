"""Ban users as part of Django's transaction."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from django.conf import settings
from django.utils import timezone

from zzol_relay.app.internals import process_of
from zzol_relay.base.config.parsing.times import Moment
from zzol_relay.django.config import alias_of
from zzol_relay.django.relays import get_relay, running_relay
from zzol_relay.django.transactions import after_commit, atomic_connection, join_transaction
from zzol_relay.hub.blocks.change import LIFTED, User, checked_end, checked_key

if TYPE_CHECKING:
    from zzol_relay.hub.blocks.copier import BlockCopier


def block(user: User, channel: str | None = None, *, until: Moment | None = None, using: str | None = None) -> None:
    """Ban a user from one channel, or from all hubs, as part of the current ``transaction.atomic()`` block.

    ``user`` is the ID that the hub knows, such as ``account.pk``. By default, the block lasts until it is lifted.
    ``using`` defaults to the database of the channel's stream, or the first one in ``ZZOL_RELAY``. See ``Relay.block``.
    """
    if isinstance(until, datetime) and not settings.USE_TZ and timezone.is_naive(until):
        until = timezone.make_aware(until, timezone.get_default_timezone())
    alias = _alias_for(user, channel, using)
    _change(user, channel, checked_end(until, process_of(get_relay(alias)).clock()), alias)


def unblock(user: User, channel: str | None = None, *, using: str | None = None) -> None:
    """Lift a block as part of the current ``transaction.atomic()`` block."""
    _change(user, channel, LIFTED, _alias_for(user, channel, using))


def _alias_for(user: User, channel: str | None, using: str | None) -> str:
    stream = checked_key(user, channel)[1].partition(":")[0]
    return alias_of(using, stream) if stream else alias_of(using)


def _change(user: User, channel: str | None, ends: int, alias: str) -> None:
    with atomic_connection(alias) as wrapper:
        process = process_of(running_relay(alias))
        process.change_block(join_transaction(wrapper, process.outbox.recorder), user, channel, ends)
        after_commit(wrapper, _copy_soon, process.blocks)


def _copy_soon(copiers: Sequence[BlockCopier]) -> None:
    for copier in copiers:
        copier.copy_soon()
