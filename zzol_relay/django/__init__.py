"""Django integration. Add ``"zzol_relay.django"`` to ``INSTALLED_APPS``, set ``ZZOL_RELAY``, then record events::

    with transaction.atomic():
        room = Room.objects.create(code="ABCD")
        record("room:ABCD", "created", {"host": "ann"})

To read the code, begin with ``events``. Throughout this package, a ``wrapper`` is a Django database connection (a
``DatabaseWrapper``), and an ``alias`` is its key in ``DATABASES``.

- Recording: ``transactions`` hooks into Django's transactions, ``declarations`` registers event types, and ``data``
  converts Django values to JSON.
- Setup: ``relays`` manages this process's relays, and ``config`` and ``databases`` read Django's settings. ``apps`` and
  ``models`` connect Django's signals. Every ``manage.py`` command imports these, so they import the relay, consumers
  and the hub only on first use. ``preloading`` imports those in advance where that use must not wait.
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

from types import ModuleType
from typing import TYPE_CHECKING

from zzol_relay.base.lazy_names import load_on_first_use
from zzol_relay.django.blocks import block, unblock
from zzol_relay.django.dashboard import dashboard_urls
from zzol_relay.django.declarations import declare
from zzol_relay.django.events import apublish, cancel, now, position, publish, record, record_all, record_now
from zzol_relay.django.relays import get_relay

if TYPE_CHECKING:
    from zzol_relay.django.asgi import with_hub
    from zzol_relay.django.consumers import consumer, task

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


def _module_with(name: str) -> ModuleType | None:
    if name == "with_hub":
        import zzol_relay.django.asgi as asgi

        return asgi
    if name in ("consumer", "task"):
        import zzol_relay.django.consumers as consumers

        return consumers
    return None


load_on_first_use(__name__, _module_with)
