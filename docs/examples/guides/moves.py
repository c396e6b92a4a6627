"""docs/reference/django-reference.md explains this file."""

from django.db import transaction

from zzol_relay import Event
from zzol_relay.django import record_all


def move(player, source, target):
    with transaction.atomic():
        # Change your models here.
        left = Event(f"room:{source}", "left", {"player": player})
        joined = Event(f"room:{target}", "joined", {"player": player})
        record_all([left, joined])
