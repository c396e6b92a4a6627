"""``manage.py zzol_worker``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zzol_relay.app import Relay
from zzol_relay.django.management.running import RunningCommand
from zzol_relay.django.relays import new_relay


class Command(RunningCommand):
    help = "Publish pending events, repair data loss and clean up until SIGTERM or SIGINT. You can run several workers."

    def make_relays(self, aliases: Sequence[str], options: dict[str, Any]) -> list[Relay]:
        return [new_relay(alias, worker=True) for alias in aliases]
