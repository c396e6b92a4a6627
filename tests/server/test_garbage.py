"""A full garbage collection stops all clients of ``serve``. So a crowd starts none, and garbage does."""

import functools
import gc
import sys
import weakref

import pytest

from zzol_relay.server.garbage import FullCollections


class Knot:
    def __init__(self):
        self.itself = self


@pytest.mark.extended
@pytest.mark.skipif(not gc.get_threshold()[2], reason="this Python collects in increments")
async def test_only_memory_that_no_client_explains_starts_a_full_collection(monkeypatch, request):
    request.addfinalizer(functools.partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(700, 10, 10)
    gc.collect()
    before, clients = sys.getallocatedblocks(), []
    count_blocks = sys.getallocatedblocks
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: count_blocks() - before + 100_000)
    collections = FullCollections(clients)
    with collections.disabling_automatic():
        old = Knot()
        gc.collect()
        garbage = weakref.ref(old)
        del old
        clients += [[[] for _ in range(150)] for _ in range(2000)]
        await collections.check()
        assert garbage() is not None

        del clients[1000:]
        clients[0] += [[] for _ in range(500_000)]
        await collections.check()
        assert garbage() is None

        done = gc.get_stats()[2]["collections"]
        await collections.check()
        assert gc.get_stats()[2]["collections"] == done
    assert gc.get_threshold() == (700, 10, 10)
