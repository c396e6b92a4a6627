"""Find a project's consumers in every process that starts a relay, so that it can announce them.

A web process runs no consumers, but it may be the first of a new release to record a new type of event.
"""

from __future__ import annotations

import functools
from importlib import import_module
from typing import TYPE_CHECKING

from django.apps import apps
from django.utils.module_loading import module_has_submodule

from zzol_relay.base.log import get_logger

if TYPE_CHECKING:
    from zzol_relay.consumers.consumer import Consumer

_log = get_logger("zzol_relay")


def discover_consumers(alias: str) -> list[Consumer]:
    """Return the consumers of a database. Unlike ``load_consumers``, this only logs a failed import."""
    from zzol_relay.django.consumers import declared

    for app in apps.get_app_configs() if apps.ready else ():
        _import_consumers(app.name)
    return [consumer for its_alias, consumer in declared.copy().values() if its_alias == alias]


@functools.cache
def _import_consumers(app: str) -> None:
    from zzol_relay.django.consumers import declared, redeclarable

    earlier = set(declared)
    try:
        if module_has_submodule(import_module(app), "consumers"):
            import_module(f"{app}.consumers")
    except Exception:
        # The application's own import may still succeed, for example if it enters a cycle of imports elsewhere.
        redeclarable.update(set(declared) - earlier)
        _log.exception("could not import an app's consumers.py, so its consumers aren't announced", extra={"app": app})
