"""A serializer is applied to a row once, and one that changes a number or a time causes a warning."""

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated

import pytest
import sqlmodel
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, create_model, field_serializer, model_validator

from tests.support.private_fields import SECRET, row, sender, warnings, warnings_with
from tests.support.typed_rows import Euros, Masked, Starred, Table, sent

TOKYO = timezone(timedelta(hours=9))
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


def written_by(serializer, kind=str):
    return Annotated[kind, PlainSerializer(serializer)]


class AvatarRow(Table, table=True):
    url: str = sqlmodel.Field(primary_key=True)
    email: str = SECRET

    @field_serializer("url")
    def _prefix(self, url):
        return f"/media/{url}"


class Avatar(BaseModel, frozen=True):
    url: written_by(lambda url: f"/media/{url}")
    email: Masked


def test_a_prefix_of_both_the_table_and_the_model_is_sent_once():
    assert sent(Avatar, AvatarRow(url="a")) == {"url": "/media/a", "email": "h***"}


def test_each_item_of_a_sorted_list_gets_one_prefix():
    items = Annotated[list[Avatar], AfterValidator(lambda items: sorted(items, key=lambda each: each.url))]
    data = sent(create_model("Album", items=items), row(items=[AvatarRow(url=url) for url in "cab"]))
    assert [each["url"] for each in data["items"]] == ["/media/a", "/media/b", "/media/c"]


def test_a_list_of_urls_gets_one_prefix():
    source, model = (create_model(name, urls=list[written_by(lambda url: f"/media/{url}")]) for name in "AB")
    assert sent(model, source(urls=["a", "b"])) == {"urls": ["/media/a", "/media/b"]}


def test_different_serializers_both_apply_because_either_may_be_a_mask():
    assert sent(create_model("Shown", url=Starred), AvatarRow(url=SECRET)) == {"url": "/***"}
    hiding = create_model("Hiding", url=Starred, email=str)
    assert sent(Avatar, hiding(url=SECRET, email=SECRET))["url"] == "/media/h***"


def test_a_validator_cannot_copy_what_both_serializers_mask():
    class Shown(BaseModel):
        email: written_by(lambda text: text[0] + "***")
        name: str

        @model_validator(mode="after")
        def _copy(self):
            self.name = self.email
            return self

    hiding = create_model("Hiding", email=Starred, name=str)
    assert sent(Shown, hiding(email=SECRET, name="")) == {"email": "h***", "name": "h***"}


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Euros, 2000, "20.0"),
        (dict[str, list[Euros]], {"a": [2000]}, '{"a":[20.0]}'),
        (written_by(lambda at: f"{at.astimezone(TOKYO):%F %T}", datetime), NOON, '"2026-01-02 21:00:00"'),
        (written_by(lambda at: at + timedelta(hours=9), datetime), NOON, '"2026-01-02T21:00:00Z"'),
        (written_by(lambda day: f"{day:%Y-%d-%m}", date), "2026-01-02", '"2026-02-01"'),
        (written_by(lambda span: span.seconds // 60, timedelta), 120, "2"),
    ],
)
def test_a_number_or_a_time_that_is_read_as_another_value_warns_once(annotation, value, expected, is_nested, caplog):
    model = create_model("Shown", value=annotation)
    data = row(value=value)
    send = sender(create_model("Outer", inner=model) if is_nested else model)
    for _ in range(2):
        assert f'{{"value":{expected}}}' in send({"inner": data} if is_nested else data)
    (warning,) = warnings(caplog)
    assert "field=Shown.value" in warning
    assert "computed_field" in warning
    assert expected not in warning


def test_a_table_that_inherits_the_serializer_warns_too(caplog):
    class Price(Table):
        cents: Euros = sqlmodel.Field(primary_key=True)

    class PriceRow(Price, table=True):
        pass

    assert sent(Price, PriceRow(cents=2000)) == {"cents": 20}
    assert warnings_with("a number or time that differs", caplog)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (written_by(str, int), 2000),
        (written_by(float, Decimal), Decimal("1.10")),
        (written_by(sorted, list[int]), [2, 1]),
        (written_by(lambda at: at.astimezone(TOKYO), datetime), NOON),
        (written_by(lambda flag: False, bool), True),
    ],
)
def test_other_serializers_do_not_warn(annotation, value, caplog):
    unsent = (written_by(str, datetime), Field(default_factory=datetime.now))
    sent(create_model("Shown", value=annotation, at=unsent), row(value=value))
    assert not warnings(caplog)
