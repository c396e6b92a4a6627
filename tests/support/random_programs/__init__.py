"""Check on random programs that adding the relay changes nothing else in an application.

- ``programs`` generates a program from a seed.
- ``execution`` runs it, with or without its relay calls, and notes what each statement returned.
- ``applications`` provides the transactions, the connection pool and the consumers that a program runs with.
- ``comparison`` compares the runs, and reduces a failing program to the steps that matter.
"""
