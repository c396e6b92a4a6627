"""Parses configuration input: ``values``, ``urls``, ``key_forms`` and ``placeholders``.

``field_names`` detects typos. ``ambiguous_numbers`` warns of numbers that probably mean something else.
``foreign_files`` recognises the configurations of other tools.
"""
