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
"""

from zzol_relay.app.relay import Relay

__all__ = ["Relay"]
