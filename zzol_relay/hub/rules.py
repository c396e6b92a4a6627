"""Per-stream rules for clients, and the mapping from channel names to streams.

To add a rule, add a field to ``Rules``, and the same field to ``ServedStream`` in ``server/config.py`` so that it can
be configured for ``zzol-relay serve``. Enforce the rule in ``hub/commands/commands.py`` or
``hub/clients/membership.py`` if it affects client commands, or in ``hub/rooms`` if it affects what clients receive.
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
    """Controls what clients may do in the channels of one stream.

    ::

        relay.hub("chat", tokens=tokens, rules={"chat": Rules(presence=True)})

    Any rule that you omit uses the hub's default.

    Raises:
        ConfigurationError: A value is invalid.
    """

    subscribe: Subscribers | None = None
    """Who may subscribe. The default is ``token``. A hub with a ``subscribe`` callback must set this rule, and the
    callback can only narrow it. With ``user`` and ``anyone``, a channel whose key starts with ``$`` or contains ``#``
    still requires a token that grants access.
    """
    publish: Publishers | None = None
    """Which members may publish. Their messages go to the hub's ``publish`` handler, which may still refuse them.
    If clients could publish in several of the hub's streams, each needs this rule, unless it has ``inputs``.
    """
    ephemeral: bool = False
    """Whether a durable stream accepts messages from ``Forward`` and the HTTP API. They aren't recorded, so only
    connected clients receive them, and they are missing from recovery and the history.
    """
    presence: bool | None = None
    """Whether clients may list a channel's members."""
    joins: Joins | None = None
    """Which members are notified of joins and leaves. The default is ``asked`` (members that request it) if
    ``presence`` is enabled, and ``off`` otherwise.
    """
    record_joins: str | None = None
    """The stream in which to record joins and leaves as events. If this server is killed, another one records its
    clients' leaves.
    """
    history: HistorySize | None = None
    """The maximum number of publications that a client can recover, or find in the history. At most 1,000,000.
    Without this rule, clients can recover, but can't use the ``history`` command.
    """
    without_subscription: Collection[str] = ()
    """The commands that a client may use without subscribing: any of ``publish``, ``presence`` and ``history``. The
    client must still satisfy the ``subscribe`` rule, which by default requires a token for the channel. A hub
    with a ``subscribe`` callback can't use this rule.
    """
    show_sender: bool = False
    """Whether clients receive each event's sender in the ``info`` field."""
    binary: bool | None = None
    """Whether clients may send arbitrary bytes instead of JSON. If so, callbacks always receive data as ``bytes``."""
    personal: bool = False
    """Whether each user has a personal channel, such as ``STREAM:#42`` for user 42. The server subscribes the user
    automatically, and nobody else can subscribe.
    """
    private_prefix: str = ""
    """Channels whose key starts with this prefix require a token that grants access, in addition to satisfying the
    ``subscribe`` rule.
    """
    per_user: str | None = None
    """The name of a top-level data field that maps user IDs to private data. Each client receives only its own user's
    data. A hub without this rule filters the field too, once the deployment's other hubs or its database name it. To
    remove the rule or rename the field, follow docs/clients/private-data.md.
    """

    def __post_init__(self) -> None:
        if isinstance(self.per_user, str) and not self.per_user.strip():
            # Don't treat an empty name as "no rule", which would send everyone's private data to all clients.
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

    def is_private(self, key: str) -> bool:
        """Return whether the channel with this key requires a token, even if the ``subscribe`` rule doesn't."""
        if self.private_prefix and key.startswith(self.private_prefix):
            return True
        # Centrifugo restricts channels with such names, so applications that come from there rely on it.
        return self.subscribe in ("user", "anyone") and (key.startswith("$") or "#" in key)

    def owner(self, channel: str) -> str | None:
        """Return the user who owns a personal channel in this stream, or None if the channel isn't personal."""
        if not self.personal:
            return None
        key = channel.partition(":")[2]
        if key.startswith("#"):
            return key[1:]
        return None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _AdoptedRules(Rules):
    """A stream's rules, extended by the ``per_user`` fields of the deployment's other hubs."""

    other_fields: tuple[str, ...]


def other_private_fields(rules: Rules) -> tuple[str, ...]:
    """Return the fields that are private besides ``rules.per_user``, because other hubs use those names."""
    return rules.other_fields if isinstance(rules, _AdoptedRules) else ()


def not_kept(stream: str) -> str:
    """Explain why a durable stream without ``Rules.ephemeral`` refuses a direct event."""
    return (
        f"the stream {stream!r} is durable, but published messages are not recorded, so its history and recovery would"
        " lack them. Record them instead: send them to your backend with rpc, and call record() or zzol_record there."
        " If only connected clients need them, set the stream's rule ephemeral to true"
    )


def satisfies_rule(who: Subscribers, user: str, granted: bool) -> bool:
    """Return whether a user satisfies the rule ``who``. ``granted`` means that a token allows the channel."""
    return who == "anyone" or (who == "user" and bool(user)) or (who == "token" and granted)


class Rulebook:
    """The rules for all of a hub's streams, with the hub-wide defaults filled in."""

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
            raise ConfigurationError(
                "rules must map stream names to Rules objects, as in rules={'room': Rules(presence=True)}"
            )
        for what, name in [*(("rules", name) for name in rules), ("default_stream", default_stream)]:
            if name is not None and name not in streams:
                raise ConfigurationError(f"{what}: {name!r} is not one of the streams ({', '.join(streams)})")
        self.default_stream = default_stream
        self.binary = bool(binary)
        """Whether ``rpc`` and ``send``, which have no stream, take raw bytes."""
        self.by_stream = {
            stream: _with_hub_defaults(rules.get(stream) or Rules(), presence, self.binary) for stream in streams
        }
        self._configured = self.by_stream.copy()

    def adopt(self, stream: str, private_fields: Set[str]) -> bool:
        """Filter these fields as well as the configured one. Return whether that changes the stream's rules."""
        rules = self._configured[stream]
        missing = sorted(private_fields - {rules.per_user})
        if missing:
            field, *others = [rules.per_user, *missing] if rules.per_user else missing
            values = dataclasses.asdict(rules) | {"per_user": field, "binary": False}
            rules = _AdoptedRules(**values, other_fields=tuple(others))
        if rules == self.by_stream[stream]:
            return False
        self.by_stream[stream] = rules
        return True

    def private_fields(self) -> list[str]:
        """Return the ``per_user`` fields of all streams."""
        private = [each for each in self.by_stream.values() if each.per_user]
        return sorted({field for each in private for field in (each.per_user, *other_private_fields(each)) if field})

    def channel(self, name: str) -> str:
        """Prefix a bare key with the default stream, if there is one: ``lobby`` becomes ``STREAM:lobby``."""
        if self.default_stream is None or not name or not isinstance(name, str) or ":" in name:
            return name
        return f"{self.default_stream}:{name}"

    def check_record_joins(self, streams: Collection[str]) -> None:
        """Check that ``record_joins`` names one of the relay's ``streams``. The hub need not serve that stream."""
        for name in (each.record_joins for each in self.by_stream.values()):
            if name is not None and name not in streams:
                raise ConfigurationError(f"record_joins: {name!r} is not one of the streams ({', '.join(streams)})")

    def check_publishers(self, with_inputs: Collection[str]) -> None:
        """Check that a ``publish`` handler opens no stream by accident.

        If clients could publish in several streams, each must say so, with a rule or with a model for its inputs.
        """
        rules = self.by_stream
        writable = [name for name, each in rules.items() if "nobody" not in (each.publish, each.subscribe)]
        undecided = [name for name in writable if rules[name].publish is None and name not in with_inputs]
        if undecided and len(writable) > 1:
            names = ", ".join(map(repr, undecided))
            raise ConfigurationError(
                f"the hub's streams share its publish handler, so add a publish rule to {names}:"
                ' Rules(publish="nobody") makes a stream read-only, and "anyone" lets every subscriber publish'
            )

    def of(self, channel: str) -> Rules:
        """Return a channel's rules. If the hub doesn't serve the stream, the returned rules deny everything."""
        return self.by_stream.get(channel.partition(":")[0], _CLOSED)


def _with_hub_defaults(rules: Rules, presence: bool, binary: bool) -> Rules:
    presence = bool(presence) if rules.presence is None else rules.presence
    binary = binary if rules.binary is None else rules.binary
    joins = rules.joins or ("asked" if presence else "off")
    return dataclasses.replace(rules, presence=presence, joins=joins, binary=binary)


_CLOSED = Rules(subscribe="nobody", publish="nobody", joins="off")
