"""Parsers for configuration input.

- ``values``: durations, sizes and other typed values.
- ``urls``: options in database and Redis URLs.
- ``times``: the durations and moments that the API accepts as arguments.
- ``key_forms``: values pasted with stray quotes or whitespace.
- ``placeholders``: references to environment variables.
- ``field_names``: detects misspelled field names.
- ``ambiguous_numbers``: refuses numbers that could mean two things.
"""
