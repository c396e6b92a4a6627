"""Declare a project's event types and queues. Declarations outlive relays, which follow the settings."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django.utils.module_loading import autodiscover_modules

from zzol_relay.base.errors import UnknownStreamError
from zzol_relay.django.config import configs
from zzol_relay.django.queues import queues
from zzol_relay.django.relays import event_types, update_declarations

if TYPE_CHECKING:
    from zzol_relay.consumers.consumer import Consumer

_declared_queues: list[str] = []


def declare(stream: str, /, **types: Any) -> None:
    """Declare all of a stream's event types, each with its Pydantic model. See ``Relay.declare`` for details.

    Call this from an app's ``ready()`` method, so that the types are declared in every process::

        def ready(self):
            declare("room", rolled=Rolled, joined=Joined)
    """
    streams = [name for config in configs().values() for name in config.streams]
    if stream not in streams:
        raise UnknownStreamError(stream, tuple(streams))
    event_types.declare(stream, types)
    update_declarations()


def declare_queues() -> None:
    """Declare a task for each of our queues in ``TASKS``, in place of those that an earlier setting had."""
    if not _declared_queues and not any(queues()):
        return
    from zzol_relay.django.consumers import declared, task

    while _declared_queues:
        declared.pop(_declared_queues.pop(), None)
    for queue in queues():
        # Other projects should not pay for importing the tasks framework.
        from zzol_relay.django.tasks import require_framework, run_job

        require_framework()
        task(queue.stream, stream=queue.stream, **queue.options)(functools.partial(run_job, queue))
        _declared_queues.append(queue.stream)


def load_consumers() -> Mapping[str, tuple[str, Consumer]]:
    """Return each consumer, task and queue with its database alias, after importing each app's ``consumers.py``."""
    from zzol_relay.django.consumers import declared

    autodiscover_modules("consumers")
    declare_queues()
    return declared
