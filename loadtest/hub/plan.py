"""What a run of ``python -m loadtest rooms`` does."""

from __future__ import annotations

import dataclasses
import secrets
import time

import jwt

__all__ = ["Plan"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The options of the command; its help explains them."""

    targets: tuple[str, ...]
    stream: str
    rooms: int
    subscribers: int
    publishers: int
    rate: float
    size: int
    seconds: float
    drops: float
    patience: float
    protobuf: bool
    processes: int
    api: str
    api_key: str = dataclasses.field(repr=False)
    secret: str = dataclasses.field(repr=False)
    run_id: str = dataclasses.field(default_factory=lambda: secrets.token_hex(3))

    def channel(self, room: int) -> str:
        """A channel that neither real users nor other runs use."""
        return f"{self.stream}:load-{self.run_id}-{room}"

    def token(self, **claims: str) -> str:
        """A token in Centrifugo's format that outlasts the run. Empty without a secret."""
        return self.secret and jwt.encode({**claims, "exp": int(time.time() + self.seconds) + 3600}, self.secret)
