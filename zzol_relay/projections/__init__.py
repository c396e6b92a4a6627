"""Projections: state in memory that is computed from the events of a stream, and is the same in every process.

To read the code, begin with ``projection``. Each ``shard`` of it loads and saves its ``states``, which ``state_type``
turns into JSON, and fires their ``timers``. ``new_parts`` finds what has to be checked of a new state. ``gaps`` and
``basis`` say what happens if entries are trimmed or lost.
"""

from zzol_relay.projections.projection import Projection
from zzol_relay.projections.states import Change
from zzol_relay.projections.timers import Timer

__all__ = ["Change", "Projection", "Timer"]
