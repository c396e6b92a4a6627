"""Lets an operator pause and resume consumers and streams."""

from __future__ import annotations

from builtins import list as list_of
from collections.abc import Callable, Iterable
from datetime import datetime

from zzol_relay.base.deployment.pauses import MAX_REASON, Pause, PauseKind
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.deployment.sql.pauses import PauseStore
from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.base.events.event import validate_name
from zzol_relay.dead_letters.api import process_user

OwnNames = Callable[[PauseKind], Iterable[str]]
"""Returns this process's consumer or stream names, which aren't in the database until its first heartbeat."""


class Pauses:
    """Pauses and resumes work in all processes. Available as ``relay.pauses``.

    A pause takes effect within about a second and lasts until you resume it::

        relay.pauses.pause("consumer", "billing", reason="the bank is down")
        relay.pauses.resume("consumer", "billing")

    A paused ``"consumer"`` finishes its work in progress, and its remaining events wait in Redis. While a ``"stream"``
    is paused, its recorded events wait in the outbox and ``publish()`` raises ``PausedError``. ``"all"`` pauses every
    consumer and every stream.
    """

    def __init__(self, store: PauseStore, instances: InstanceStore, own_names: OwnNames = lambda kind: ()) -> None:
        self._store = store
        self._instances = instances
        self._own_names = own_names

    def list(self) -> list_of[Pause]:
        """List the active pauses."""
        return self._store.all()

    def get(self, kind: PauseKind, name: str = "") -> Pause | None:
        """Return the pause of exactly this consumer or stream, or the pause of ``"all"``, if there is one."""
        _validate(kind, name)
        return next((pause for pause in self._store.all() if (pause.kind, pause.name) == (kind, name)), None)

    def names(self, kind: PauseKind) -> list_of[str]:
        """List the consumers or the streams that processes have declared."""
        others = {name for instance in self._instances.all() for name in instance.declares(f"{kind}s")}
        return sorted(others.union(self._own_names(kind)))

    def pause(
        self, kind: PauseKind, name: str = "", *, reason: str, actor: str | None = None, force: bool = False
    ) -> bool:
        """Pause a consumer, a stream or everything. Return False if it was already paused, and keep that pause.

        ``actor`` defaults to the user running this process.

        Raises ``ConfigurationError`` if no process declares ``name``, so that a typo doesn't go unnoticed. To pause
        something before its process starts, pass ``force=True``.
        """
        _validate(kind, name)
        reason = reason.strip()
        if not reason or len(reason) > MAX_REASON or not reason.isprintable():
            raise ConfigurationError(f"a pause needs a reason of one line, with up to {MAX_REASON} characters")
        if kind != "all" and not force:
            known = self.names(kind)
            if name not in known:
                raise ConfigurationError(
                    f"no running process declares the {kind} {name!r} (known: {', '.join(known) or 'none'});"
                    " check the name, or force the pause"
                )
        return self._store.add(kind, name, reason, actor or process_user())

    def resume(
        self, kind: PauseKind, name: str = "", *, actor: str | None = None, since: datetime | None = None
    ) -> bool:
        """Lift one pause. Returns False if there was none. Resuming ``"all"`` leaves the other pauses in place.

        To lift only a pause that you have seen, and not one that has replaced it, pass its ``since``.
        """
        _validate(kind, name)
        return self._store.remove(kind, name, actor or process_user(), since)


def is_same_request(pause: Pause | None, actor: str, reason: str) -> bool:
    """Return whether ``pause`` came from an identical request, as after a double click or a repeated command."""
    return pause is not None and (pause.actor, pause.reason) == (actor[:128], reason.strip())


def _validate(kind: str, name: str) -> None:
    if kind == "reshard":
        raise ConfigurationError(
            f"only 'zzol-relay reshard {name} SHARDS' lifts this pause; run it again if resharding was interrupted"
        )
    if kind not in ("consumer", "stream", "all") or (kind == "all") == bool(name):
        raise ConfigurationError("give 'consumer' or 'stream' with a name, or 'all' without one")
    try:
        validate_name(kind, name or kind)
    except InvalidEventError as error:
        raise ConfigurationError(str(error)) from None
