"""The multiprocess mode of prometheus-client does not hide the relay's metrics silently."""

import pytest
from prometheus_client import REGISTRY

from zzol_relay.metrics import Metrics


@pytest.mark.parametrize(
    ("variable", "registry", "warnings"),
    [
        ("PROMETHEUS_MULTIPROC_DIR", None, 1),
        ("prometheus_multiproc_dir", None, 1),
        ("PROMETHEUS_MULTIPROC_DIR", REGISTRY, 0),
        ("ANOTHER_DIR", None, 0),
    ],
)
def test_a_warning_names_what_to_scrape(variable, registry, warnings, monkeypatch, tmp_path, caplog):
    monkeypatch.setenv(variable, str(tmp_path))
    Metrics(registry).close()
    assert caplog.text.count("scrape /metrics on each process's own port") == warnings
