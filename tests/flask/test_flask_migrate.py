"""What Alembic's autogenerate finds with the options that Flask-Migrate's ``env.py`` passes to it."""

from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from flask import Flask
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

from zzol_relay import Stream, migrate
from zzol_relay.flask import FlaskRelay


def test_autogenerate_ignores_the_relays_tables_and_keeps_the_users_hook(tmp_path):
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=f"sqlite:///{tmp_path}/game.db", ZZOL_TABLE_PREFIX="events_")
    db = SQLAlchemy(app)
    Migrate(app, db, include_name=lambda name, kind, parents: name != "hidden")
    FlaskRelay(db, [Stream(name="room")]).init_app(app)

    with app.app_context():
        migrate(db.engine, table_prefix="events_")
        with db.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE hidden (id INTEGER)")
            connection.exec_driver_sql("CREATE TABLE obsolete (id INTEGER)")
            context = MigrationContext.configure(connection, opts=app.extensions["migrate"].configure_args)
            changes = compare_metadata(context, db.metadata)
        db.engine.dispose()

    assert [(action, table.name) for action, table in changes] == [("remove_table", "obsolete")]
