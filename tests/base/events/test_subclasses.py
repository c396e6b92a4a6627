"""A subclass of ``Event`` may give a field its value in a class attribute or a property."""

import copy
import dataclasses
import pickle

import pytest

from zzol_relay import Event, InboundEvent
from zzol_relay.base.events.event import entry_fields
from zzol_relay.base.events.event_defaults import complete


class PaidV2(Event):
    schema_version = 2


class Annotated(Event):
    schema_version: int = 2


class Slotted(Event):
    __slots__ = ()
    schema_version = 2


class SecondVersion:
    schema_version = 2


class Mixed(SecondVersion, Event):
    pass


class Inherited(PaidV2):
    pass


class Computed(Event):
    @property
    def schema_version(self):
        return 2 if "cents" in self.data else 1


@dataclasses.dataclass(frozen=True, kw_only=True)
class Declared(Event):
    schema_version: int = 2


@pytest.mark.parametrize("kind", [PaidV2, Annotated, Slotted, Mixed, Inherited, Computed, Declared])
def test_the_entry_has_the_version_of_the_class(kind):
    event = complete(kind("order:1", "paid", {"cents": 5}))
    fields = entry_fields(event, b"{}", "shop")
    assert fields[fields.index("schemaversion") + 1] == "2"
    assert copy.copy(event) == pickle.loads(pickle.dumps(event)) == event


@pytest.mark.parametrize(("kind", "given"), [(PaidV2, 3), (Declared, 3), (Declared, 1)])
def test_an_argument_wins_over_the_class(kind, given):
    assert kind("order:1", "paid", schema_version=given).schema_version == given
    assert kind.schema_version == 2


def test_a_class_may_name_its_type():
    class Paid(Event):
        type = "paid"

    assert [Paid("order:1", given).type for given in ("", None, "refunded")] == ["paid", "paid", "refunded"]


def test_a_subclass_of_an_inbound_event():
    class Received(InboundEvent):
        schema_version = 2

    required = {each.name: "" for each in dataclasses.fields(InboundEvent) if each.default is dataclasses.MISSING}
    assert Received(**required).schema_version == 2


def test_the_event_stays_frozen():
    with pytest.raises(dataclasses.FrozenInstanceError):
        PaidV2("order:1", "paid").schema_version = 3
