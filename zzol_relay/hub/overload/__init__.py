"""Load shedding: refuses inputs and new connections while more arrive than the process can handle.

``docs/running/scaling.md`` says what users see. This note says how the hub decides. Times are for ``max_delay = 0.25``.

Work queues up in the sockets, which makes each event loop iteration longer, and in the streams, when the hub's reader
lags. The hub samples both in *periods* of 10 ms, or of one iteration if that is longer. A period is *late* if it had
over 36 ms of work, or if the reader is behind. *Work* is the CPU time of the loop's thread. So a *pause*, in which the
process was stopped or descheduled, is no overload by itself.

The states::

    IDLE <--> WATCHING <--> LATE --> OVERLOADED --(a second without a refusal)--> WATCHING

- IDLE: nothing arrives, and no timer runs.
- WATCHING: all is accepted and counted.
- LATE: all is still accepted. One period that is not late ends this state. An overload begins after three late periods
  in a row, unless there were only few inputs and connections, the periods are getting shorter, or the process is
  catching up after a pause. If the second period was far too long, it can begin in the middle of the third.
- OVERLOADED: each period has an *allowance* of inputs, which is steered towards 16 ms of work. Clients that have sent
  less than the average come first. A few new connections get in, unless the inputs of several clients are refused.

What must always hold:

1. The gate is asked before an input has any effect, so a client can safely send a refused input again.
2. Only inputs and new connections are refused. Deliveries, pings and other commands never ask the gate.
3. One pause or one burst is no overload, if the process catches up soon.
4. What would not begin an overload does not keep one going. The allowance falls only while inputs are refused or queue.
5. One client cannot crowd out the inputs of the others, or keep new clients out.
6. ``Gate`` has no clock and does no I/O, so tests can run it against a model of the loop.

An example: an input costs 0.2 ms, so the process can do 5,000 per second, and 10,000 per second begin to arrive.

1. Each iteration handles what arrived during the last, so they double: 20, 40, 80, 160 ms. The last three are late.
2. The overload begins. 800 inputs made 160 ms of work, and the target is a tenth of that. So the allowance is 80.
3. 1,600 inputs have piled up meanwhile. 80 are accepted, and the others get a temporary error. A refusal costs time
   too, so this period is still long, and the allowance falls further.
4. The backlog is gone. The allowance rises again until periods have 16 ms of work. A third of the inputs get through.
5. The load drops, and all inputs fit. A second later the overload ends, and the clients' shares are forgotten.

The gate accepts about the first quarter of a second of such an overload, because a burst looks the same: think of 3,000
players who answer a question. No order of work can deliver these inputs before their CPU time has been spent, so they
wait longest. But they need several iterations end to end, and these are long by then. So they are passed on in the
middle of an iteration, and do not wait until all newer inputs have been read and refused:

- ``direct/redis/pipeline.py`` sends 200 inputs to Redis as soon as it has them. It does not mistake a long
  loop iteration for a Redis that hangs.
- ``hub/rooms/rooms.py`` writes a read of 100 entries or more to the clients at once.

The files that take part:

- ``gate``: the decisions, and the constants. Each constant says what goes wrong without it.
- ``watch``: ``Overload`` has the timer and the clocks, runs the gate, and logs when refusals begin.
- ``hub/session.py`` asks for each input, and ``Hub.admission`` for each connection. The hub's rooms say whether the
  reader is behind.
- ``server/handshakes.py`` spreads a burst of handshakes over several iterations, before the gate sees them.
  ``hub/wire/websockets_departures.py`` and ``hub/session.py`` do the same for a mass disconnect.
- ``tests/hub/test_overload_gate.py`` has the model. Evaluate a change with ``python -m loadtest bench taps``.
"""
