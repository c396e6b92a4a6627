"""Without the extra ``serve``, nothing has made sure that uvicorn is new enough."""

import pytest

from zzol_relay.server.http_guards import check_uvicorn


@pytest.mark.parametrize(("version", "warns"), [("0.30.0", True), ("0.53.0", False)])
def test_an_old_uvicorn_is_reported(version, warns, monkeypatch, caplog):
    monkeypatch.setattr("uvicorn.__version__", version)
    check_uvicorn()
    assert ("too old" in caplog.text) == warns
