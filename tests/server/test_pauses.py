"""What stops the event loop of ``serve``."""

import gc
import sys

import pytest

from zzol_relay.server import run


@pytest.mark.skipif(not gc.get_threshold()[2], reason="this Python collects in increments")
def test_a_crowd_of_new_objects_starts_no_full_collection(request):
    thresholds, interval = gc.get_threshold(), sys.getswitchinterval()
    request.addfinalizer(lambda: (gc.set_threshold(*thresholds), sys.setswitchinterval(interval)))
    run._shorten_pauses()
    gc.collect()
    before = gc.get_stats()[2]["collections"]
    # About as many as 5,000 connections have.
    kept = [[] for _ in range(400_000)]
    assert (gc.get_stats()[2]["collections"], len(kept)) == (before, 400_000)
