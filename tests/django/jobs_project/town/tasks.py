import django
from django.db import transaction

from town.models import Note

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task
def note(text):
    Note.objects.create(text=text)


@task
async def note_async(text):
    await Note.objects.acreate(text=text)


@task
def chain():
    with transaction.atomic():
        transaction.on_commit(lambda: invoice.enqueue())


@task(queue_name="invoices")
def invoice():
    Note.objects.create(text="invoice")
