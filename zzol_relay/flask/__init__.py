"""The extension for Flask and Flask-SQLAlchemy. docs/tutorials/existing-app.md is its guide."""

from zzol_relay.flask.emitter import Emitter
from zzol_relay.flask.extension import FlaskRelay

__all__ = ["Emitter", "FlaskRelay"]
