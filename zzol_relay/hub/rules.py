"""What clients may do in each stream, and which stream a channel's name means.

A new rule is a field of ``Rules``. Give ``ServedStream`` in ``server/config.py`` the same field, for the file of
``zzol-relay serve``. Apply it in ``hub/commands.py`` or ``hub/membership.py`` if it concerns a client's commands, and
in ``hub/rooms`` if it concerns what clients get.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Set
from typing import Annotated, Literal, get_type_hints

from msgspec import Meta

from zzol_relay.base.config.parsing.values import choice, read
from zzol_relay.base.errors import ConfigurationError

Subscribers = Literal["nobody", "token", "user", "anyone", "backend"]
Publishers = Literal["nobody", "user", "anyone", "backend"]
Joins = Literal["off", "asked", "always"]
HistorySize = Annotated[int, Meta(ge=0, le=1_000_000)]

_COMMANDS = ("publish", "presence", "history")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """What clients may do in the channels of one stream.

    ::

        relay.hub("chat", tokens=tokens, rules={"chat": Rules(presence=True)})

    What you leave out is as for the whole hub.

    Raises:
        ConfigurationError: A value is invalid.
    """

    subscribe: Subscribers | None = None
    """Who may subscribe. If the hub has the callback ``subscribe``, that must agree too."""
    publish: Publishers | None = None
    """Which members may publish. The hub's ``publish`` gets what they send, and may still refuse it."""
    presence: bool | None = None
    """Whether clients may ask who is there."""
    joins: Joins | None = None
    """Which members get joins and leaves. With ``presence`` the default is ``asked``, and otherwise ``off``."""
    record_joins: str | None = None
    """The stream in which joins and leaves are recorded as events, also if this server is killed."""
    history: HistorySize | None = None
    """The maximum number of publications that a client can recover, or find in the history. At most 1,000,000."""
    without_subscription: Collection[str] = ()
    """Which of ``publish``, ``presence`` and ``history`` a client may use without subscribing. It must pass the rule
    ``subscribe``, by default with its token. The callback ``subscribe`` is not asked."""
    show_sender: bool = False
    """Whether clients get the sender of an event as ``info``."""
    binary: bool | None = None
    """Whether clients may send any bytes. The callbacks then get all their data as ``bytes``."""
    personal: bool = False
    """Whether the channel ``STREAM:#42`` belongs to the user 42. The server subscribes the user to it, and nobody else
    can enter it."""
    private_prefix: str = ""
    """A channel whose key begins with it also needs a token that allows it, whatever ``subscribe`` says."""
    per_user: str | None = None
    """The field of the data that is an object by user. Each client gets only the entry of its own user. A hub without
    this rule sends all entries, also those of the past, so never remove it from a stream."""

    def __post_init__(self) -> None:
        if isinstance(self.per_user, str) and not self.per_user.strip():
            # It must not pass for "no rule": the clients would get all secrets.
            raise ConfigurationError('per_user needs the name of a field, such as "hands"')
        field_types = get_type_hints(Rules, include_extras=True) | {"without_subscription": tuple[str, ...]}
        for name, field_type in field_types.items():
            value = getattr(self, name)
            object.__setattr__(self, name, read(name, tuple(value) if isinstance(value, Set) else value, field_type))
        try:
            commands = tuple(choice(each, _COMMANDS) for each in self.without_subscription)
        except ConfigurationError as error:
            raise ConfigurationError(f"without_subscription: {error}") from None
        if commands and self.subscribe == "backend":
            raise ConfigurationError('remove without_subscription: with subscribe = "backend", clients must subscribe')
        object.__setattr__(self, "without_subscription", commands)
        if self.personal and self.subscribe == "nobody":
            raise ConfigurationError(
                'with subscribe = "nobody", users cannot enter their personal channels; use "token"'
            )
        if self.per_user is not None and self.binary:
            raise ConfigurationError("a stream with per_user cannot be binary: set binary to false for this stream")

    def owner(self, channel: str) -> str | None:
        """The user to whom a channel of this stream belongs. None if it is not a personal channel."""
        if not self.personal:
            return None
        key = channel.partition(":")[2]
        if key.startswith("#"):
            return key[1:]
        return None


def is_among(who: Subscribers, user: str, granted: bool) -> bool:
    """Whether a user passes the rule ``who``. ``granted`` says that a token allows the channel."""
    return who == "anyone" or (who == "user" and bool(user)) or (who == "token" and granted)


class Rulebook:
    """The rules of all streams of a hub, with the hub's own values where a stream has none."""

    def __init__(
        self,
        streams: Collection[str],
        rules: Mapping[str, Rules],
        default_stream: str | None,
        *,
        presence: bool = False,
        binary: bool = False,
    ) -> None:
        if not isinstance(rules, Mapping) or not all(isinstance(each, Rules) for each in rules.values()):
            raise ConfigurationError("rules needs Rules for each stream: rules={'room': Rules(presence=True)}")
        for what, name in [*(("rules", name) for name in rules), ("default_stream", default_stream)]:
            if name is not None and name not in streams:
                raise ConfigurationError(f"{what}: {name!r} is not one of the streams ({', '.join(streams)})")
        self.default_stream = default_stream
        self.binary = bool(binary)
        """Whether ``rpc`` and ``send``, which have no stream, take raw bytes."""
        self.by_stream = {
            stream: _with_hub_defaults(rules.get(stream) or Rules(), presence, self.binary) for stream in streams
        }

    def channel(self, name: str) -> str:
        """``lobby`` is the channel ``STREAM:lobby`` of the default stream. Other names stay as they are."""
        if self.default_stream is None or not name or not isinstance(name, str) or ":" in name:
            return name
        return f"{self.default_stream}:{name}"

    def check_record_joins(self, streams: Collection[str]) -> None:
        """Check that ``record_joins`` names one of the relay's ``streams``. The hub need not serve that stream."""
        for name in (each.record_joins for each in self.by_stream.values()):
            if name is not None and name not in streams:
                raise ConfigurationError(f"record_joins: {name!r} is not one of the streams ({', '.join(streams)})")

    def of(self, channel: str) -> Rules:
        """The rules of a channel. A stream that the hub does not serve allows nothing."""
        return self.by_stream.get(channel.partition(":")[0], _CLOSED)


def _with_hub_defaults(rules: Rules, presence: bool, binary: bool) -> Rules:
    presence = bool(presence) if rules.presence is None else rules.presence
    binary = binary if rules.binary is None else rules.binary
    joins = rules.joins or ("asked" if presence else "off")
    return dataclasses.replace(rules, presence=presence, joins=joins, binary=binary)


_CLOSED = Rules(subscribe="nobody", publish="nobody", joins="off")
