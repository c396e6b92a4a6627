import os

from django.db import transaction
from django.http import JsonResponse
from django.urls import path

from tests.django.project.shop.models import Order
from zzol_relay.django import record_now


def order(request, name):
    """Needs ATOMIC_REQUESTS."""
    Order.objects.create(name=name)
    event = record_now(f"room:{name}", "ordered", {"pid": os.getpid()})
    if name == "fails":
        raise ValueError("the view fails")
    return JsonResponse({"sequence": event.sequence, "pid": os.getpid()})


urlpatterns = [path("order/<name>", order), path("atomic/<name>", transaction.atomic(order))]
