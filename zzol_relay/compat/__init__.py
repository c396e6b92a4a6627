"""Names and arguments of early releases, as adapters over today's code. ``docs/old-names.md`` lists them.

The rest of the package reaches this one only through ``zzol_relay.old_names`` and in lines with the comment
``# compat``, and only when an old spelling is used. ``deprecation`` has the warning that each of them gives.
"""
