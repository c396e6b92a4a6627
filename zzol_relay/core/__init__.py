"""The words and the decisions that all other packages share. Nothing here needs a server.

1. Events: ``events``, with ``data``, ``pydantic_models`` and ``event_defaults``. Direct ones also have
   ``direct_fields``, such as the ``client_info`` of their sender. Readers get an ``inbound_event``, and compare
   ``entry_ids``.
2. What the relay tells you: ``errors``, ``telemetry`` and its ``observers``, and the ``log``. ``masking`` and
   ``error_report`` keep passwords and data out of these.
3. The decisions of the outbox: ``lifecycle``, ``ordering``, ``retry_policy``, ``pauses``, ``shard_state`` and
   ``busy_channels``.
4. Reading what people write: ``values``, ``urls`` and ``key_forms``.
5. What the servers must offer: ``server_requirements`` and ``privileges``.
6. Only for the names of early releases: ``lazy_adapters`` and ``old_settings``.
"""
