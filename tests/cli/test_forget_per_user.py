"""``zzol-relay forget-per-user``."""

import pytest

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from zzol_relay import Settings, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.effective_settings.sql import SettingsStore
from zzol_relay.hub.private_data.private_fields import PrivateFields

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_an_operator_ends_the_warning_about_a_removed_rule(make_relay, engine, database, database_url):
    def with_hub(name, per_user):
        relay = make_relay(engine, [Stream(name="room")], name=name)
        process_of(relay).deployment.settings_sync.add_hub(object(), {"room": per_user})
        process_of(relay).scheduler.stop(60)
        relay.beat()
        return relay

    def forget():
        return run_cli("forget-per-user", "room", "--by", "ann", ZZOL_DATABASE_URL=database_url)

    def advice():
        return [each.advice for each in new.diagnose() if each.name == "setting:streams.room.per_user"]

    store = SettingsStore(database, Settings())
    others = {"streams.chat.per_user": "drafts", "streams.chat.per_user_names": '["drafts"]', "on_dead_letter": "block"}
    store.store(store.read(), {"streams.room.per_user": "hands", **others})
    old = with_hub("old-hub", "hands")
    new = with_hub("new-hub", "")
    refused = forget()
    assert refused.code == 1
    assert "store it again: old-hub;" in refused.err

    old.stop()
    assert "zzol-relay forget-per-user room" in advice()[0]
    assert forget().code == 0
    assert advice() == []
    assert store.read().effective_settings.stored == others

    assert forget().code == 1
    (entry,) = AuditStore(database).page()
    assert (entry.actor, entry.action) == ("ann", "forget-per-user")
    assert entry.detail == {"stream": "room", "per_user": "hands"}


def test_a_renamed_field_stays_private_until_it_is_forgotten(make_relay, engine, database, database_url):
    def private_fields():
        process_of(relay).deployment.settings_sync.sync(with_redis=False)
        return PrivateFields(process_of(relay).database, relay.settings, list).of("room")

    for field in ("hands", "cards"):
        relay = make_relay(engine, [Stream(name="room")], name=field)
        process_of(relay).deployment.settings_sync.add_hub(object(), {"room": field})
        process_of(relay).scheduler.stop(60)
        relay.beat()
        store = SettingsStore(database, Settings())
        # This is what ten minutes of uptime store.
        assert store.store(store.read(), {"streams.room.per_user": field})
        if field == "hands":
            relay.stop()
    assert private_fields() == {"hands", "cards"}

    forgotten = run_cli("forget-per-user", "room", ZZOL_DATABASE_URL=database_url)
    assert (forgotten.code, '"hands"' in forgotten.out, "cards" in forgotten.out) == (0, True, False)
    assert private_fields() == {"cards"}
    assert store.read().effective_settings.stored["streams.room.per_user"] == "cards"
    assert run_cli("forget-per-user", "room", ZZOL_DATABASE_URL=database_url).code == 1
