"""The ``zzol-relay`` command, documented in docs/reference/cli.md.

Suggested reading order:

- ``entry`` defines the global options, and ``program`` registers the commands. The ``--config`` file is parsed in
  ``base/config/settings_file.py``.
- ``context`` provides each command with its options and a relay.
- Most commands live in a module of the same name; ``status`` is a short example. The exceptions are ``resume`` (in
  ``pause``), ``dismiss-loss`` (in ``republish``), and ``recover`` and ``cleanup`` (in ``worker``).
- Some commands have helper modules: ``serve_checks`` (for ``serve``), ``application`` (``worker`` and ``schema``),
  ``deployment_settings`` (``settings``), ``dead_letter_hints``, ``replay_wait``
  (``--wait``) and ``pending_replays`` (``--pending``).
- ``filters``, ``output``, ``logs`` and ``failures`` handle event selection, printing, logging and error reporting.

Every command imports all command modules to collect their options, so put slow imports inside the command function.
"""

from zzol_relay.cli.entry import main

__all__ = ["main"]
