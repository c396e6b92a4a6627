"""Jobs for the tests of the ``django.tasks`` backend. ``calls`` has what they were given."""

import asyncio

from tests.django.job_setup import require_tasks
from tests.django.project.shop.models import Order
from zzol_relay import RetryLater

task = require_tasks().task
calls = []


@task(priority=50)
def plain(*args, **kwargs):
    calls.append((args, kwargs))
    return object()


@task
async def order(name):
    await asyncio.sleep(0)
    await Order.objects.acreate(name=name)


@task(takes_context=True)
def broken(context, secret):
    calls.append((context.attempt, context.task_result.id))
    raise KeyError(secret)


@task
def waits():
    raise RetryLater(after=600)


@task
def 보상():
    calls.append("보상")


def undecorated():
    calls.append("undecorated")
