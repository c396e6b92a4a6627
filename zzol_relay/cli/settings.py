"""``zzol-relay settings``."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from typing import Any

import msgspec
import typer

from zzol_relay.base.config.settings import ENV_PREFIX, SECRETS, Settings, server_variables, value_sources
from zzol_relay.base.config.settings_file import SERVER_KEYS, require_variables
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.reporting.masking import mask_value
from zzol_relay.cli import logs
from zzol_relay.cli.context import Json, Options, options_of
from zzol_relay.cli.deployment_settings import SourcedValue, read_deployment
from zzol_relay.cli.output import print_json, print_table

_PLAIN = tuple(name for name in SERVER_KEYS if name not in ("streams", "limits", "webhooks", "backend"))
"""Webhooks and the backend are not shown, because any part of their URLs may be a secret."""


def settings(context: typer.Context, json: Json = False) -> None:
    """Show the current settings and their sources. Passwords are masked.

    Rows that begin with "serve." show the rules and limits from the --config file. Rows that begin with "deployment."
    show the values in effect across all processes, and are omitted if the database is unavailable.
    """
    options = options_of(context)
    own = _local_settings(options)
    notes = []
    try:
        served = _server_settings(options.file)
    except ConfigurationError as error:
        served = {}
        notes.append(f"the rules and limits of serve are not shown: {error}")
    deployment = read_deployment(options.settings)
    if isinstance(deployment, str):
        notes.append(f"the deployment's effective settings are not shown: {deployment}")
        deployment = {}

    rows = own | _prefixed("serve", served) | _prefixed("deployment", deployment)
    if json:
        entries = {name: each._asdict() for name, each in rows.items()}
        for name in own.keys() & deployment.keys():
            entries[name]["deployment"] = deployment[name]._asdict()
        print_json(entries)
    else:
        print_table(("Setting", "Value", "Source"), [(name, *each) for name, each in rows.items()])
    for note in notes:
        logs.notify_user(note)


def _local_settings(options: Options) -> dict[str, SourcedValue]:
    sources = value_sources(os.environ, options.given)
    sources |= {name: "--config" for name in options.file if sources.get(name) == "default"}
    shown = {}
    for name in Settings.__struct_fields__:
        value = getattr(options.settings, name)
        shown[name] = SourcedValue(_masked(name, value), sources[name])
    return shown


def _server_settings(file: Mapping[str, Any]) -> dict[str, SourcedValue]:
    """Return the values that ``serve`` would load from the file. Raise ``ConfigurationError`` if they are invalid."""
    if file.keys().isdisjoint(SERVER_KEYS):
        return {}
    # Imported here because it loads the hub, which is slow.
    from zzol_relay.server.config import load_config

    variables = server_variables(os.environ)
    values = {**file, **variables}
    require_variables([values.get(name) for name in (*_PLAIN, "streams", "limits")])
    if isinstance(values.get("webhooks"), dict):
        values["webhooks"] = {name: table for name, table in values["webhooks"].items() if table}
    tables = values.get("streams", {})
    # A file without streams is valid, because serve also takes them from --stream.
    config = load_config(values, {} if tables else {"room": {}})

    shown = _with_sources({name: getattr(config, name) for name in _PLAIN}, values)
    shown |= {name: SourcedValue(shown[name].value, ENV_PREFIX + name.upper()) for name in variables}
    for name, table in tables.items():
        fields = msgspec.structs.asdict(config.streams[name])
        del fields["name"]
        # A webhook implicitly enables groups on its stream, so attribute that value to the file too.
        written = {"groups": True, **table} if fields["groups"] else table
        shown |= _prefixed(f"streams.{name}", _with_sources(fields, written))
    return shown | _prefixed("limits", _with_sources(dataclasses.asdict(config.limits), values.get("limits", {})))


def _with_sources(values: Mapping[str, Any], written: Mapping[str, Any]) -> dict[str, SourcedValue]:
    shown = {}
    for name, value in values.items():
        as_in_toml = list(value) if isinstance(value, tuple) else value
        source = "--config" if name in written else "default"
        shown[name] = SourcedValue(as_in_toml, source)
    return shown


def _prefixed(prefix: str, shown: Mapping[str, SourcedValue]) -> dict[str, SourcedValue]:
    return {f"{prefix}.{name}": each for name, each in shown.items()}


def _masked(name: str, value: Any) -> Any:
    if name in SECRETS:
        return "***" if value else ""
    return mask_value(value) if isinstance(value, str) else value
