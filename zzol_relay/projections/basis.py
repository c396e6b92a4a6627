"""Decides which copy of a projection all processes adopt after Redis has lost entries. No I/O.

Each process has applied a different part of the lost entries, so their copies (*states*) differ. A *basis* is the rank
of a copy, and the highest is the most complete.

A basis is the states' position at the loss. But if another loss follows at once, a process that has started
between the two has the same position, and has not loaded the better states yet. So then the position is appended, and
the earlier loss still decides.

A *position* is a Redis entry id. A basis is a flat tuple of such (milliseconds, counter) pairs, compared
lexicographically.
"""

from __future__ import annotations

from zzol_relay.base.events.entry_ids import entry_order

Basis = tuple[int, ...]

_CONVERGENCE_MS = 30_000
"""This long after a loss, all processes have loaded the best states."""
_MAX_BASIS_LENGTH = 32
_END_OF_TIME = 1 << 52


def from_nothing(began: str) -> Basis:
    """The basis of states without a snapshot, in an epoch that ``began`` at this id. Earlier epochs rank higher."""
    return (0, _END_OF_TIME - entry_order(began)[0])


def after_loss(basis: Basis, position: str, began: str) -> Basis:
    """The basis of states that leave an epoch at ``position``. That epoch ``began`` at this id ('' if unknown)."""
    at = entry_order(position)
    if began and at[0] - entry_order(began)[0] < _CONVERGENCE_MS and len(basis) < _MAX_BASIS_LENGTH:
        return (*basis, *at)
    return max(basis, at)


def after_gap(basis: Basis, position: str, now_ms: int) -> Basis:
    """The basis of states that have skipped entries after ``position``. It is higher, so all processes adopt them."""
    return (*max(basis[:_MAX_BASIS_LENGTH], entry_order(position)), now_ms, 0)


def furthest(basis: Basis) -> str:
    """The highest position that the states had at any loss."""
    milliseconds, number = max(zip(basis[::2], basis[1::2], strict=False), default=(0, 0))
    return f"{milliseconds}-{number}" if milliseconds else "0-0"
