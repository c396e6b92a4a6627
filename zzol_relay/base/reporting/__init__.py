"""How the relay reports.

``observers`` get its telemetry. ``masking``, ``error_report`` and ``tracebacks`` keep secrets and data out.
``histogram`` counts durations.
"""
