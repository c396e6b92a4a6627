"""Projections: state in memory that is computed from the events of a stream, and is the same in every process."""

from zzol_relay.projections.projection import Projection
from zzol_relay.projections.states import Change
from zzol_relay.projections.timers import Timer

__all__ = ["Change", "Projection", "Timer"]
