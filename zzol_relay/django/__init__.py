"""The relay as a Django application. Add ``"zzol_relay.django"`` to ``INSTALLED_APPS``, and set ``ZZOL_RELAY``::

    with transaction.atomic():
        room = Room.objects.create(code="ABCD")
        record("room:ABCD", "created", {"host": "ann"})

To read the code, begin with ``events``. ``transactions`` joins Django's transaction, ``relays`` has the ``Relay`` of
this process, and ``config`` and ``databases`` read Django's settings. ``declarations`` has the types of events.

``consumers`` run in a ``handler_transaction``. ``asgi`` serves the hub, with ``handshakes``, ``hub_users``,
``sessions`` and ``logins``. Both use Django on ``threads`` of their own. ``dashboard`` is a view.
``replicas`` deals with routers that send reads elsewhere. ``channels`` is a layer for Django Channels, and ``callers``
finds the transaction of its calls.

``apps`` and ``models`` connect it to Django's signals: ``tables`` for ``migrate`` and ``flush``, and ``checks``.
``management`` has the commands. ``data`` turns Django's values into JSON, and ``testing`` helps your tests.
"""

from zzol_relay.django.asgi import with_hub
from zzol_relay.django.consumers import consumer
from zzol_relay.django.dashboard import dashboard_urls
from zzol_relay.django.declarations import declare
from zzol_relay.django.events import apublish, cancel, position, publish, record, record_all, record_at_commit
from zzol_relay.django.relays import get_relay

__all__ = [
    "apublish",
    "cancel",
    "consumer",
    "dashboard_urls",
    "declare",
    "get_relay",
    "position",
    "publish",
    "record",
    "record_all",
    "record_at_commit",
    "with_hub",
]
