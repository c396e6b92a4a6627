"""Placeholders such as ``${NAME}``: fills ours, and keeps those that nothing has filled from becoming a secret.

A placeholder stands in files that many people can read, and is easy to guess. As a key, it would let strangers in.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.settings")

_OURS = re.compile(r"(?P<escape>\$)?\$\{(?P<name>[A-Za-z_]\w*)(?::-(?P<default>[^{}]*))?\}", re.ASCII)
"""A bare ``$NAME`` is left alone, because passwords have dollar signs."""

_WHOLE_FORMS = (
    r"\$+\{.+\}",  # shells, Compose, Spring, GitHub Actions
    r"\$\([\w ./-]+\)",  # Kubernetes, make, a command of a shell
    r"\$[A-Z][A-Z0-9]*(_[A-Z0-9]+)+",  # shells
    r"\{\{.+\}\}",  # Helm, Ansible, CloudFormation
    r"<%.+%>",  # Ruby
    r"#\{[\w.:-]+\}#?",  # Octopus, Azure Pipelines
    r"\{(\$|env[.:])?[A-Za-z_]+\}",  # Caddy, Python
    r"%?env\([\w:'\"]+\)%?",  # Symfony, Prisma
    r"(\$?env:(//)?|os\.environ/|process\.env\.)[A-Z_][A-Z0-9_]*",  # PowerShell, and many servers
    r"__[A-Z][A-Z0-9_]*__",  # sed
    r"(op://|ref\+\w+://|vault:[\w-]+/|arn:aws[\w-]*:(secretsmanager|ssm):).+",  # the address of a secret in a store
    r"ENC\[.+\]|@Microsoft\.KeyVault\(.+\)",  # SOPS, Azure
)
_WHOLE = re.compile("|".join(_WHOLE_FORMS), re.ASCII)
"""No generator and no person chooses a secret of these forms."""
_PASSWORD_FORMS = (
    r"%[A-Za-z_]\w*%",  # Windows
    r"@[A-Z][A-Z0-9_]*@",  # CMake
    r"<[A-Za-z][A-Za-z _-]*>",  # manuals
)
_LIKE_A_PASSWORD = re.compile("|".join(_PASSWORD_FORMS), re.ASCII)
"""No key has these forms, but a person may choose ``%Winter2026%`` as a password."""
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_NAME_OF_A_SECRET = re.compile(r"(.*(password|passwd|passphrase|secret|token|apikey)|key|pass|pwd|pw)s?", re.IGNORECASE)
"""A whole word. ``ADMINPASSWORD`` is one, and ``Monkey`` is not."""
_POSSIBLE_PLACEHOLDER = re.compile(
    r"\$\{\w[^{}]*\}|\$\(\w+\)|\{\{[^{}]+\}\}|<%=|%[A-Z]+_\w+%|\$[A-Z]+_[A-Z]|\A\$[A-Za-z_]\w*\Z"
)
"""``$ECRET`` may be a variable or a password, and a random key may have ``${a}`` in it."""


def fill(text: str, environ: Mapping[str, str]) -> str:
    """``text`` with the value of each ``${NAME}`` and ``${NAME:-default}``. ``$${NAME}`` gives ``${NAME}``.

    Raises ``ConfigurationError`` for a variable without a value: an empty ``token_audience`` would turn its check off.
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

    return _OURS.sub(value_of, text)


def refuse_placeholder(name: str, secret: str, *, is_password: bool = False) -> None:
    """Raises ``ConfigurationError`` if the secret of the setting ``name`` is a placeholder. Warns if it may be one.

    ``is_password``: a person has chosen it. Then ``%Winter2026%`` only warns, but ``%ADMIN_PASSWORD%`` is refused.
    """
    is_like_a_password = _LIKE_A_PASSWORD.fullmatch(secret) is not None
    may_be_meant = is_password and not any(map(_NAME_OF_A_SECRET.fullmatch, _WORD.findall(secret)))
    if _WHOLE.fullmatch(secret) or (is_like_a_password and not may_be_meant):
        raise ConfigurationError(
            f"{name} is a placeholder that nothing has replaced, so others could guess it; give the secret itself."
            " Only the file of --config takes variables, written as ${NAME}"
        )
    if is_like_a_password or _POSSIBLE_PLACEHOLDER.search(secret):
        _warn(name)


@functools.lru_cache(maxsize=64)
def _warn(name: str) -> None:
    _log.warning(
        "a secret seems to have a placeholder that nothing has replaced; it is used as it is written",
        extra={"setting": name},
    )
