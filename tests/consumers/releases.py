"""Small changes to an application, each as the series of releases that the manual asks for."""

import dataclasses
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

from tests.support.consumers import WRITE, order
from zzol_relay import Event, InboundEvent, Relay


class Paid(BaseModel):
    model_config = ConfigDict(extra="forbid")

    number: int
    method: Literal["card"] = "card"


class PaidWithNote(Paid):
    note: str = ""


class PaidInAnyWay(BaseModel):
    number: int
    method: Literal["card", "cash"] = "card"


class SecondPaid(BaseModel):
    serial: int

    @property
    def number(self) -> int:
        return self.serial


class Bonus(BaseModel):
    number: int


class Chat(BaseModel):
    number: int


def from_version_1(event: InboundEvent) -> InboundEvent:
    if event.type != "paid" or event.schema_version >= 2:
        return event
    return dataclasses.replace(event, data={"serial": event.data["number"]})


@dataclasses.dataclass(frozen=True)
class Release:
    """A version of the application. It records the types in ``records``, and its consumer has those in ``handles``."""

    records: tuple[str, ...] = ("paid", "chat")
    handles: tuple[str, ...] = ("paid",)
    reads: type[BaseModel] = Paid
    writes: type[BaseModel] = Paid
    extra_data: tuple[tuple[str, str], ...] = ()
    is_task: bool = False
    name: str = "billing"
    start: Literal["end"] | None = None

    def event(self, key: str, number: int, type_: str) -> Event:
        if type_ != "paid":
            return order(key, (Bonus if type_ == "bonus" else Chat)(number=number), type_)
        if self.writes is SecondPaid:
            return order(key, SecondPaid(serial=number), type_, schema_version=2)
        return order(key, self.writes(number=number, **dict(self.extra_data)), type_)

    def declare(self, relay: Relay) -> None:
        models: dict[str, Any] = {"paid": self.reads | self.writes, "chat": Chat, "bonus": Bonus}
        relay.declare("orders", **{type_: models[type_] for type_ in (*self.records, *self.handles)})
        wanted: Any = self.reads
        for type_ in self.handles[1:]:
            wanted |= models[type_]

        def apply(session, event: InboundEvent[wanted]):
            session.execute(WRITE, {"channel": event.key, "number": event.data.number})

        def call(event: InboundEvent[wanted]):
            return event.data.number

        def book(session, event, number):
            session.execute(WRITE, {"channel": event.key, "number": number})

        # In a real application, each release has these functions at the top level of the same module.
        apply.__qualname__ = "apply"
        call.__qualname__ = "call"
        options: dict[str, Any] = {"stream": "orders", "start": self.start, "versions": {"paid": 1}}
        if self.reads is SecondPaid:
            options |= {"versions": {"paid": 2}, "upcast": from_version_1}
        if self.is_task:
            relay.task(self.name, on_success=book, **options)(call)
        else:
            relay.consumer(self.name, **options)(apply)


_WITH_BONUS = {"records": ("paid", "chat", "bonus"), "handles": ("paid", "bonus")}

CHANGES: dict[str, list[dict[str, Any]]] = {
    "add a type in one release": [_WITH_BONUS],
    "rename": [{"name": "invoices"}],
    "add a type and become a task": [_WITH_BONUS | {"is_task": True}],
    "rename with only start": [{"name": "invoices", "start": "end"}],
    "rename in a pause": [{"name": "invoices", "start": "end"}],
    "add a type, consumers first": [{"handles": ("paid", "bonus")}, _WITH_BONUS],
    "handle a type, and then add one": [
        {"handles": ("paid", "chat")},
        _WITH_BONUS | {"handles": ("paid", "chat", "bonus")},
    ],
    "replace a type": [{"handles": ("paid", "chat")}, _WITH_BONUS],
    "add a field": [{"reads": PaidWithNote, "writes": PaidWithNote, "extra_data": (("note", "thanks"),)}],
    "add a value": [{"reads": PaidInAnyWay, "writes": PaidInAnyWay}, {"extra_data": (("method", "cash"),)}],
    "make a new version": [{"reads": SecondPaid}, {"writes": SecondPaid}],
    "become a task": [{"is_task": True}],
}
"""The fields that each of a change's releases replaces."""


def releases_of(change: str, first: Release) -> list[Release]:
    releases = [first]
    for fields in CHANGES[change]:
        releases.append(dataclasses.replace(releases[-1], **fields))
    return releases
