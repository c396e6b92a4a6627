"""A subclass of ``Event`` may give a field its value in a class attribute or a property. It may be generic."""

import copy
import dataclasses
import pickle
from typing import Generic, TypeVar, get_args

import msgspec
import pytest

from zzol_relay import Event, InboundEvent, InvalidEventError
from zzol_relay.base.events.event import entry_fields
from zzol_relay.base.events.event_defaults import complete

pytestmark = pytest.mark.quick

K = TypeVar("K")
T = TypeVar("T")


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


def second_version(cls):
    cls.schema_version = 2
    return cls


@second_version
class Decorated(Event):
    pass


class Versioned(Event):
    def __init_subclass__(cls, version):
        super().__init_subclass__()
        cls.schema_version = version


class ByKeyword(Versioned, version=2):
    pass


@pytest.mark.parametrize(
    "kind", [PaidV2, Annotated, Slotted, Mixed, Inherited, Computed, Declared, Decorated, ByKeyword]
)
def test_the_entry_has_the_version_of_the_class(kind):
    event = complete(kind("order:1", "paid", {"cents": 5}))
    fields = entry_fields(event, b"{}", "shop")
    assert fields[fields.index("schemaversion") + 1] == "2"
    assert copy.copy(event) == pickle.loads(pickle.dumps(event)) == event


@pytest.mark.parametrize(("kind", "given"), [(PaidV2, 3), (PaidV2, 1), (Decorated, 3), (Declared, 3), (Declared, 1)])
def test_an_argument_wins_over_the_class(kind, given):
    assert kind("order:1", "paid", schema_version=given).schema_version == given
    assert kind.schema_version == 2


@pytest.mark.parametrize("kind", [Slotted, Computed])
def test_an_argument_that_cannot_win_is_refused(kind):
    assert kind("order:1", "paid", {"cents": 5}, schema_version=2).schema_version == 2
    with pytest.raises(InvalidEventError, match="read-only"):
        kind("order:1", "paid", {"cents": 5}, schema_version=3)


def test_a_copy_computes_its_properties_again():
    assert dataclasses.replace(Computed("order:1", "paid", {"cents": 5}), data={}).schema_version == 1


@pytest.mark.parametrize(("base", "required"), [(Event, {}), (InboundEvent, {"entry_id": "1-0"})])
def test_a_value_may_be_assigned_after_the_class_was_used(base, required):
    class Paid(base):
        pass

    assert Paid("order:1", "paid", **required).schema_version == 1
    Paid.schema_version = 2
    assert Paid("order:1", "paid", **required).schema_version == 2


def test_the_class_keeps_its_attributes_as_they_were_written():
    class Paid(Event):
        type = "paid"

    assert vars(Paid)["type"] == "paid"
    assert isinstance(vars(Computed)["schema_version"], property)


def test_a_slot_of_the_subclass_gets_the_argument_or_the_default():
    class Paid(Event):
        __slots__ = ("schema_version",)

    assert Paid("order:1", "paid").schema_version == 1
    assert Paid("order:1", "paid", schema_version=3).schema_version == 3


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


def test_generic_may_come_before_inbound_event():
    class Mine(Generic[T], InboundEvent):
        pass

    assert Mine("order:1", "paid", entry_id="1-0").type == "paid"
    assert get_args(Mine[int]) == (int,)


def test_generic_may_come_after_inbound_event():
    class Mine(InboundEvent[T], Generic[K, T]):
        pass

    assert Mine[str, int]("order:1", "paid", entry_id="1-0").type == "paid"
    assert Mine.__parameters__ == (K, T)


@pytest.mark.skipif(msgspec.__version__.startswith("0.21."), reason="it cannot convert to a types.GenericAlias")
def test_tools_find_the_type_variables_of_a_subclass():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Mine(InboundEvent[T]):
        extra: T

    fields = {"channel": "order:1", "type": "paid", "entry_id": "1-0", "extra": "5"}
    assert Mine.__parameters__ == (T,)
    assert msgspec.convert(fields, Mine[int], strict=False).extra == 5
