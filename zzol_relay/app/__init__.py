"""Build, start and stop a relay's components, called *parts*.

1. ``relay``: the public API. Each method delegates to a part of the process.
2. ``process``: owns the parts and collects their loops, health problems and heartbeat fields. It starts and stops them
   in a fixed order, and rebuilds them after a fork or for a restart. ``base/part.py`` defines their interface.
3. ``deployment_view``: the deployment-wide state that the parts share: pauses, shard counts and the servers in use.
   ``shard_counts`` and ``declarations`` are two of its helpers. ``admission`` keeps a starting relay out of another
   deployment's streams.
4. ``realtime``: the part for direct events, subscriptions, hubs and projections. The other parts live in their feature
   packages.
5. ``forks``: detects when the process has been forked or monkey-patched.
6. ``internals``: gives the Django integration, the CLI, ``serve`` and ``testing`` access to a relay's ``Process``.
7. ``adapters``: code shared by the Socket.IO and Channels adapters. ``local_delivery`` delivers their events in tests.

The outbox runs on threads, so recording works in any server, with or without asyncio. Hubs, subscriptions and
projections run on the application's event loop.

To add a feature:

1. Create a package next to ``outbox``, with a design note in its ``__init__.py``. Define any tables in
   ``base/database/tables.py``, and add a migration.
2. If the feature has background loops, health problems or heartbeat fields, subclass ``Part`` and override what you
   need.
3. Construct the part in ``Process._build``, which runs again after a fork, and add it to ``_parts``. Pass it the
   ``ProcessContext`` from ``base/context.py``. To call back into the process, use the protocols in that module.
4. If the part needs starting or stopping, do that in ``Process._start_threads`` and ``Process._stop_parts``. Shutdown
   order matters. Consumers stop first, so that the events they record can still be published. Next, long-running loops
   are interrupted, the outbox flushes its queue, and the scheduler stops. Finally, the process deregisters and closes
   its connections.
5. Expose the feature through a ``Relay`` method.
6. Add the package to both the layers and the feature list of the import contracts in ``.importlinter``. List each
   import from another feature there, with a reason.
7. Put the tests in a folder of the same name under ``tests``, and add the package to the map in ``DESIGN.md``.
"""

from types import ModuleType
from typing import TYPE_CHECKING

from zzol_relay.base.lazy_names import load_on_first_use

if TYPE_CHECKING:
    from zzol_relay.app.relay import Relay

__all__ = ["Relay"]


def _module_with(name: str) -> ModuleType | None:
    if name != "Relay":
        return None
    import zzol_relay.app.relay as relay

    return relay


load_on_first_use(__name__, _module_with)
