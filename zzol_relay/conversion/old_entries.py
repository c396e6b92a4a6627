"""Let consumers read pre-release entries that were never converted because their tables were dropped."""

from __future__ import annotations

from collections.abc import Mapping

from zzol_relay.conversion.channels import channel_of


def as_today(stream: str, fields: Mapping[str, bytes]) -> dict[str, bytes] | None:
    """Convert an old aggregate event's fields, setting ``subject`` to its channel. Return None for other entries.

    The sequence number is dropped. The new tables restart numbering at 1, so it would make new events look stale.
    """
    kind, slash, id = fields.get("subject", b"").partition(b"/")
    if not (kind and slash and id) or b":" in kind or id != fields.get("partitionkey"):
        return None
    try:
        channel = channel_of(stream, kind.decode(), id.decode())
    except UnicodeDecodeError:
        return None
    kept = {name: value for name, value in fields.items() if name not in ("partitionkey", "sequence")}
    return kept | {"subject": channel.encode()}
