"""``TypeWriter`` validates the data for one declared event type, converts its rows, and prunes undeclared keys.

Pruning keeps the extra fields of a subclass or an ORM row from leaking to clients. Here, to *write* is to serialize to
JSON, and to *read* is to validate JSON as a consumer would.
"""

from __future__ import annotations

import itertools
import sys
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from zzol_relay.base.errors import InvalidEventError, PayloadTooLargeError
from zzol_relay.base.events.data import EncodedData, decode_data, encode_data
from zzol_relay.base.log import Once, get_logger
from zzol_relay.typed import row_warnings
from zzol_relay.typed.conversion import Conversion
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.masks import may_mask
from zzol_relay.typed.objects import UNKNOWN, is_plain, keys_of_objects, matches_in
from zzol_relay.typed.pruning import Key, KeyDuplicator, Pruning, is_declared_dict
from zzol_relay.typed.read_back import changes_in, changes_without_masks, is_same_model
from zzol_relay.typed.relationships import Relationships, UnsendableError
from zzol_relay.typed.rows import has_rows

_log = get_logger("zzol_relay.typed")

_MAX_NAMES = 20
_MAX_WARNED_KEYS = 50
_MAX_NAME_LENGTH = 80
_UNREADABLE = object()

_LARGE_EVENT_BYTES = 500
_UNSAMPLED_EVENTS = 10
_SAMPLE_INTERVAL = 101
"""The round-trip check runs on the first ten large events of each type, and then on one in every 101.

The interval is prime, so that when events repeat in a fixed pattern, every variant is eventually sampled.
"""


class _Result(NamedTuple):
    """The JSON to send, and the model that a handler reads."""

    text: bytes
    read: Any
    is_rewritten: bool = False
    """Whether ``text`` was written by the declared model, whose validators and serializers have therefore run."""
    built: Any = None
    """The model instance built from the data, if the data is a row and conversion changed its values."""


class _Pruned:
    """Marks data that ``writer`` has already pruned to ``text``.

    The mark lets the data pass a second check, even though the declared model can't read the pruned JSON.
    """

    text: bytes
    writer: tuple[str, str]
    """The writer's stream and event type."""


class _PrunedDict(_Pruned, dict[str, Any]):
    pass


class _PrunedList(_Pruned, list[Any]):
    pass


class TypeWriter:
    """Validates and prunes the events of one type. Thread-safe. Each warning is logged once."""

    def __init__(self, stream: str, name: str, data_type: DataType, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self._where = {"stream": stream, "type": name}
        self._name = (stream, name)
        self._data_type = data_type
        self._shapes = data_type.shapes
        self._may_mask = may_mask(data_type)
        self._once = Once()
        self._large_events = itertools.count()

    def warn_of_model(self) -> None:
        """Log warnings about problems that are evident from the model alone."""
        for kind in sorted(self._shapes.unknown_kinds):
            _log.warning(
                "a declared model has a kind of Pydantic schema that the relay does not know, so undeclared keys inside"
                " it may be sent. Upgrade zzol-relay, or pass neither rows nor subclasses as the data",
                extra=self._where | {"kind": kind},
            )
        for cls, record in {each.cls: each for each in self._shapes.records}.items():
            for name in record.required_excluded:
                _log.warning(
                    "a declared model requires an excluded field. The field is removed from rows and subclasses, and"
                    ' from dicts with extra="forbid", so typed handlers cannot read these events. Give it a default,'
                    " or remove it from the model",
                    extra=self._where | {"field": f"{cls.__name__}.{name}"},
                )
            for name in record.unused_aliases:
                _log.warning(
                    "a computed field is sent under its name, but the JSON Schema has its alias. Set"
                    " serialize_by_alias=True in the model's config, or remove the alias",
                    extra=self._where | {"field": f"{cls.__name__}.{name}"},
                )

    def write(self, data: object, text: bytes) -> bytes:
        """Return the JSON to send for ``data``, given its JSON ``text``. Raise ``InvalidEventError`` if invalid."""
        if type(data) is EncodedData:
            data = data.made_of
        if isinstance(data, _Pruned) and data.text == text and data.writer == self._name:
            return text
        root = self._shapes.root
        is_plain_dict = type(data) is dict and is_declared_dict(root, data)
        is_instance = type(data) in self._data_type.members
        # Don't validate a row until its relationships have been added, because the model may require them.
        if not is_plain_dict and not is_instance and has_rows(root, data):
            return self._write_rows(data, text)
        read = self._data_type.read(text)
        if is_plain_dict or self._has_only_declared_keys(data, text, read):
            self._warn_of_changes(text, read, data)
            return text
        if is_instance and has_rows(root, data):
            return self._write_rows(data, text)
        result = self._prune(data, text, read)
        self._warn_of_changes(text, result.read, data)
        return result.text

    def _write_rows(self, data: object, text: bytes) -> bytes:
        """Return the JSON for data with rows, including declared relationships if possible, or else only columns."""
        max_bytes = max(self.max_bytes, len(text))
        related = Relationships(max_bytes)
        converted = None
        try:
            converted = self._convert_with(related, data, text, max_bytes)
        except Exception as error:
            # Application validators may raise any exception. Log the message only if it is known to contain no data.
            reason = str(error) if isinstance(error, UnsendableError | PayloadTooLargeError) else type(error).__name__
            self._warn_of_fields(row_warnings.left_out, related.followed, reason=reason)
        self._warn_of_fields(row_warnings.not_loaded, related.not_loaded)
        self._warn_of_fields(row_warnings.column_not_loaded, related.columns_not_loaded)
        self._warn_of_fields(row_warnings.without_class, related.without_class)
        if self._may_mask:
            self._warn_of_fields(row_warnings.unread, related.unread)
        result, conversion = converted or self._convert(data, text, self._data_type.read(text))
        self._warn_of_fields(row_warnings.unmasked, conversion.unmasked)
        self._warn_of_fields(row_warnings.validated_twice, conversion.validated_twice)
        self._warn_of_fields(row_warnings.without_alias, conversion.without_alias)
        for field, reason in conversion.failed.items():
            self._warn_of_fields(row_warnings.not_converted, [field], reason=reason)
        whole = [(self._data_type.name, "*")]
        if len(result.text) > max_bytes:
            self._warn_of_fields(row_warnings.too_large, whole)
        if result.read is _UNREADABLE:
            self._warn_of_fields(row_warnings.unreadable, whole)
        if not conversion.failed:
            self._warn_of_changes(text, result.read, data, result.built, conversion.misread(result.read))
        return result.text

    def _convert_with(
        self, related: Relationships, data: object, text: bytes, max_bytes: int
    ) -> tuple[_Result, Conversion] | None:
        """Add relationships and convert the rows. Return None if there are none to add; raise if they can't be sent."""
        extended = related.added_to(self._shapes.root, data, text)
        if not related.followed:
            return None
        try:
            read = self._data_type.read(extended)
        except InvalidEventError as error:
            raise UnsendableError(error.reason) from None
        result, conversion = self._convert(data, extended, read)
        if len(result.text) > max_bytes:
            raise PayloadTooLargeError(len(result.text), max_bytes)
        if conversion.failed:
            raise UnsendableError(f"a validator or a serializer of {_listed(conversion.failed)} has raised")
        if unmasked := conversion.unmasked & (related.followed | related.columns):
            raise UnsendableError(f"the validator of {_listed(sorted(unmasked))} must accept its own output unchanged")
        if self._try_read(result.text) is _UNREADABLE and self._try_read(text) is not _UNREADABLE:
            raise UnsendableError("the model cannot read what it writes")
        return result, conversion

    def _convert(self, data: object, text: bytes, read: Any) -> tuple[_Result, Conversion]:
        is_pruned = self._has_only_declared_keys(data, text, read)
        pruned = _Result(text, read) if is_pruned else self._prune(data, text, read)
        conversion = Conversion(self._data_type, data, text)
        converted = pruned.text if pruned.is_rewritten else conversion.apply(pruned.text)
        if converted == pruned.text:
            return pruned, conversion
        return _Result(converted, self._try_read(converted), built=conversion.model), conversion

    def _prune(self, data: object, text: bytes, read: Any) -> _Result:
        pruning = Pruning(self._shapes)
        pruned = pruning.apply(data, text)
        # A dict may be a serialized model (Django's record() turns every model into one), so keep the keys that the
        # model's own serializers add.
        if pruning.removed and is_plain(data) and (added := self._keys_added_by_model(pruned, pruning)):
            pruning = Pruning(self._shapes, added)
            pruned = pruning.apply(data, text)
            pruning.kept_undeclared = {key: None for key in pruning.kept_undeclared if key not in added}
        if pruning.ambiguous and (public := self._public_json(pruned)):
            pruned = pruning.restored(text, pruned, public)
        rewritten = None
        if pruning.removed:
            read_as_sent = self._try_read(pruned)
            if read_as_sent is _UNREADABLE:
                is_misread = self._is_read_as_other_member(data, read)
                # Parse the text again, because an Iterable field can be serialized only once.
                rewritten = None if is_misread else self._own_json(self._try_read(text))
                if not rewritten:
                    pruning = Pruning(self._shapes, self._needed_keys(data, text, read, pruning, is_misread))
                    pruned = pruning.apply(data, text)
            elif not (rewritten := self._with_lost_values(data, text, read, read_as_sent, pruning.removed)):
                read = read_as_sent
        self._warn_of_keys(pruning)
        if rewritten:
            return _Result(rewritten, read, is_rewritten=True)
        self._warn_of_fields(row_warnings.bypassed, pruning.bypassed)
        return _Result(pruned, read)

    def decoded(self, pruned: bytes) -> Any:
        """Decode the result of ``write`` into plain data that ``write`` will accept again."""
        data = decode_data(pruned)
        if not isinstance(data, dict | list) or self._try_read(pruned) is not _UNREADABLE:
            return data
        marked = _PrunedDict(data) if isinstance(data, dict) else _PrunedList(data)
        marked.text = encode_data(data, sys.maxsize)
        marked.writer = self._name
        return marked

    def _has_only_declared_keys(self, data: object, text: bytes, read: Any) -> bool:
        """Return whether pruning can be skipped because ``text`` is exactly what the declared model writes.

        This is the fast path that most events take.
        """
        shapes = self._shapes
        if not shapes.writes_only_declared:
            return False
        # With User | Admin, a subclass of User may have been read as an Admin.
        if shapes.has_choices and not is_same_model(data, read):
            return False
        # A validator may have rebuilt the subclass instance, and a serializer may then write all its fields.
        if shapes.has_serializers and self._has_undeclared_objects(data, text):
            return False
        try:
            return self._data_type.adapter.serializer.to_json(read, warnings="error") == text
        except Exception:
            return False

    def _has_undeclared_objects(self, data: object, text: bytes) -> bool:
        """Return whether any object may write undeclared keys. Exhausted iterators are recreated from ``text``."""
        if any(keys_of_objects(data, self._shapes.classes)):
            return True
        matches = list(matches_in(self._shapes.root, data))
        if any(each.is_extended for each in matches):
            return True
        return any(each.value is UNKNOWN for each in matches) and self._builds_undeclared_objects(text)

    def _builds_undeclared_objects(self, text: bytes) -> bool:
        """Return whether a validator, default or computed field may create objects with undeclared keys."""
        matches = matches_in(self._shapes.root, self._try_read(text), max_consumed=len(text))
        return any(each.value is UNKNOWN or each.is_extended for each in matches)

    def _public_json(self, pruned: bytes) -> bytes | None:
        """Return what the model writes from the pruned data alone, which can't contain any removed value.

        Return None if the model fails, or if it creates objects with undeclared keys itself.
        """
        # Application validators and serializers may raise any exception.
        with suppress(Exception):
            if not self._builds_undeclared_objects(pruned):
                return encode_data(self._data_type.read(pruned), sys.maxsize)
        return None

    def _undeclared_keys(self, data: object) -> set[str]:
        return {key for match in matches_in(self._shapes.root, data) for key in match.undeclared_keys()}

    def _keys_added_by_model(self, text: bytes, of_dict: Pruning) -> set[Key]:
        """Return the undeclared keys that the model's own serializers add.

        ``text`` has already been pruned, so the serializers can't simply be echoing a removed key.
        """
        pruning = Pruning(self._shapes)
        # Application serializers may raise any exception, which must not prevent a dict from being sent.
        with suppress(Exception):
            read = self._data_type.read(text)
            pruning.apply(None, Pruning(self._shapes).apply(read, encode_data(read, sys.maxsize)))
        # A serializer may mask an excluded field or write only part of an object, whereas the dict may hold the full
        # value. Such keys still have to be removed.
        excluded = {(record.cls.__name__, key) for record in self._shapes.records for key in record.excluded}
        with_other_objects = {key for key, _ in of_dict.with_objects - pruning.with_objects}
        return {*pruning.removed, *pruning.kept_undeclared} - excluded - with_other_objects

    def _needed_keys(self, data: object, text: bytes, read: Any, pruning: Pruning, is_misread: bool) -> set[Key]:
        """Return the undeclared keys that a validator needs, such as ``first`` and ``last`` to build a name.

        Handlers couldn't read the event without these keys, so they are treated as declared. However, if any of them
        may be an excluded field or a subclass field, none are kept.
        """
        needed = set(pruning.removed)
        groups = [list(pruning.removed)]
        while groups:
            group = groups.pop()
            without_group = Pruning(self._shapes, needed.difference(group)).apply(data, text)
            if self._try_read(without_group) is not _UNREADABLE:
                needed.difference_update(group)
            elif half := len(group) // 2:
                groups += [group[:half], group[half:]]
        built = {*keys_of_objects(read, self._shapes.classes), *self._undeclared_keys(read)}
        # A validator may fill a required excluded field from any key.
        requires_excluded = any(each.record.required_excluded for each in matches_in(self._shapes.root, read))
        # A key with no owner was removed from a serializer's output because it may be a subclass field.
        is_private = any(not owner for owner, _ in needed) or not needed.isdisjoint(pruning.excluded)
        if requires_excluded or is_private or is_misread:
            self._warn_of_withheld(sorted(needed))
            needed.clear()
        elif of_subclass := [(owner, key) for owner, key in pruning.removed if (owner, key) in needed and key in built]:
            self._warn_of_unreadable(of_subclass)
            needed.clear()
        return needed

    def _is_read_as_other_member(self, data: object, read: Any) -> bool:
        """Return whether a subclass instance was read back as a different union member.

        With ``User | Admin``, a subclass of User may be read as an Admin, whose JSON would expose the extra fields.
        """
        if not self._shapes.has_choices:
            return False
        root = self._shapes.root
        instances = [each for each in matches_in(root, data) if each.is_instance]
        given = Counter(each.record.cls for each in instances)
        missing = given - Counter(each.record.cls for each in matches_in(root, read))
        return any(each.record.cls in missing and each.is_extended for each in instances)

    def _with_lost_values(
        self, data: object, text: bytes, read: Any, read_as_sent: Any, removed: Collection[Key]
    ) -> bytes | None:
        """Return the model's own JSON if pruning lost a value that is safe to send, or else None.

        A value is lost when a validator derives a field from removed keys, so that readers would get its default.
        """
        if is_same_model(read, read_as_sent):
            return None
        # With User | Admin, a subclass of User may have been read as an Admin only because of its extra fields, which
        # must stay removed.
        if self._shapes.has_choices and self._has_undeclared_objects(data, text):
            return None
        given = self._explicit_fields_json(read)
        if given == self._explicit_fields_json(read_as_sent):
            return None
        # Give up if adding unknown keys changes the result: a validator either collects them in some form, or returns a
        # different value each time.
        if given != self._explicit_fields_json(self._read_with_unknown_keys(data, text)):
            return None
        # Parse the text again, because an Iterable field can be serialized only once.
        rewritten = self._own_json(self._try_read(text)) or b""
        # A validator may also copy removed keys into a dict. They must not leak through it.
        declared = {key for record in self._shapes.records for key in record.slots.keys() - record.excluded}
        has_removed_key = any(encode_data(key, sys.maxsize) in rewritten for _, key in removed if key not in declared)
        return None if has_removed_key else rewritten or None

    def _read_with_unknown_keys(self, data: object, text: bytes) -> Any:
        doubled = KeyDuplicator(self._shapes).apply(data, text)
        # Avoid DataType.read(): if the model forbids these keys, it would strip them before the validators see them.
        for extra in (None, "ignore"):
            with suppress(Exception):
                return self._data_type.adapter.validate_json(doubled, extra=extra)
        return _UNREADABLE

    def _explicit_fields_json(self, read: Any) -> bytes | None:
        """Return the JSON of the declared fields that were explicitly set, or None if serialization fails."""
        serializer = self._data_type.adapter.serializer
        try:
            text = serializer.to_json(read, exclude_unset=True, exclude_computed_fields=True, warnings=False)
        except Exception:
            # Application serializers may raise any exception.
            return None
        return Pruning(self._shapes).apply(read, text)

    def _own_json(self, read: Any) -> bytes | None:
        """Serialize and prune the model instance. Return None if it can't be serialized or read back."""
        with suppress(InvalidEventError):
            rewritten = Pruning(self._shapes).apply(read, encode_data(read, sys.maxsize))
            if self._try_read(rewritten) is not _UNREADABLE:
                return rewritten
        return None

    def _try_read(self, text: bytes) -> Any:
        try:
            return self._data_type.read(text)
        except Exception:
            # Catch everything: a validator may raise KeyError for a missing key, for example.
            return _UNREADABLE

    def _warn_of_changes(
        self, text: bytes, read: Any, data: object, built: object = None, misread: Iterable[Key] = ()
    ) -> None:
        if len(text) > _LARGE_EVENT_BYTES:
            number = next(self._large_events)
            if number >= _UNSAMPLED_EVENTS and number % _SAMPLE_INTERVAL:
                return
        self._warn_of_fields(row_warnings.misread, misread)
        changes = changes_in(data, read, self._shapes)
        if built is not None:
            changes = itertools.chain(changes_without_masks(built, read, self._shapes), changes)
        for change in changes:
            if self._once.is_first((change.model, change.field)):
                _log.warning(
                    "a field has a different value when the event is read back, or it exposes a secret or a whole"
                    " database row to readers",
                    extra=self._where | {"field": f"{change.model}.{change.field}", "cure": change.fix},
                )

    def _warn_of_unreadable(self, keys: Collection[Key]) -> None:
        if self._once.is_first("unreadable"):
            _log.warning(
                "typed handlers cannot read an event: a validator builds a class that is not declared, and its fields"
                ' were removed. To send them, declare that class, or give the declared model extra="allow"',
                extra=self._where | {"keys": _listed(keys)},
            )

    def _warn_of_withheld(self, keys: Collection[Key]) -> None:
        if self._once.is_first("withheld"):
            _log.warning(
                "typed handlers cannot read an event: its model needs fields that were removed, because they are"
                " excluded or belong to a subclass. Give these fields a default",
                extra=self._where | {"keys": _listed(keys)},
            )

    def _warn_of_fields(self, warn: row_warnings.Warn, fields: Iterable[Key], **details: str) -> None:
        for model, field in fields:
            if self._once.is_first((warn, model, field)):
                warn(self._where | {"field": f"{model}.{field}"} | details)

    def _warn_of_keys(self, pruning: Pruning) -> None:
        if pruning.removed and self._once.is_first("removed"):
            _log.warning(
                "keys that the declared model does not have were removed from an event. To send them, add them to the"
                ' model, or give it extra="allow". To end this warning, pass the declared model as the data',
                extra=self._where | {"keys": _listed(pruning.removed)},
            )
        # Warn about each new key, since it may be a leaked secret. Cap the warnings, because dict keys can be user data
        # and therefore unlimited in number.
        new = [
            key
            for key in pruning.kept_undeclared
            if len(self._once.seen) < _MAX_WARNED_KEYS and self._once.is_first(("sent", key))
        ]
        if new:
            _log.warning(
                "an event was sent with keys that its declared model does not write, and every reader gets them. If"
                ' that is meant, add them to the model. Otherwise give it extra="forbid", or pass it as the data',
                extra=self._where | {"keys": _listed(new)},
            )


def _listed(keys: Collection[Key]) -> str:
    names = [".".join(filter(None, key))[:_MAX_NAME_LENGTH] for key in keys]
    more = [f"and {len(names) - _MAX_NAMES} more"] if len(names) > _MAX_NAMES else []
    return ", ".join(names[:_MAX_NAMES] + more)
