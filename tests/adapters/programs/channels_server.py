"""A Django project that calls a channel layer from views, a signal and consumers."""

import logging
from contextlib import nullcontext

from asgiref.sync import async_to_sync
from channels.db import database_sync_to_async
from channels.generic.websocket import AsyncWebsocketConsumer, WebsocketConsumer
from channels.layers import get_channel_layer
from channels.routing import ProtocolTypeRouter, URLRouter
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import models, transaction
from django.db.models.signals import post_save
from django.dispatch import receiver
from django.http import HttpResponse
from django.urls import path

from tests.adapters.programs.steps import allow_crashes, running

logging.basicConfig()
allow_crashes()
wsgi = get_wsgi_application()


class Move(models.Model):
    id = models.AutoField(primary_key=True)


async def await_calls(layer, calls):
    for method, args, kwargs in calls:
        await getattr(layer, method)(*args, **kwargs)


def make_calls(calls):
    for method, args, kwargs in calls:
        async_to_sync(getattr(get_channel_layer(), method))(*args, **kwargs)


def save_move(calls):
    move = Move()
    move.calls = calls
    move.save()


@receiver(post_save, sender=Move)
def on_save(instance, **signal):
    make_calls(instance.calls)


def run_step(step, action=make_calls):
    with nullcontext() if step.mode == "direct" else transaction.atomic():
        action(step.calls)
        if step.mode == "rollback":
            transaction.set_rollback(True)


def run(number, action=make_calls):
    with running(number) as step:
        run_step(step, action)


def view(request, number, action):
    run(number, action)
    return HttpResponse()


class AsyncPlayer(AsyncWebsocketConsumer):
    async def connect(self):
        await self.channel_layer.group_add("everyone", self.channel_name)
        await self.accept()
        await self.send(self.channel_name)

    async def disconnect(self, code):
        await self.channel_layer.group_discard("everyone", self.channel_name)

    async def receive(self, text_data):
        with running(text_data) as step:
            if step.mode in ("native", "direct"):
                await await_calls(self.channel_layer, step.calls)
            else:
                await database_sync_to_async(run_step)(step)

    async def show(self, message):
        # Unlike JSON, this shows the type of each value.
        await self.send(repr(message))


class NativePlayer(AsyncPlayer):
    channel_layer_alias = "native"


class SyncPlayer(WebsocketConsumer):
    groups = ("everyone",)

    def connect(self):
        self.accept()
        self.send(self.channel_name)

    def receive(self, text_data):
        run(text_data)

    def show(self, message):
        self.send(repr(message))


urlpatterns = [
    path("view/<int:number>", view, {"action": make_calls}),
    path("signal/<int:number>", view, {"action": save_move}),
]
sockets = [
    path("async", AsyncPlayer.as_asgi()),
    path("native", NativePlayer.as_asgi()),
    path("sync", SyncPlayer.as_asgi()),
]
app = ProtocolTypeRouter({"http": get_asgi_application(), "websocket": URLRouter(sockets)})
