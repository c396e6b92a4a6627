"""Builds the components (parts) of a relay, and starts and stops them.

1. ``relay``: the public API. Each method delegates to a part of the process.
2. ``process``: owns the parts, and asks each for its jobs, its problems and its share of the heartbeat. It starts and
   stops them in a fixed order, and makes them anew after a fork or for a restart. ``base/part.py`` defines a part.
3. ``deployment_view``: what all parts need to know of the deployment: pauses, numbers of shards, and its servers.
   ``shard_counts`` and ``declarations`` are two of its helpers.
4. ``realtime``: the part for direct events, subscriptions, hubs and projections. The other parts are in the folders of
   their features.
5. ``forks``: detects that the process was forked or monkey-patched.
6. ``internals``: gives Django, the commands, ``serve`` and ``testing`` access to the process of a relay.
7. ``adapters``: what the adapters for Socket.IO and Channels share.

The outbox runs in threads. The hub, subscriptions and projections run on the application's event loop. So recording
works in any server, with or without asyncio.

To add a feature:

1. Make a folder beside ``outbox``, with its design note in ``__init__.py``. Tables go into ``base/database/tables.py``,
   with a migration.
2. If it has jobs, problems or something to report, derive a class from ``Part``. Override only what you need.
3. Construct it in ``Process._build``, which runs again after a fork, and add it to ``_parts``. Pass it the
   ``ProcessContext`` of ``base/context.py``. If it must call the process back, use the protocols there.
4. If it must be started or stopped, write that into ``Process._start_threads`` and ``Process._stop_parts``. The order
   matters: consumers stop first, so that their events are still published. Then long jobs are interrupted, the outbox
   sends what is queued, and the jobs end. The process deregisters, and the connections close last.
5. Give users a method of ``Relay``.
6. Add the folder to the import contracts in ``pyproject.toml``: to the layers, and to the list of features. Name each
   import of another feature there, with its reason.
7. Put its tests into a folder of the same name in ``tests``, and add it to the map in ``DESIGN.md``.
"""

from zzol_relay.app.relay import Relay

__all__ = ["Relay"]
