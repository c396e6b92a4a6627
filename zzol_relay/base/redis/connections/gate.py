"""Cut one relay off from Redis, as ``app/admission.py`` does while another deployment has its streams.

The relay's parts get a ``redis_url`` that carries a ``Gate``. While the gate is closed, every connection made from that
URL fails as it would in an outage. No feature has to check the gate, and other relays in the process aren't affected.
"""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(slots=True)
class Gate:
    reason: str = ""
    """Why the gate is closed, or an empty string if it is open."""
    was_used: bool = False
    """Whether a connection was attempted. The test helpers clean up Redis only in that case."""


class GatedUrl(str):
    """A Redis URL whose connections work only while ``gate`` is open."""

    gate: Gate


def with_gate(url: str, gate: Gate) -> GatedUrl:
    gated = GatedUrl(url)
    gated.gate = gate
    return gated


def gate_of(url: str) -> Gate:
    """Return the URL's gate. A plain URL has one that is always open."""
    return url.gate if isinstance(url, GatedUrl) else Gate()
