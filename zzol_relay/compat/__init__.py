"""Names and arguments of early releases, as adapters over today's code. ``README.md`` here lists them.

``import zzol_relay`` loads only two modules of this package: ``old_names`` attaches the adapters, and ``old_places``
keeps the old paths of modules. An adapter is loaded only when an old spelling is used, through ``old_names`` or in a
line with the comment ``# compat``. ``deprecation`` has the warning that each of them gives.

The pre-release is commit 676a3a6, the version before release 0.1; messages name that commit. An adapter's ``today``
is the current function that it wraps.

1. Events: ``channels``, ``events``, ``tails``, ``telemetry`` and ``fake_broker``.
2. The tools of operators: ``filters``, ``dead_letters`` and ``finding``.
3. Settings and the command line: ``settings``, ``settings_table``, ``commands`` and ``json_keys``.
4. Monitoring: ``metrics``, ``dashboard_arguments`` and ``dashboard_routes``.
5. ``hub``: the old protocol and its names. ``conversion``: the old tables and streams.
"""
