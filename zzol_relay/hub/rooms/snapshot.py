"""``Snapshot``: the state that the application gives to a client that cannot recover."""

from __future__ import annotations

import dataclasses
import enum
import re
from typing import Any

from zzol_relay.base.early.lazy_adapters import with_old_names

_ENTRY_ID = re.compile(r"[0-9]{1,20}-[0-9]{1,20}")


class _Sequence(enum.IntEnum):
    """Distinguishes a snapshot that names no sequence from one that has no recorded event yet."""

    UNKNOWN = 0

    def __repr__(self) -> str:
        return str(self.value)


# old_names.attach() wraps the constructor: old calls go to compat.hub.values.snapshot.
@with_old_names  # compat
@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a room, for a client that cannot recover.

    ``Snapshot(data)`` is right for state in memory that a subscription or a projection of this process keeps.
    ``Relay.snapshot()`` makes one from the database.

    Args:
        data: The state. The client gets it, and then every later event.
        id: The state has every entry of the shard up to this one, and no later one. By default that is the last entry
            that this process had read when the hub called you.
        sequence: The state also has all recorded events up to this one. Give it if you know it, also if it is 0:
            without it, the repair of a loss in Redis may need new snapshots.

    Raises:
        ValueError: ``id`` is not the id of an entry.
    """

    data: Any
    id: str | None = None
    sequence: int = _Sequence.UNKNOWN

    def __post_init__(self) -> None:
        if self.id is not None and not _ENTRY_ID.fullmatch(str(self.id)):
            raise ValueError(f"Snapshot.id must be the id of an entry, such as 1800000000000-0, not {self.id!r}")


def names_sequence(snapshot: Snapshot) -> bool:
    """Whether the application has said which recorded events the state has."""
    return snapshot.sequence is not _Sequence.UNKNOWN and snapshot.sequence is not None
