"""Entries of the pre-release that stayed unconverted, because their tables were dropped. Consumers can read them."""

from __future__ import annotations

from collections.abc import Mapping

from zzol_relay.compat.channels import channel_of


def as_today(stream: str, fields: Mapping[str, bytes]) -> dict[str, bytes] | None:
    """The fields of an aggregate's event, with its channel as ``subject``. None for all other entries.

    The sequence is left out. The new tables count from 1 again, so it would make their events look stale.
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
