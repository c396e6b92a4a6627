"""The command ``zzol-relay``, described in docs/reference/cli.md.

1. ``program``: the global options, and the list of commands. ``base/config/settings_file.py`` reads ``--config``.
2. ``context``: the options and the relay that a command works with.
3. The commands, each in the module with its name. ``status`` is a short one. ``resume`` is in ``pause``,
   ``dismiss-loss`` in ``republish``, and ``recover`` and ``cleanup`` are in ``worker``.
4. Parts of commands: ``serve_checks`` (``serve``), ``application`` (``worker`` and ``schema``), ``first_steps``
   (``status``), ``deployment_settings`` (``settings``), ``dead_letter_hints``, ``replay_wait`` (``--wait``), and
   ``pending_replays`` (``--pending``).
5. ``filters``, ``output``, ``logs`` and ``failures``: how commands select events, print, log and fail.

Each run reads the options of all commands. So a command imports what is slow to load inside its function.
"""

from zzol_relay.cli.program import main

__all__ = ["main"]
