"""What the hubs are told when a login ends, in all the ways in which projects are set up."""

import pytest
from django.contrib import auth
from django.contrib.auth.backends import ModelBackend
from django.contrib.auth.models import User, UserManager
from django.contrib.sessions.backends import file as file_sessions
from django.core import serializers
from django.db import connection, connections, models, transaction
from django.db.models import F
from django.test import override_settings

from tests.django.project import logins
from tests.django.project import settings as project_settings
from zzol_relay.django.sessions import SessionStoreError, user_of
from zzol_relay.hub.redis.directory import HubDirectory


class Customer(User):
    class Meta:
        app_label = "not_installed"
        proxy = True


@pytest.fixture
def database(sqlite_engine):
    return project_settings.database(sqlite_engine.url)


@pytest.fixture
def told(configure, database, monkeypatch):
    """The users whose connections the hubs were told to close."""
    configure({"default": database})
    logins.create_tables()
    users = []
    monkeypatch.setattr(HubDirectory, "announce", lambda self, order: users.append(order.user))
    return users


def save(user, **fields):
    vars(user).update(fields)
    user.save()


def load_inactive(user):
    user.is_active = False
    for loaded in serializers.deserialize("json", serializers.serialize("json", [user])):
        loaded.save()


WAYS = {
    "proxy saved": lambda user: save(Customer.objects.get(), is_active=False),
    "proxy deleted": lambda user: Customer.objects.get().delete(),
    "proxies deleted": lambda user: Customer.objects.all().delete(),
    "queryset deleted": lambda user: User.objects.all().delete(),
    "expression": lambda user: save(user, is_active=~F("is_active")),
    "text": lambda user: save(user, is_active="False"),
    "update_or_create": lambda user: Customer.objects.update_or_create(pk=user.pk, defaults={"is_active": False}),
    "loaddata": load_inactive,
}


@pytest.mark.parametrize("way", WAYS)
def test_each_way_with_a_signal_is_told_once_after_the_commit(told, way):
    user = User.objects.create(username="ann")
    save(user, email="ann@example.org")
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        # A hook that fails must not cost the hubs their news.
        transaction.on_commit(lambda: 1 / 0)
        WAYS[way](user)
        assert told == []
    assert told == ["1"]


def test_a_child_model_with_a_key_of_its_own(told):
    class Employee(User):
        badge = models.IntegerField(primary_key=True)
        user = models.OneToOneField(User, models.DO_NOTHING, parent_link=True, related_name="+")

        class Meta:
            app_label = "not_installed"

    with connection.schema_editor() as editor:
        editor.create_model(Employee)
    employee = Employee.objects.create(username="ann", badge=77)
    assert told == []
    save(employee, is_active=False)
    assert told == ["1"]


class BackendWithBans(ModelBackend):
    def user_can_authenticate(self, user):
        return user.last_name != "banned"


def test_a_rule_of_the_backend_and_a_soft_deletion(told, monkeypatch):
    ann, bob = User.objects.create(username="ann"), User.objects.create(username="bob")
    with override_settings(AUTHENTICATION_BACKENDS=[f"{__name__}.BackendWithBans"]):
        save(ann, last_name="banned")
    everybody = UserManager.get_queryset
    monkeypatch.setattr(UserManager, "get_queryset", lambda self: everybody(self).exclude(last_name="deleted"))
    save(bob, last_name="stays")
    assert told == ["1"]
    save(bob, last_name="deleted")
    assert told == ["1", "2"]


def test_a_rollback_tells_nothing(told):
    user = User.objects.create(username="ann")
    with transaction.atomic():
        user.delete()
        transaction.set_rollback(True)
    transaction.atomic(User.objects.create)(username="bob")
    assert told == []


class ToMain:
    def db_for_read(self, model, **hints):
        return "main"

    db_for_write = db_for_read


def test_a_logout_with_an_empty_default_database(told, configure, database):
    configure({"default": {}, "main": database}, {"database": "main"}, DATABASE_ROUTERS=[ToMain()])
    auth.logout(logins.log_in("ann"))
    assert told == ["1"]
    with transaction.atomic(using="main"):
        auth.logout(logins.log_in("bob"))
        assert told == ["1"]
    assert told == ["1", "2"]


@pytest.mark.parametrize(
    "end",
    [auth.logout, lambda login: save(login.user, is_active=False), lambda login: login.user.delete()],
    ids=["logout", "off", "gone"],
)
def test_without_autocommit_the_hubs_are_told_at_the_real_commit(told, configure, database, end):
    login = logins.log_in("ann")
    configure({"default": database | {"AUTOCOMMIT": False}})
    end(login)
    assert told == []
    transaction.commit()
    assert told == ["1"]


def test_a_logout_with_sessions_in_the_cache_opens_no_database(told):
    with override_settings(SESSION_ENGINE="django.contrib.sessions.backends.cache"):
        login = logins.log_in("ann")
        connections.close_all()
        auth.logout(login)
    assert (told, connection.connection) == (["1"], None)


def test_a_file_of_a_session_that_cannot_be_read_is_no_logout(told, tmp_path, monkeypatch):
    folder = tmp_path / "sessions"
    folder.mkdir()
    monkeypatch.setattr(file_sessions.SessionStore, "_storage_path", str(folder), raising=False)
    with override_settings(SESSION_ENGINE=file_sessions.__name__):
        key = logins.log_in("ann").session.session_key
        assert user_of(key).username == "ann"
        for wrong in ("a" * 32, "a" * 5000, "../../etc/hostname"):
            assert user_of(wrong).is_anonymous
        (file,) = folder.iterdir()
        file.unlink()
        # Root may read every file, but not a folder.
        file.mkdir()
        with pytest.raises(SessionStoreError, match="IsADirectoryError"):
            user_of(key)
        folder.rename(tmp_path / "away")
        with pytest.raises(SessionStoreError, match="FileNotFoundError"):
            user_of(key)


def test_many_deleted_users_wait_once_for_a_redis_that_is_unavailable(told, monkeypatch, caplog):
    def fail(self, order):
        told.append(order.user)
        raise TimeoutError

    monkeypatch.setattr(HubDirectory, "announce", fail)
    User.objects.bulk_create([User(username=str(number)) for number in range(5)])
    User.objects.all().delete()
    assert len(told) == 1
    assert "could not tell the hubs" in caplog.text
