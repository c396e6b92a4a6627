"""Typed events: one Pydantic model describes each event type, all the way from the commit to the browser.

Terms used in this package:

- To *write* or *dump* is to serialize to JSON. To *read* is to parse and validate JSON, as a consumer would.
- The *declared class* is the class that the event's model specifies at a given position in the data.
- A *row* is an object that its declared class hasn't validated, usually an ORM object.
- A *shape* describes one position in a type's data. A *record* describes a class with fields.
- A *mask* is an application validator or serializer that hides a value, such as all but the end of a card number.

Read in this order:

1. ``declarations``: ``EventTypes`` is the registry of each stream's event types and hub inputs.
2. ``data_type`` parses JSON into a model, dropping unknown keys that the model forbids, and formats errors.
   ``model_rules`` rejects models that would lose or leak data.
3. ``writing`` validates outgoing data and dumps it. Guided by the type's ``shapes``, ``instances`` converts ``rows``
   and subclass instances to their declared classes, and ``row_masks`` refuses those whose own masks would be lost.
   ``partial_updates`` keeps omitted keys out, and ``read_back`` finds what a consumer would read differently.
4. ``handlers`` passes a model instance to handlers whose annotation asks for one.
5. ``inputs`` validates client input, using ``input_outline``, ``input_schema``, ``input_unions`` and ``finite``.
6. ``private_names`` checks a hub's ``per_user`` rule against the keys that the models write (``written_keys``).
7. ``schema`` exports the declarations as JSON Schema.
8. ``core_schema`` contains shared helpers for walking Pydantic's core schema.

No other feature imports this package. The outbox and the direct publishers call a ``DataCheck``, a hub receives one
input parser per stream, and a consumer receives a wrapped handler.

Design decisions:

- **Validate, then dump.** Only an instance of the declared class is ever serialized, so only declared fields can be
  sent. There is no fallback: if any step fails, the event is refused.
- **Read what was written.** An instance may have been modified since it was created, and a serializer may write
  something that its field rejects. The writer therefore reads the bytes that will be stored, just as a consumer would.
- **Writers are strict, and readers are tolerant.** Declarations aren't stored, so each process knows only its own.
  During a rolling deploy, old processes must tolerate the fields and event types that new ones add.
- **Pydantic is imported inside functions,** which run only after the application has passed in a model.

See ``docs/reference/typed-reference.md`` for edge cases.
"""
