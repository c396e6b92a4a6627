"""The lines for rows in docs/running/upgrading-early.md and docs/guides/typed-events.md."""

import re
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Annotated

import pytest
import sqlmodel
from pydantic import PlainSerializer, create_model

from tests.support.private_fields import SECRET, sender
from tests.support.processes import ROOT
from tests.support.typed_rows import Euros, Table
from zzol_relay import InvalidEventError

pytestmark = pytest.mark.docs


class SaleRow(Table, table=True):
    price: int = sqlmodel.Field(2000, primary_key=True)
    email: str = SECRET


def run_line(page, start, **names):
    (line,) = re.findall(rf"`({re.escape(start)}.*?)`", (ROOT / "docs" / page).read_text(encoding="utf-8"))
    return eval(line, names)


@pytest.mark.parametrize(
    ("declared", "converted"),
    [(Euros, "20.0"), (Decimal, '"2000"'), (timedelta, '"PT33M20S"'), (datetime, '"1970-01-01T00:33:20Z"')],
)
def test_a_dict_of_columns_keeps_their_bytes(declared, converted):
    send = sender(create_model("Sale", price=declared))
    assert send(SaleRow()) == f'{{"price":{converted}}}'
    assert send(run_line("running/upgrading-early.md", "row.model_dump(", row=SaleRow())) == '{"price":2000}'


def test_the_model_raises_where_a_row_is_sent_unmasked():
    model = create_model("Sale", email=Annotated[str, PlainSerializer(lambda email: email.split("@")[1])])
    send = sender(model)

    def validated(row):
        return run_line("guides/typed-events.md", "Model.model_validate(", Model=model, row=row)

    assert send(validated(SaleRow(email="ann@example.com"))) == '{"email":"example.com"}'
    assert SECRET in send(SaleRow())
    with pytest.raises(InvalidEventError):
        send(validated(SaleRow()))
