"""What all tests of the dashboard share."""

import pytest


@pytest.fixture(autouse=True)
def long_sample_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the overview must not take a slow server for a dead one, or leave out the last hour."""
    for name in ("_TIMEOUT_SECONDS", "_HOUR_TIMEOUT_SECONDS"):
        monkeypatch.setattr(f"zzol_relay.operations.sampler.{name}", 30.0)
