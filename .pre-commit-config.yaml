# The hooks use the same Ruff as "make lint", which installs it, and the same files (CODE in the Makefile).
files: ^((zzol_relay|game_server|loadtest|migrations|docs/examples/arena|docs/generators|tests)/|hatch_build\.py$)
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, markdown]
        require_serial: true
