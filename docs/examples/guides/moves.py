"""docs/reference/django-reference.md explains this file."""

from django.db import transaction

from zzol_relay.django import record


def move(player, source, target):
    with transaction.atomic():
        # Change your models here.
        record(f"room:{source}", "left", {"player": player})
        record(f"room:{target}", "joined", {"player": player})
