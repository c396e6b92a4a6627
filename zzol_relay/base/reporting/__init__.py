"""How the relay reports.

``observers`` get its telemetry. ``masking``, ``error_report`` and ``tracebacks`` keep secrets and data out.
``pydantic_errors`` names invalid fields. ``histogram`` counts durations.
"""
