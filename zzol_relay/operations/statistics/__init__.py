"""Rates and totals over time, for the dashboard's charts and the diagnosis.

1. ``trends`` derives rates from the counters in successive heartbeats.
2. ``last_hour`` counts the last hour's events per minute.
3. ``history_writer`` stores each process's hourly counts, and ``history`` summarizes them for the History page.
"""
