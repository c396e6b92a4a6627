"""Events, errors and results that one release pickles load in the other, as between Celery workers in a deploy."""

import pickle
import pydoc

import pytest

from tests.support.processes import ROOT
from tests.support.releases import check_out
from zzol_relay import Entry, Event, InboundEvent, RejectedError, Settings
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat

pytestmark = pytest.mark.upgrades

RELEASE = "662eb40"
THINGS = """
    import dataclasses, importlib, pickle, sys, uuid
    from datetime import UTC, datetime
    code, writer, file = sys.argv[1:]
    sys.path.insert(0, code)
    import zzol_relay
    from zzol_relay import Event, InboundEvent, Stream
    from zzol_relay.core import telemetry
    from zzol_relay.hub import ClientInfo
    assert zzol_relay.__file__.startswith(code)

    fields = {"event_id": uuid.UUID(int=1), "occurred_at": datetime(2026, 1, 1, tzinfo=UTC)}
    values = [
        Event("room:A", "rolled", {"points": 4}, sender=ClientInfo("c", "ann"), **fields),
        InboundEvent("room:A", "rolled", [1], entry_id="1-0", deliveries=2, **fields),
        telemetry.CircuitChanged(True, "down"),
        Stream(name="room", shards=2),
    ]
    errors = [zzol_relay.RejectedError("no"), zzol_relay.BrokerUnavailableError("down")]
    # Release 1.1 cannot load its own pickles of these, because their constructors do not take the message.
    with_fields = [
        zzol_relay.InvalidEventError("type", "is empty"),
        zzol_relay.PayloadTooLargeError(2, 1),
        zzol_relay.UnknownStreamError("rom", ("room",)),
        zzol_relay.SequenceError("room:A", 1, 2),
        zzol_relay.RequestTimeoutError("id", "ask", 1.0, None),
        zzol_relay.TooManyRequestsError("id", "too many"),
        zzol_relay.ForbiddenTransitionError("order", "paid", "paid"),
    ]
    if not writer.endswith("release"):
        errors += with_fields
"""
DUMP = """
    def subclasses(base):
        return [base, *(each for child in base.__subclasses__() for each in subclasses(child))]

    def is_of_the_release(cls):
        return writer.endswith("release") or cls.__name__ in open(file + ".names").read().split()

    zzol_relay.Relay(f"sqlite:///{file}.db", redis_url="redis://127.0.0.1:1")
    public = [getattr(module, name) for module in (zzol_relay, telemetry) for name in module.__all__]
    classes = {each for each in (*public, *subclasses(zzol_relay.RelayError)) if isinstance(each, type)}
    # The relay catches this one itself.
    classes = [each for each in classes if each.__name__ != "ScheduledEventError" and is_of_the_release(each)]
    with open(file + ".names", "w") as names:
        print(*(each.__name__ for each in classes), file=names)
    with open(file, "wb") as pickled:
        pickle.dump((values, errors, {each.__name__: each for each in classes}), pickled)
"""
LOAD = """
    with open(file, "rb") as pickled:
        their_values, their_errors, classes = pickle.load(pickled)
    assert their_values == values
    described = lambda error: (type(error), str(error), vars(error))
    assert list(map(described, their_errors)) == list(map(described, errors))
    assert all(cls.__name__ == name for name, cls in classes.items())
    assert all(cls is getattr(zzol_relay, name, cls) for name, cls in classes.items())
    print(len(classes))
"""


@pytest.mark.release
def test_pickles_load_in_both_directions(tmp_path, run_child):
    release = tmp_path / "release"
    release.mkdir()
    check_out(RELEASE, release)
    file = str(tmp_path / "pickle")
    for writer, reader in ((release, ROOT), (ROOT, release)):
        run_child(THINGS + DUMP, str(writer), str(writer), file).output()
        (classes,) = run_child(THINGS + LOAD, str(reader), str(writer), file).output()
        assert int(classes) > 90


@pytest.mark.parametrize("name", ["Heartbeat", "Standing", "ReportedMisfits"])
def test_a_pickled_heartbeat_names_its_classes_as_release_1_3_does(name):
    heartbeat = Heartbeat.read({"misfits": {"rooms": {"refused": 1}}})
    pickled = pickle.dumps(heartbeat, protocol=2)
    assert f"zzol_relay.base.deployment.sql.heartbeat\n{name}\n".encode() in pickled
    assert pickle.loads(pickled) == heartbeat


def test_tools_find_a_class_by_the_module_that_it_names():
    for cls in (Event, InboundEvent, Entry, Settings, RejectedError):
        assert pydoc.locate(f"{cls.__module__}.{cls.__name__}") is cls
