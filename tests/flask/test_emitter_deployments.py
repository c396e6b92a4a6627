"""``Emitter`` with a running relay: after a restart, and in applications without Socket.IO."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask
from flask_socketio import SocketIO, join_room
from flask_sqlalchemy import SQLAlchemy

from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.flask import Emitter, FlaskRelay

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


class Project:
    """Its relay is no worker, so the test decides when events are published."""

    def __init__(self, config):
        self.config = config
        self.db = SQLAlchemy()
        self.relay = FlaskRelay(self.db, [Stream(name="io")], worker=False)
        self.emitter = Emitter(self.relay, "io")
        self.socketio = SocketIO()
        self.socketio.on_event("connect", lambda auth: join_room("A"))
        self.apps = []

    def create_app(self, *, has_socketio=True):
        app = Flask(__name__)
        app.config.update(self.config)
        self.db.init_app(app)
        if has_socketio:
            self.socketio.init_app(app, async_mode="threading")
        self.relay.init_app(app)
        self.apps.append(app)
        return app

    def commit(self, app, call, *arguments, **options):
        with app.app_context():
            call(*arguments, **options)
            self.db.session.commit()

    def publish(self, app):
        with app.app_context():
            return self.relay.current.run_once()


@pytest.fixture
def make_project(engine, redis_server):
    projects = []

    def make():
        config = {"SQLALCHEMY_DATABASE_URI": engine.url, "ZZOL_REDIS_URL": redis_server.url, "ZZOL_MODE": "polling"}
        projects.append(Project(config))
        return projects[-1]

    yield make
    for project in projects:
        for app in project.apps:
            with app.app_context():
                project.relay.current.stop()
                project.db.engine.dispose()


def test_the_first_visitor_gets_nothing_that_was_committed_before_the_start(make_project):
    project = make_project()
    site = project.create_app()
    project.commit(site, project.emitter.server_emit, "stale")
    project.commit(site, project.emitter.close_room, "A")
    visitor = project.socketio.test_client(site)
    project.commit(site, project.emitter.server_emit, "new", to="A")
    assert project.publish(site) == 3
    wait_until(lambda: visitor.queue)
    assert [each["name"] for each in visitor.get_received()] == ["new"]


@pytest.mark.parametrize("shares_the_relay", [True, False])
def test_an_application_without_socketio_emits_and_logs_nothing(make_project, shares_the_relay, caplog):
    project = make_project()
    site = project.create_app()
    of_admin = project if shares_the_relay else make_project()
    admin = of_admin.create_app(has_socketio=False)
    visitor = project.socketio.test_client(site)
    admin.test_client().get("/")
    seen_by_admin = []
    with admin.app_context():
        process = of_admin.relay.current._process
    process.subscribe_in_background("io", lambda stream, entries: seen_by_admin.extend(entries), print)

    of_admin.commit(admin, of_admin.emitter.close_room, "B")
    of_admin.commit(admin, of_admin.emitter.emit, "notice", b"4", to="A")
    project.publish(site)
    wait_until(lambda: visitor.queue and len(seen_by_admin) == 2)
    assert visitor.get_received() == [{"name": "notice", "args": [b"4"], "namespace": "/"}]
    assert "listener" not in caplog.text


@pytest.mark.parametrize("shares_socketio", [True, False])
def test_two_applications_send_each_event_once(make_project, shares_socketio, caplog):
    project = make_project()
    admin = project.create_app()
    if not shares_socketio:
        project.socketio = SocketIO()
        project.socketio.on_event("connect", lambda auth: None)
    site = project.create_app()
    admin.test_client().get("/")
    visitor = project.socketio.test_client(site)

    def emit(*names):
        for name in names:
            project.commit(site, project.emitter.server_emit, name)
        project.publish(site)
        wait_until(lambda: names[-1] in [each["name"] for each in visitor.queue])

    seen_by_site = []
    with site.app_context():
        process = project.relay.current._process
    process.subscribe_in_background("io", lambda stream, entries: seen_by_site.extend(entries), print)
    emit("first", "second")
    wait_until(lambda: len(seen_by_site) == 2)
    with admin.app_context():
        project.relay.current.stop()
    emit("without the other application")
    received = [each["name"] for each in visitor.get_received()]
    assert received == ["first", "second", "without the other application"]
    assert "each event twice" not in caplog.text


def test_an_application_that_is_still_subscribing_holds_up_no_other(make_project, monkeypatch):
    project = make_project()
    admin, site = project.create_app(), project.create_app()
    with admin.app_context():
        process = project.relay.current._process
    is_subscribing, may_subscribe = threading.Event(), threading.Event()
    subscribe = process.subscribe_in_background

    def subscribe_slowly(*arguments, **keywords):
        is_subscribing.set()
        may_subscribe.wait(30)
        subscribe(*arguments, **keywords)

    monkeypatch.setattr(process, "subscribe_in_background", subscribe_slowly)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(admin.test_client().get, "/")
        try:
            assert is_subscribing.wait(30)
            visitor = project.socketio.test_client(site)
            project.commit(site, project.emitter.server_emit, "meanwhile")
            project.publish(site)
            wait_until(lambda: visitor.queue)
        finally:
            may_subscribe.set()
    assert [each["name"] for each in visitor.get_received()] == ["meanwhile"]


def test_a_client_that_was_connected_before_the_start_gets_what_waits_for_it(make_project):
    """In this order of the extensions, and without a connect handler, only a client's first event starts the relay."""
    project = make_project()
    site = project.create_app(has_socketio=False)
    socketio = SocketIO(site, async_mode="threading")
    socketio.on_event("hello", lambda: None)
    client = socketio.test_client(site)
    project.commit(site, project.emitter.server_emit, "news")
    client.emit("hello")
    assert project.publish(site) == 1
    wait_until(lambda: client.queue, timeout=10)
    assert [each["name"] for each in client.get_received()] == ["news"]
