"""Convert Django values to plain JSON values, using the same representations as ``JsonResponse``."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

import orjson
from django.core.serializers.json import DjangoJSONEncoder
from django.db.models import Model, QuerySet
from django.utils.functional import Promise

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.data import JsonText, decode_data, encode_data
from zzol_relay.base.events.pydantic_models import dump_dataclass, is_pydantic_dataclass
from zzol_relay.base.events.unencodable import unencodable


class _Encoder(DjangoJSONEncoder):
    def default(self, o: Any) -> Any:
        try:
            return super().default(o)
        except TypeError:
            pass
        if isinstance(o, Model):
            raise unencodable(f"the model {type(o).__name__} is not JSON; send a dict of its fields")
        if isinstance(o, QuerySet):
            raise unencodable("a QuerySet is not JSON; send list(queryset.values(...))")
        if is_pydantic_dataclass(o):
            return dump_dataclass(o, strict=False)
        if dataclasses.is_dataclass(o) and not isinstance(o, type):
            return {each.name: getattr(o, each.name) for each in dataclasses.fields(o) if not each.name.startswith("_")}
        # Fall back to the relay's own encoder. Skip the size limit, which is applied to the whole payload later.
        return decode_data(encode_data(o, 2**63))


_encode = _Encoder().encode


def without_lazy_text(data: Any) -> Any:
    """Evaluate the lazy translations in dicts and lists, because Pydantic doesn't accept them as strings."""
    if isinstance(data, Promise):
        return str(data)
    if type(data) is dict:
        return {key: without_lazy_text(each) for key, each in data.items()}
    return type(data)(map(without_lazy_text, data)) if type(data) in (list, tuple) else data


def to_json_values(data: Any) -> Any:
    """Return ``data`` as readers will see it after a JSON round trip. Raises ``InvalidEventError`` if that fails."""
    if data is None or isinstance(data, JsonText | orjson.Fragment | bytes | bytearray | memoryview):
        return data
    try:
        return json.loads(_encode(data))
    except InvalidEventError:
        raise
    except (TypeError, ValueError) as error:
        raise unencodable(f"not JSON: {error}") from None
    except RecursionError as error:
        raise InvalidEventError("data", f"not JSON: {error}") from None
