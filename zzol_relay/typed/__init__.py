"""Declared events: each type of event has a Pydantic model, from the commit to the browser.

A *row* is an ORM object. A *record* is the shape of a class with fields, and its *slots* are those fields by JSON key.

1. ``declarations``: ``EventTypes`` knows the types of each stream, and the inputs of the hubs.
2. ``data_type`` reads JSON as a model, and formats the errors. ``model_rules`` refuses models that would lose data.
3. ``writing`` checks an event's data. ``pruning`` removes the keys that are not in the type's ``shapes``, and
   ``read_back`` finds values that change in a round trip. ``objects`` finds the declared class of each object, and
   ``serializer_input`` the undeclared keys that a serializer may have written. If the data has ``rows``, their
   ``relationships`` are added before pruning. After it, ``conversion`` builds the declared class from each
   ``row_input``, and ``idempotence`` finds the values that a handler would change again.
4. ``handlers`` gives the model to a consumer that asks for it.
5. ``inputs`` reads what clients send, with ``input_outline``, ``input_schema``, ``input_unions`` and ``finite``.
6. ``private_names`` compares the rule ``per_user`` with the ``written_keys`` of the models.
7. ``schema`` describes all of it as JSON Schema.
8. ``core_schema`` has what the modules that walk Pydantic's core schema share.

No other feature imports this one. The outbox and the direct publishers call a ``DataCheck``, a hub gets a function for
each stream that reads its inputs, and a consumer gets a wrapped handler.

Design decisions:

- **The JSON is checked, and not the object.** A model may have been changed after it was made, and it may leave fields
  out. So the check reads the bytes that will be stored, as a consumer would.
- **Only rows are converted.** A row gets the values that its declared model writes, under its own keys and without
  defaults. Dicts and instances of the model only lose keys.
- **Pruning fails closed.** If a key may be an excluded field, or that of a subclass, it is removed, even if handlers
  then cannot read the event. Only checks that warn may sample.
- **Writers are strict, and readers are tolerant.** Declarations are not stored, so each process knows only its own. In
  a rolling deploy, an old process must live with the fields and types of a new one.
- **Pydantic is imported inside functions,** which run only after the application has passed a model.

``docs/reference/typed-reference.md`` has the rare cases.
"""
