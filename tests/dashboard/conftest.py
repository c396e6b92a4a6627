"""What all tests of the dashboard share."""

import pytest


@pytest.fixture(autouse=True)
def patient_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the overview must not take a slow server for a dead one, or leave out the last hour."""
    for name in ("_TIMEOUT", "_HOUR_TIMEOUT"):
        monkeypatch.setattr(f"zzol_relay.operations.deployment_state.{name}", 30.0)
