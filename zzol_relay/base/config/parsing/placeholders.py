"""Expand ``${NAME}`` placeholders, and prevent unexpanded placeholders from being used as secrets.

A placeholder is easy to guess and appears in files that many people can read, so accepting one as a key would let
strangers in.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from zzol_relay.base.errors import ConfigurationError

_EXPANDABLE = re.compile(r"(?P<escape>\$)?\$\{(?P<name>[A-Za-z_]\w*)(?::-(?P<default>[^{}]*))?\}", re.ASCII)
"""The syntax that we expand. A bare ``$NAME`` is left alone, because passwords can contain dollar signs."""

_WHOLE_FORMS = (
    r"\$+\{.+\}",  # shells, Compose, Spring, GitHub Actions
    r"\$\([\w ./-]+\)",  # Kubernetes, make, a command of a shell
    r"\$[A-Za-z_]\w*",  # shells
    r"\{\{.+\}\}",  # Helm, Ansible, CloudFormation
    r"<%.+%>",  # Ruby
    r"#\{[\w.:-]+\}#?",  # Octopus, Azure Pipelines
    r"\{(\$|env[.:])?[A-Za-z_]+\}",  # Caddy, Python
    r"%?env\([\w:'\"]+\)%?",  # Symfony, Prisma
    r"(\$?env:(//)?|os\.environ/|process\.env\.)[A-Z_][A-Z0-9_]*",  # PowerShell, and many servers
    r"__[A-Z][A-Z0-9_]*__",  # sed
    r"(op://|ref\+\w+://|vault:[\w-]+/|arn:aws[\w-]*:(secretsmanager|ssm):).+",  # the address of a secret in a store
    r"ENC\[.+\]|@Microsoft\.KeyVault\(.+\)",  # SOPS, Azure
    r"%[A-Za-z_]\w*%",  # Windows
    r"@[A-Z][A-Z0-9_]*@",  # CMake
    r"<[A-Za-z][A-Za-z _-]*>",  # manuals
)
_PLACEHOLDER = re.compile("|".join(_WHOLE_FORMS), re.ASCII)
_INNER_PLACEHOLDER = re.compile(r"\$\{\w[^{}]*\}|\$\(\w+\)|\{\{[^{}]+\}\}|<%=|%[A-Z]+_\w+%|\$[A-Z]+_[A-Z]")
"""The forms that also count as part of a longer secret, as in ``production-${KEY}``."""


def fill(text: str, environ: Mapping[str, str]) -> str:
    """Expand each ``${NAME}`` and ``${NAME:-default}`` in ``text``. ``$${NAME}`` produces a literal ``${NAME}``.

    Raises ``ConfigurationError`` if a variable is unset or empty and has no default. Substituting an empty string would
    be unsafe: an empty ``token_issuer``, for example, disables the issuer check.
    """

    def value_of(placeholder: re.Match[str]) -> str:
        if placeholder["escape"]:
            return placeholder[0].removeprefix("$")
        name = placeholder["name"]
        if environ.get(name):
            return environ[name]
        if placeholder["default"] is not None:
            return str(placeholder["default"])
        state = "is empty" if name in environ else "is not set"
        raise ConfigurationError(f"the variable {name} {state}; give it a value, or write $${{{name}}} for that text")

    return _EXPANDABLE.sub(value_of, text)


def refuse_placeholder(name: str, secret: str) -> None:
    """Raise ``ConfigurationError`` if ``secret``, the value of the setting ``name``, looks like a placeholder."""
    if _PLACEHOLDER.fullmatch(secret) or _INNER_PLACEHOLDER.search(secret):
        raise ConfigurationError(
            f"{name} is a placeholder that nothing has replaced, or looks like one, so others could guess it; give the"
            " secret itself, or choose another. Only the file of --config takes variables, written as ${NAME}"
        )
