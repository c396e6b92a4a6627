"""Read our entries of the ``TASKS`` setting. Each queue is a stream, and a task of the same name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from django.conf import settings

from zzol_relay.base.config.parsing.values import suggestion
from zzol_relay.base.errors import ConfigurationError

BACKEND = "zzol_relay.django.tasks.Backend"
DEFAULT = "default"
STREAM_DEFAULTS: dict[str, Any] = {"shards": 8, "groups": True}
"""Each worker process needs a shard of its own to get any of a queue's jobs."""
_OPTIONS = ("concurrency", "rate", "timeout", "max_attempts", "retry_delay", "retry_delay_max")


class Queue(NamedTuple):
    """``backend`` is its key in ``TASKS``, and ``options`` are arguments of the ``task`` decorator."""

    backend: str
    name: str
    options: Mapping[str, Any]

    @property
    def stream(self) -> str:
        return stream_of(self.backend, self.name)


def stream_of(backend: str, queue: str) -> str:
    return f"tasks.{queue}" if backend == DEFAULT else f"tasks-{backend}.{queue}"


def our_backends() -> dict[str, Mapping[str, Any]]:
    """Return our entries of ``TASKS``. A project may have an unrelated setting of that name."""
    setting = getattr(settings, "TASKS", None)
    entries = setting.items() if isinstance(setting, Mapping) else ()
    return {name: entry for name, entry in entries if isinstance(entry, Mapping) and entry.get("BACKEND") == BACKEND}


def queues() -> Iterator[Queue]:
    """Yield our queues. With ``"QUEUES": []``, Django accepts any name, and all jobs share the default queue."""
    for backend, entry in our_backends().items():
        if isinstance(entry.get("QUEUES"), str):
            raise ConfigurationError("TASKS: QUEUES must be a list; put [ and ] around its value")
        names = list(dict.fromkeys(entry.get("QUEUES") or [DEFAULT]))
        options = entry.get("OPTIONS", {})
        _check_options(options, names)
        for name in names:
            # Reusable apps don't expect a job to be repeated.
            yield Queue(backend, name, {"max_attempts": 1, **options.get(name, {})})


def _check_options(options: Mapping[str, Any], names: list[str]) -> None:
    for name, given in options.items():
        if name not in names or not isinstance(given, Mapping):
            raise ConfigurationError(
                f'TASKS: OPTIONS maps a queue to its options, as in {{"{names[0]}": {{"max_attempts": 3}}}};'
                f" check {name!r}. The queues are {', '.join(names)}"
            )
        for key in given.keys() - _OPTIONS:
            hint = suggestion(key, _OPTIONS) or f"; there are {', '.join(_OPTIONS)}"
            raise ConfigurationError(f"TASKS: the option {key!r} of the queue {name!r} is unknown{hint}")
        if given.get("max_attempts", 1) is None:
            raise ConfigurationError(f"TASKS: max_attempts of the queue {name!r} must be a whole number, 1 or more")
