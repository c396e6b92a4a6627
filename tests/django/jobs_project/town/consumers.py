from django.db import transaction

from town.models import Note
from zzol_relay import GiveUp, RejectedError
from zzol_relay.django import consumer, now, record, task


def note(text):
    Note.objects.create(text=text)


@consumer("room", stream="room", types=["said", "tick", "reset", "fail", "reject", "echo", "win", "rebuild"])
def room(event):
    note(f"{event.type} {event.sequence}")
    match event.type:
        case "said":
            transaction.on_commit(lambda: note(f"heard {event.data}"))
        case "tick":
            note(f"at {now(using='default'):%M:%S}")
            record(event.channel, "tick", at="10s", name="tick")
        case "fail" if not Note.objects.filter(text="fixed").exists():
            transaction.on_commit(lambda: note("never"))
            raise KeyError("gold")
        case "reject":
            raise RejectedError("no")
        case "echo":
            record(event.channel, "echo")
        case "win":
            record("room:board", "rebuild", at="5s", name="rebuild", replace=False)


def paid(event, result):
    if event.data == "confused":
        raise GiveUp("too late")
    note(result)


@task("pay", stream="room", types=["pay"], on_success=paid, on_give_up=lambda _, error: note(error), compensates=True)
def pay(event):
    if event.data == "closed":
        raise GiveUp("refused")
    return "paid"
