"""The relay as a Django application. Add ``"zzol_relay.django"`` to ``INSTALLED_APPS``, and set ``ZZOL_RELAY``::

    with transaction.atomic():
        room = Room.objects.create(code="ABCD")
        record("room:ABCD", "created", {"host": "ann"})

To read the code, begin with ``events``. ``transactions`` joins Django's transaction, ``relays`` has the ``Relay`` of
this process, and ``config`` and ``databases`` read Django's settings.
"""

from zzol_relay.django.events import cancel, position, publish, record, record_all
from zzol_relay.django.relays import get_relay

__all__ = ["cancel", "get_relay", "position", "publish", "record", "record_all"]
