"""Django integration. Add ``"zzol_relay.django"`` to ``INSTALLED_APPS``, set ``ZZOL_RELAY``, then record events::

    with transaction.atomic():
        room = Room.objects.create(code="ABCD")
        record("room:ABCD", "created", {"host": "ann"})

To read the code, begin with ``events``. Throughout this package, a ``wrapper`` is a Django database connection (a
``DatabaseWrapper``), and an ``alias`` is its key in ``DATABASES``.

- Recording: ``transactions`` hooks into Django's transactions, ``declarations`` registers event types, and ``data``
  converts Django values to JSON.
- Setup: ``relays`` manages this process's relays, and ``config`` and ``databases`` read Django's settings. ``apps`` and
  ``models`` connect Django's signals.
- Consumers: ``consumers`` declares consumers and tasks. Handlers and callbacks run inside a ``handler_transaction``
  with an ``idle_limit``. ``tasks`` is the backend for ``django.tasks``, and ``queues`` reads its setting.
- Hub: ``asgi`` serves the hub, and authenticates clients with ``handshakes``, ``hub_users``, ``sessions`` and
  ``logins``. ``blocks`` bans users.
- Connections: ``threads`` cleans up connections on consumer and hub threads. ``replicas`` handles routers that send
  reads to a replica, and ``consistent_reads`` makes a state match its position.
- Django Channels: ``channels`` is the channel layer, and ``callers`` finds the transaction that a send belongs to.
- Tools: ``management`` contains the commands, ``tables`` supports ``migrate`` and ``flush``, ``checks`` adds system
  checks, ``dashboard`` is a view, ``testing`` provides test helpers, and ``clocks`` the test clocks. ``inline`` and
  ``inline_outbox`` run consumers in tests.
"""

from zzol_relay.django.asgi import with_hub
from zzol_relay.django.blocks import block, unblock
from zzol_relay.django.consumers import consumer, task
from zzol_relay.django.dashboard import dashboard_urls
from zzol_relay.django.declarations import declare
from zzol_relay.django.events import apublish, cancel, now, position, publish, record, record_all, record_now
from zzol_relay.django.relays import get_relay

__all__ = [
    "apublish",
    "block",
    "cancel",
    "consumer",
    "dashboard_urls",
    "declare",
    "get_relay",
    "now",
    "position",
    "publish",
    "record",
    "record_all",
    "record_now",
    "task",
    "unblock",
    "with_hub",
]
