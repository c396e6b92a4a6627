"""Typed events: one Pydantic model describes each event type, all the way from the commit to the browser.

Terms used in this package:

- To *write* is to serialize to JSON. To *read* is to parse and validate JSON, as a consumer (a *reader*) would.
- The *declared class* is the class that the event's model specifies at a given position in the data.
- A *row* is an object that its declared class hasn't validated, usually an ORM object.
- A *shape* describes the structure of a type's JSON. A *record* is the shape of a class with fields, and its *slots*
  are those fields, indexed by JSON key.
- *Pruning* removes undeclared keys from the JSON, so that private fields don't leak to clients.
- A *mask* is an application validator or serializer that hides a value, such as all but the end of a card number.

Read in this order:

1. ``declarations``: ``EventTypes`` is the registry of each stream's event types and hub inputs.
2. ``data_type`` parses JSON into a model and formats errors. ``model_rules`` rejects models that would lose data.
3. ``writing`` validates outgoing data. ``pruning`` removes the keys that aren't in the type's ``shapes``, and
   ``read_back`` detects values that change in a round trip. ``objects`` pairs each object with its declared class, and
   ``serializer_input`` finds undeclared keys that a serializer may have written. If the data contains ``rows``, their
   ``relationships`` are added before pruning. After pruning, ``conversion`` builds the declared class from each row's
   attributes (``row_input``), and ``idempotence`` finds values that would change when a consumer validates them again.
   ``masks`` tells whether a type may have a mask at all.
4. ``handlers`` passes a model instance to handlers whose annotation asks for one.
5. ``inputs`` validates client input, using ``input_outline``, ``input_schema``, ``input_unions`` and ``finite``.
6. ``private_names`` checks a hub's ``per_user`` rule against the keys that the models write (``written_keys``).
7. ``schema`` exports the declarations as JSON Schema.
8. ``core_schema`` contains shared helpers for walking Pydantic's core schema.

No other feature imports this package. The outbox and the direct publishers call a ``DataCheck``, a hub receives one
input parser per stream, and a consumer receives a wrapped handler.

Design decisions:

- **Validate the JSON, not the object.** A model instance may have been modified since it was created, and it may omit
  fields when serialized. The check therefore reads the bytes that will be stored, just as a consumer would.
- **Only rows are converted.** A row is sent with the values that its declared model writes, but it keeps its own keys
  and gains no defaults. Dicts and instances of the model are only pruned.
- **Pruning fails closed.** A key that might belong to an excluded field or to a subclass is removed, even if that makes
  the event unreadable for handlers. Sampling is allowed only for checks that merely log a warning.
- **Writers are strict, and readers are tolerant.** Declarations aren't stored, so each process knows only its own.
  During a rolling deploy, old processes must tolerate the fields and event types that new ones add.
- **Pydantic is imported inside functions,** which run only after the application has passed in a model.

See ``docs/reference/typed-reference.md`` for edge cases.
"""
