"""Events, and their encoding in stream entries.

Begin with ``event``. ``data`` is its JSON, with ``pydantic_models``. ``event_defaults`` gives it an id and a time.
Direct events also have ``direct_fields``, such as the ``client_info`` of their sender. Readers get an
``inbound_event``, and compare ``entry_ids``. ``class_values`` is for the application's subclasses.
"""
