"""Parsers for configuration input.

- ``values``: durations, sizes and other typed values.
- ``urls``: options in database and Redis URLs.
- ``times``: the durations and moments that the API accepts as arguments.
- ``key_forms``: secrets pasted with stray quotes or whitespace.
- ``placeholders``: references to environment variables.
- ``field_names``: detects misspelled field names.
- ``ambiguous_numbers``: warns about numbers that may not mean what the user intended.
- ``foreign_files``: recognizes other tools' configuration files.
"""
