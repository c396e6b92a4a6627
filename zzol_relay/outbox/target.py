"""What an event can be recorded in. ``Relay`` names this type, and must not load the outbox for that."""

from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session, scoped_session

Target = Session | scoped_session[Any] | Connection
"""What you can pass to ``record()``."""
