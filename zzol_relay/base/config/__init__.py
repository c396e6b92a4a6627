"""The configuration of one process.

1. ``settings``: ``Settings`` and ``Stream``, and how they are loaded from arguments and the environment.
2. ``settings_file``: reads the TOML file of ``--config``.
3. ``parsing``: parses durations, sizes, URL options, keys and placeholders.

``base/effective_settings`` resolves the settings on which all processes of a deployment must agree.
"""
