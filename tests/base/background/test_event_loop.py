"""Under gevent, background loops and the application's own loop share one native thread."""

import platform

import pytest

pytestmark = pytest.mark.quick

PROGRAM = """
from zzol_relay.base.background.event_loop import new_event_loop
from gevent import monkey; monkey.patch_all()
import asyncio, random, sys, threading, time, greenlet

random.seed(1)
switches = []
profiler = lambda event, greenlets: switches.append(event)
greenlet.settrace(profiler)
state = lambda: (asyncio.get_running_loop(), asyncio.current_task(), sys.get_asyncgen_hooks())

async def work(steps):
    own = state()
    for _ in range(steps):
        await asyncio.sleep(random.choice([0, 0.001]))
        assert state() == own
        switches.clear()
        time.sleep(random.choice([0, 0.001]))  # Other greenlets run in the middle of this task.
        assert state() == own
        assert switches

async def start():
    for thread in threads:
        thread.start()

loops = [new_event_loop(), new_event_loop()]
threads = [threading.Thread(target=loop.run_forever, daemon=True) for loop in loops]
asyncio.run(start())
futures = [asyncio.run_coroutine_threadsafe(work(100), loop) for loop in loops]
for _ in range(30):
    asyncio.run(work(3))
for future in futures:
    future.result(20)

# A profiler may replace the trace function without calling the previous one.
loops.append(new_event_loop())
threads.append(threading.Thread(target=loops[-1].run_forever, daemon=True))
threads[-1].start()
time.sleep(0.001)
greenlet.settrace(profiler)
future = asyncio.run_coroutine_threadsafe(work(10), loops[-1])
asyncio.run(work(10))
future.result(20)

for loop, thread in zip(loops, threads):
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
print(greenlet.gettrace() is profiler, *sys.get_asyncgen_hooks())
"""


@pytest.mark.extended
def test_each_loop_keeps_its_own_state_across_greenlet_switches(run_child):
    assert run_child(PROGRAM).output() == ["True None None"]


WITHOUT_A_NAME = """
from gevent import monkey; monkey.patch_all()
import asyncio, sys, threading
from zzol_relay.base.background.event_loop import call_with_loop, new_event_loop
from zzol_relay.base.errors import ConfigurationError

if sys.argv[1] == "_thread_id":
    asyncio.BaseEventLoop._thread_id = property(fset=lambda loop, value: None)
    asyncio.BaseEventLoop.is_running = lambda loop: False
else:
    delattr(asyncio, sys.argv[1])
try:
    loop = new_event_loop()
except ConfigurationError as error:
    print(error)
else:
    threading.Thread(target=loop.run_forever, daemon=True).start()
    print(call_with_loop(asyncio.get_running_loop) is loop)
"""


@pytest.mark.extended
@pytest.mark.parametrize("name", ["_set_running_loop", "_enter_task", "_leave_task", "_thread_id"])
def test_a_missing_private_name_of_asyncio_is_refused_at_the_start(name, run_child):
    (line,) = run_child(WITHOUT_A_NAME, name).output()
    assert f"Python {platform.python_version()} lacks {name}" in line


@pytest.mark.extended
def test_the_running_loop_is_read_in_the_public_way(run_child):
    assert run_child(WITHOUT_A_NAME, "_get_running_loop").output() == ["True"]


HANDLERS = """
import sys
if sys.argv[1] == "preloaded":
    import asyncio
from gevent import monkey; monkey.patch_all()
import asyncio, gc, queue, threading, weakref
from concurrent.futures import ThreadPoolExecutor
from zzol_relay.base.background.event_loop import call_isolated, new_event_loop

relay_loop = new_event_loop()
threading.Thread(target=relay_loop.run_forever, daemon=True).start()
local, results, loops = threading.local(), queue.Queue(), weakref.WeakSet()

async def where():
    await asyncio.sleep(0.001)
    return "relay" if asyncio.get_running_loop() is relay_loop else local.name

def report(future):
    results.put(future.result())

def run_if_idle(loop):
    results.put("running" if loop.is_running() else loop.run_until_complete(where()))

def run_tasks(loop):
    task = loop.create_task(where())
    threading.Event().wait(0.001)
    assert asyncio.all_tasks(loop) == {task}
    results.put(loop.run_until_complete(task))

def close(loop):
    results.put(loop.run_until_complete(where()))
    loop.close()
    assert loop.is_closed()

def send(loop):
    results.put(asyncio.run_coroutine_threadsafe(where(), loop).result(5))

def forget(loop):
    asyncio.ensure_future(where()).add_done_callback(report)

def later(loop):
    loop.call_soon(results.put, "cancelled").cancel()
    loop.call_later(0.001, forget, loop)

def handler(way):
    local.name = "worker"
    try:
        loop = asyncio.get_event_loop()
    except RuntimeError:
        loop = asyncio.new_event_loop()
    loops.add(loop)
    globals()[way](loop)

for way in sys.argv[2:]:
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            error = pool.submit(call_isolated, relay_loop, handler, way).exception()
            print(way, repr(error) if error else results.get(timeout=5))
local.name = "main"
print(asyncio.get_event_loop().run_until_complete(where()))
del pool
gc.collect()
gc.collect()
print(sum(not loop.is_closed() for loop in loops), "open")
"""


@pytest.mark.extended
@pytest.mark.parametrize("order", ["patched first", "preloaded"])
def test_a_handler_runs_its_own_loop_or_leaves_the_work_to_the_relay(order, run_child):
    places = dict.fromkeys(["send", "forget", "later"], "relay")
    places |= dict.fromkeys(["run_if_idle", "run_tasks", "close"], "worker")
    expected = [f"{way} {place}" for way, place in places.items() for _ in range(2)]
    assert run_child(HANDLERS, order, *places).output() == [*expected, "main", "0 open"]


LOOP_OF_THE_APPLICATION = """
import sys
if sys.argv[1] == "preloaded":
    import asyncio
from gevent import monkey; monkey.patch_all()
import asyncio, gevent, threading
from concurrent.futures import ThreadPoolExecutor
from zzol_relay.base.background.event_loop import call_isolated, new_event_loop

pool = ThreadPoolExecutor(1)

def start_relay():
    loop = new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return lambda handler: pool.submit(call_isolated, loop, handler)

async def where():
    return asyncio.get_running_loop()

def send():
    return asyncio.run_coroutine_threadsafe(where(), asyncio.get_event_loop()).result(5)

async def main(handle=None):
    handle = handle or start_relay()
    print(await asyncio.wrap_future(handle(send)) is await where())
    return handle

handle = gevent.spawn(asyncio.run, main()).get()
asyncio.run(main(handle))
print(handle(send).result().is_running())

own = asyncio.new_event_loop()
asyncio.set_event_loop(own)
print(handle(lambda: asyncio.get_event_loop().run_until_complete(where())).result() is own)
handle(lambda: asyncio.run(where())).result()
print(asyncio.get_event_loop() is own)
"""


@pytest.mark.extended
@pytest.mark.parametrize("order", ["patched first", "preloaded"])
def test_a_handler_gets_the_loop_that_the_application_shares_with_it(order, run_child):
    shares_idle_loop = order == "preloaded"
    assert run_child(LOOP_OF_THE_APPLICATION, order).output() == ["True", "True", "True", str(shares_idle_loop), "True"]


PATCHED_LATE = """
import asyncio, sys, threading, zzol_relay
from zzol_relay.base.background.event_loop import call_isolated, call_with_loop, new_event_loop

is_loaded = lambda: "zzol_relay.base.background.greenlet_loops" in sys.modules
zzol_relay.Relay("sqlite:////never/opened.db")
ordinary = new_event_loop()
print(call_isolated(ordinary, is_loaded), call_with_loop(is_loaded))

from gevent import monkey; monkey.patch_all(ssl=False)
loop = new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()
print(call_isolated(ordinary, is_loaded), call_with_loop(asyncio.get_running_loop) is loop)
"""


@pytest.mark.extended
def test_the_loops_for_greenlets_are_loaded_only_after_monkey_patching(run_child):
    assert run_child(PATCHED_LATE).output() == ["False False", "True True"]
