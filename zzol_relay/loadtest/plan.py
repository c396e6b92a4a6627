"""The options of a load test, and the timings, names and tokens derived from them."""

from __future__ import annotations

import dataclasses
import math
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

import jwt

from zzol_relay.base.config.settings import Settings
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.faults import Fault
from zzol_relay.loadtest.thresholds import Threshold

SOCKET_PATH = "/connection/websocket"
PORT = "{port}"
"""The placeholder in the user's command that starts the web server."""
API_CONNECTIONS = 50
"""Per process, if the taps (small client messages) go through the HTTP API."""

_SCHEMES = {"ws": "ws", "wss": "wss", "http": "ws", "https": "wss"}


def new_run_id() -> str:
    return secrets.token_hex(3)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OwnGame:
    """The user's shell commands. ``server`` has ``PORT``, and its WebSocket is at ``path``.

    ``workers`` are all other commands. One may be a backend that does not embed this library, such as a Node service.
    That is detected when it starts.
    """

    setup: tuple[str, ...]
    server: str
    workers: tuple[str, ...]
    path: str
    standard_faults: bool


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Private:
    """The temporary local deployment of a run without targets. ``database`` defaults to the first one installed."""

    servers: int | None = None
    database: Literal["mariadb", "mysql", "sqlite"] | None = None
    durable: bool = False
    """Whether clients recover missed events from the outbox, rather than from Redis."""
    faults: tuple[Fault, ...] = ()
    seed: int = 0
    game: OwnGame | None = None
    """Without it, the servers are those of ``zzol-relay serve``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LoadPlan:
    """The options of the command; its help explains them. ``players`` and ``publishers`` are those of one room."""

    targets: tuple[str, ...] = ()
    script: Path | None = None
    """The file that describes a player of the user's game."""
    private: Private = Private()
    stream: str = "room"
    rooms: int
    players: int
    publishers: int
    rate: float
    size: int
    seconds: float
    """The measured duration, after ramp-up and warm-up."""
    ramp_up: float = 0.0
    warm_up: int = 0
    """Seconds of full load between the ramp-up and ``seconds``. Thresholds ignore them."""
    thresholds: tuple[Threshold, ...] = ()
    drops: float
    """Disconnects per player per minute."""
    publishers_drop: bool = True
    taps_are_optional: bool = False
    """The user has not asked for taps by an option. So a read-only stream gets only outbox events."""
    transactions: float = 0.0
    """Transactions per second, each of which writes an outbox event."""
    patience: float
    """The player timeout in seconds, for joins, requests and missing events."""
    protobuf: bool = False
    processes: int = 1
    api: str = dataclasses.field(default="", repr=False)
    api_key: str = dataclasses.field(default="", repr=False)
    secret: str = dataclasses.field(default="", repr=False)
    claims: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Claims that are added to each token."""
    settings: Settings | None = None
    """The settings that name the database of the transactions."""
    environment: Mapping[str, str] | None = dataclasses.field(default=None, repr=False)
    """The environment of the test script, if the game runs in a private deployment."""
    run_id: str = dataclasses.field(default_factory=new_run_id)

    @property
    def clients(self) -> int:
        return self.rooms * self.players

    @property
    def measured_from(self) -> int:
        """The second of the load at which ``seconds`` begin. The processes report whole seconds."""
        return math.ceil(self.ramp_up) + self.warm_up

    @property
    def duration(self) -> float:
        """The seconds of the whole load, with its ramp-up."""
        return self.measured_from + self.seconds

    @property
    def initial_rooms(self) -> int:
        """The rooms that join before the load. A ramp-up has one too, so that a wrong setting shows at the start."""
        return 1 if self.ramp_up else self.rooms

    def start_of(self, room: int) -> float:
        """The second of the load at which this room joins."""
        return self.ramp_up * room / self.rooms

    def load_seconds(self, elapsed: float) -> float:
        """For how long the average room should have played after ``elapsed`` seconds."""
        return sum(max(0.0, elapsed - self.start_of(room)) for room in range(self.rooms)) / self.rooms

    @property
    def runs_until_recovered(self) -> bool:
        """Whether the user's players go on beyond ``seconds``, until the game is seen to work after the last fault."""
        return bool(self.private.game and self.private.faults)

    @property
    def prefix(self) -> str:
        """The beginning of its channels. Neither real users nor other runs use them."""
        return f"{self.stream}:load-{self.run_id}-"

    def channel(self, room: int) -> str:
        return f"{self.prefix}{room}"

    def user(self, room: int, seat: int) -> str:
        return f"load-{self.run_id}-{room}-{seat}"

    def message(self, seat: int, number: int, sent: float) -> dict[str, object]:
        """The data of a tap. ``seat`` is the sender's index; outbox events use the one after the last publisher."""
        return {"seat": seat, "number": number, "sent": sent, "pad": "x" * (self.size - 55)}

    def token(self, **claims: str) -> str:
        """A token in Centrifugo's format that outlasts the run. Empty without a secret."""
        expires = int(time.time() + self.duration) + 3600
        # HMAC pads a short key with zeros anyway. PyJWT would warn about it.
        key = self.secret.encode().ljust(64, b"\0")
        return self.secret and jwt.encode({**self.claims, **claims, "exp": expires}, key)


def socket_url(address: str) -> str:
    """The WebSocket URL of a server. An address without a path gets that of ``serve``. Raises ``PlanError``."""
    address = address.strip()
    try:
        parts = urlsplit(address if "://" in address else f"ws://{address}")
        if parts.scheme in _SCHEMES and parts.hostname and parts.port != 0:
            has_path = parts.path not in ("", "/") or (parts.path and parts.scheme.startswith("ws"))
            path = parts.path if has_path else SOCKET_PATH
            return parts._replace(scheme=_SCHEMES[parts.scheme], path=path, fragment="").geturl()
    except ValueError:
        pass
    raise PlanError(f"--target is not the address of a server; write it like ws://127.0.0.1:8000{SOCKET_PATH}")


def redact_url(url: str) -> str:
    """The URL without its login and its query, which may hold secrets."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
