"""Reads what people write: ``values``, ``urls``, ``key_forms`` and ``placeholders``.

``doubts`` warns of numbers that probably mean something else.
``foreign_files`` recognises the configurations of other tools.
"""
