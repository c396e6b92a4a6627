"""Render stream entries as *publications*, the form in which clients receive them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import msgspec

import zzol_relay.hub.private_data.per_user as per_user
from zzol_relay.base.background.user_code import CALLBACK_ERRORS
from zzol_relay.base.errors import ConfigurationError, RelayError
from zzol_relay.base.events.data import decode_data
from zzol_relay.base.events.direct_fields import stored_form
from zzol_relay.base.log import Once, get_logger
from zzol_relay.base.redis.entry import (
    Entry,
    former_ids,
    has_tags_or_bytes,
    is_numbered_direct,
    is_repeat,
    origin_of,
    with_data,
)
from zzol_relay.base.reporting.tracebacks import redacting_exc_info
from zzol_relay.base.telemetry import HubRenderFailed, Observer
from zzol_relay.hub.presence.roster import info_as_reply
from zzol_relay.hub.private_data.per_user_validation import PerUserValidator
from zzol_relay.hub.rooms.adapter_events import ADAPTER_TYPES, is_adapter_event
from zzol_relay.hub.rooms.positions import RecordedSequence, offset_of
from zzol_relay.hub.rules import Rulebook, Rules, other_private_fields
from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.protocol import Codec, Reply, as_json

_log = get_logger("zzol_relay.hub")

Render = Callable[[Entry], bytes | None]
"""Returns the JSON to send to an entry's room, or None to hide the entry from clients."""

FROM_CLIENT_TAG = "from_client"
"""The tag of a string that a client has published. ``format=html`` escapes such a string."""

_MAX_REPORTED = 1000
_OPENING_BRACE = ord("{")
_ENVELOPE_BYTES = 160
"""The approximate size of a publication, excluding its data."""


class NotRecoverableError(RelayError):
    """Raise this in ``render`` if you can no longer determine what to send to clients for an entry.

    Clients that haven't received the entry get ``recovered: false`` and a snapshot instead.
    """


class Publication(msgspec.Struct, gc=False):
    """An entry, rendered for clients.

    - ``data``: the JSON payload, or empty if ``render`` raised an exception.
    - ``id``: the entry ID, or "0-0" if there is no entry.
    - ``latest``: if set, a newer publication with the same value may replace this one.
    - ``former``: the original entry ID of an event that was republished after Redis lost it. For a repeat that carries
      no original ID, this is the entry's own ID.
    - ``repeat``: whether this process had already read past the event before it was republished.
    """

    data: bytes
    id: str = "0-0"
    tags: dict[str, str] = {}
    sequence: int | None = None
    latest: str | None = None
    former: str = ""
    repeat: bool = False
    durable: bool = False
    """Whether the offset is the sequence number, rather than being derived from the entry ID."""
    read_from: str = "0-0"
    """For a durable publication, the ID of the entry that it came from, or "0-0" if it came from the outbox."""
    exact: bytes | None = None
    """The payload for Protobuf clients if it differs from ``data``: binary data, or JSON with line breaks."""
    info: Reply | None = None
    """The sender's client info, if the stream shows it to clients."""
    overhead: int = _ENVELOPE_BYTES
    """The approximate size in bytes of everything except ``data``."""
    shares: per_user.Shares | None = None
    """Each user's private data (see ``Rules.per_user``). If set, ``data`` holds only the public part."""
    shares_size: int = 0
    """The total size of ``shares`` in bytes. This is included in ``overhead``."""
    numbered_direct: bool = False
    """Whether this is a direct event with a sequence number."""

    @property
    def offset(self) -> int:
        return (self.sequence or 0) if self.durable else offset_of(self.id)

    @property
    def entry_id(self) -> str:
        return self.read_from if self.durable else self.id

    @property
    def size(self) -> int:
        return len(self.data) + self.overhead

    def data_for(self, protobuf: bool, user: str = "") -> msgspec.Raw:
        if self.shares:
            return msgspec.Raw(per_user.for_user(self.data, self.shares, user))
        if protobuf and self.exact is not None:
            return msgspec.Raw(self.exact)
        return msgspec.Raw(self.data)

    def as_reply(self, protobuf: bool = False, user: str = "") -> Reply:
        # Copy the dicts, because ``Hub.history`` hands the reply to the application, which may change it.
        reply = {"data": self.data_for(protobuf, user), "offset": self.offset, "tags": {**self.tags}}
        return reply if self.info is None else reply | {"info": {**self.info}}


def publication_of(data: Any, binary: bool | None) -> Publication:
    """Wrap the application's data in a publication. Bytes must be JSON, unless ``binary`` is set."""
    if not isinstance(data, bytes):
        return Publication(as_json(data))
    json = stored_form(data)[0] if binary else data
    line = as_json(json)
    if line == data:
        return Publication(line)
    return Publication(line, exact=data, overhead=_ENVELOPE_BYTES + len(data))


def publication_in(rules: Rules, data: Any) -> Publication:
    """Like ``publication_of``, but apply the channel's ``binary`` and ``per_user`` rules."""
    publication = publication_of(data, rules.binary)
    if rules.per_user is not None:
        _split_private_data(publication, rules.per_user, other_private_fields(rules))
    return publication


def _split_private_data(
    publication: Publication,
    field: str,
    other_fields: Sequence[str],
    taken_out: per_user.Shares | None = None,
    key: str | None = None,
) -> None:
    data, shares = per_user.for_spectators(per_user.withheld(publication.data, other_fields), field, taken_out, key)
    if data is publication.data:
        return
    publication.data = data
    # Discard the copy for Protobuf clients, because it still contains every user's private data.
    publication.overhead -= len(publication.exact or b"")
    publication.exact = None
    if shares:
        publication.shares = shares
        publication.shares_size = sum(map(len, shares.values()))
        publication.overhead += publication.shares_size


def pushes(codec: Codec, channel: str, publications: Sequence[Publication], user: str = "") -> Frames:
    """Encode publications as push frames. Without ``user``, the frames contain no private data and can be shared."""
    messages: list[bytes] = []
    kinds: dict[int, Hashable] = {}
    for each in publications:
        if each.latest:
            kinds[len(messages)] = channel, each.latest
        if each.exact is None and each.info is None and each.shares is None:
            messages.append(codec.push(channel, each.data, each.offset, each.tags))
        else:
            messages.append(codec.encode({"push": {"channel": channel, "pub": each.as_reply(codec.binary, user)}}))
    frames = Frames(messages, codec.binary, kinds)
    frames.channel = channel
    return frames


def after_sequence(publications: Sequence[Publication], sequence: int) -> list[Publication]:
    """Filter out events up to and including ``sequence``, which the client's snapshot already covers."""
    if type(sequence) is RecordedSequence:
        return [each for each in publications if not each.sequence or each.sequence > sequence or each.numbered_direct]
    return [each for each in publications if not each.sequence or each.sequence > sequence]


def latest_only(publications: Sequence[Publication]) -> list[Publication]:
    """Filter out publications that are superseded by a newer one with the same ``latest`` value."""
    newest = {each.latest: each for each in publications if each.latest}
    return [each for each in publications if not each.latest or newest[each.latest] is each]


def _is_json(entry: Entry) -> bool:
    try:
        as_json(entry.data)
    except (ValueError, RecursionError):
        return False
    return True


def _is_clients_string(data: bytes, entry: Entry) -> bool:
    """Return whether the rendered ``data`` is a string that the entry's sender has published."""
    if not data.lstrip().startswith(b'"') or entry.sender is None:
        return False
    try:
        # Compare the values, because render may have encoded the same string differently.
        return bool(decode_data(data) == entry.json())
    except ValueError:
        return True


class Renderer:
    """Turns entries into publications using ``render``.

    If ``render`` fails, the entry is unrecoverable, so clients reload their state. An entry that isn't JSON is skipped.
    Recent failures are remembered, so that rereading the entry doesn't report it again.
    """

    def __init__(
        self,
        render: Render | None,
        observe: Observer,
        rules: Rulebook | None = None,
        other_keys: per_user.OtherKeys | None = None,
    ) -> None:
        if inspect.iscoroutinefunction(render):
            raise ConfigurationError("render must be a plain def, not async def: it returns the message at once")
        self._render = render
        self._observe = observe
        self._rules = rules or Rulebook((), {}, None)
        self._shows_senders = any(each.show_sender for each in self._rules.by_stream.values())
        self.follow_rules()
        self._other_keys = other_keys or {}
        self.per_user_validator = PerUserValidator(self._rules)
        self._adapter_streams = Once()
        self._reported: dict[tuple[str, str], None] = {}

    def follow_rules(self) -> None:
        """Pick up the current ``per_user`` rules."""
        self._private_fields = {
            stream: each.per_user for stream, each in self._rules.by_stream.items() if each.per_user is not None
        }

    def __call__(self, entry: Entry) -> Publication | None:
        if entry.type in ADAPTER_TYPES and is_adapter_event(entry):
            self._report_adapter_event(entry)
            return None
        if self._private_fields:
            stream = entry.channel.partition(":")[0]
            field = self._private_fields.get(stream)
            if field is not None:
                return self._make_with_shares(entry, stream, field)
        return self._make(entry)

    def _make_with_shares(self, entry: Entry, stream: str, field: str) -> Publication | None:
        """Render an entry without its private field, so that ``render`` cannot copy a secret into the public data."""
        try:
            if entry.data_bytes is not entry.data:
                raise msgspec.DecodeError("a stream with per_user cannot carry binary data")
            other_fields = other_private_fields(self._rules.by_stream[stream])
            other_keys = (*self._other_keys.get((stream, entry.type), ()), *other_fields)
            key, (public, shares) = per_user.split_event(entry.data, field, other_keys)
            publication = self._make(with_data(entry, public))
            if publication is not None and publication.data:
                # The event keeps its own key, unless render has written the field under the rule's name.
                if key != field and per_user.has_field(publication.data, field):
                    key = field
                _split_private_data(publication, field, other_fields, shares, key)
                if shares is not None or publication.shares:
                    self.per_user_validator.confirm_name(stream)
        except ValueError as error:
            self._report(entry, error, is_render_error=False)
            return None
        return publication

    def _make(self, entry: Entry) -> Publication | None:
        try:
            data = entry.data if self._render is None else self._render(entry)
            if data is None:
                return None
            if data is entry.data:
                line = as_json(data)
                exact = None if line is data else data
            else:
                made = publication_of(data, self._rules.of(entry.channel).binary)
                line = made.data
                exact = made.exact
        except NotRecoverableError:
            return Publication(b"", entry.id)
        except CALLBACK_ERRORS as error:
            is_render_error = self._render is not None and _is_json(entry)
            self._report(entry, error, is_render_error=is_render_error)
            return Publication(b"", entry.id) if is_render_error else None
        tags = {"type": entry.type, "id": entry.event_id}
        sequence = entry.sequence
        if sequence is not None:
            tags["sequence"] = str(sequence)
        version = entry.schema_version
        if version > 1:
            tags["schema_version"] = str(version)
        former = former_ids(entry)
        repeat = is_repeat(entry)
        if former:
            first_id = former[-1]
        elif repeat:
            first_id = entry.id
        else:
            first_id = ""
        publication = Publication(
            data=line,
            id=entry.id,
            tags=tags,
            sequence=sequence,
            latest=entry.latest,
            former=first_id,
            repeat=repeat,
            exact=exact,
        )
        if sequence and is_numbered_direct(entry):
            # An outbox row may lack a predecessor too, so check for the outbox's other fields.
            publication.numbered_direct = not former and not origin_of(entry)
        if exact is not None or self._shows_senders or has_tags_or_bytes(entry):
            self._add_extras(publication, entry, data is entry.data)
        if line[0] != _OPENING_BRACE and _is_clients_string(line, entry):
            publication.tags[FROM_CLIENT_TAG] = "true"
        return publication

    def _add_extras(self, publication: Publication, entry: Entry, unchanged: bool) -> None:
        if has_tags_or_bytes(entry):
            if unchanged:
                sent = entry.data_bytes
                if sent is not entry.data:
                    publication.exact = sent
            tags = entry.tags
            if tags:
                publication.tags |= tags
                publication.overhead += len(as_json(tags))
        sender = entry.sender if self._rules.of(entry.channel).show_sender else None
        if sender is not None:
            publication.info = info_as_reply(sender)
            publication.overhead += sum(map(len, publication.info.values()))
        publication.overhead += len(publication.exact or b"")

    def _report_adapter_event(self, entry: Entry) -> None:
        stream = entry.channel.partition(":")[0]
        if self._adapter_streams.is_first(stream):
            _log.error(
                "this stream belongs to a Socket.IO emitter or a channel layer, whose events are private, so clients"
                " do not get them; remove the stream from this hub",
                extra={"stream": stream},
            )

    def _report(self, entry: Entry, error: BaseException, *, is_render_error: bool) -> None:
        if (entry.channel, entry.id) in self._reported:
            return
        self._reported[entry.channel, entry.id] = None
        if len(self._reported) > _MAX_REPORTED:
            del self._reported[next(iter(self._reported))]
        about = {"stream": entry.channel.partition(":")[0], "id": entry.id}
        if is_render_error:
            logged = redacting_exc_info(error, entry.data)
            _log.warning("render failed for an entry, so its clients reload their state", extra=about, exc_info=logged)
        else:
            # No traceback, because any producer can write such an entry. Other errors than these may quote the data.
            reason = str(error) if isinstance(error, UnicodeDecodeError | msgspec.DecodeError) else type(error).__name__
            _log.warning("an entry is not valid JSON; clients do not get it", extra={**about, "error": reason})
        self._observe(HubRenderFailed(about["stream"]))
