"""Expand ``${NAME}`` placeholders, and prevent unexpanded placeholders from being used as secrets.

A placeholder is easy to guess and appears in files that many people can read, so accepting one as a key would let
strangers in.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.settings")

_EXPANDABLE = re.compile(r"(?P<escape>\$)?\$\{(?P<name>[A-Za-z_]\w*)(?::-(?P<default>[^{}]*))?\}", re.ASCII)
"""The syntax that we expand. A bare ``$NAME`` is left alone, because passwords can contain dollar signs."""

_DEFINITE_FORMS = (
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
_DEFINITE_PLACEHOLDER = re.compile("|".join(_DEFINITE_FORMS), re.ASCII)
"""Placeholder syntaxes that are always rejected, because no generated or hand-picked secret looks like them."""
_PASSWORD_FORMS = (
    r"%[A-Za-z_]\w*%",  # Windows
    r"@[A-Z][A-Z0-9_]*@",  # CMake
    r"<[A-Za-z][A-Za-z _-]*>",  # manuals
)
_LIKE_A_PASSWORD = re.compile("|".join(_PASSWORD_FORMS), re.ASCII)
"""Placeholder syntaxes that never match a generated key, but may match a real password such as ``%Winter2026%``."""
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_NAME_OF_A_SECRET = re.compile(r"(.*(password|passwd|passphrase|secret|token|apikey)|key|pass|pwd|pw)s?", re.IGNORECASE)
"""Matches whole words that name a secret, such as ``ADMINPASSWORD`` but not ``Monkey``."""
_POSSIBLE_PLACEHOLDER = re.compile(
    r"\$\{\w[^{}]*\}|\$\(\w+\)|\{\{[^{}]+\}\}|<%=|%[A-Z]+_\w+%|\$[A-Z]+_[A-Z]|\A\$[A-Za-z_]\w*\Z"
)
"""Patterns that only cause a warning: ``$ECRET`` could be a real password, and a random key could contain ``${a}``."""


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


def refuse_placeholder(name: str, secret: str, *, is_password: bool = False) -> None:
    """Raise ``ConfigurationError`` if ``secret`` is a placeholder, or log a warning if it might be one.

    ``name`` is the setting's name. Pass ``is_password=True`` for secrets that a person chooses. ``%Winter2026%`` then
    only causes a warning, while ``%ADMIN_PASSWORD%`` is still rejected.
    """
    is_like_a_password = _LIKE_A_PASSWORD.fullmatch(secret) is not None
    may_be_meant = is_password and not any(map(_NAME_OF_A_SECRET.fullmatch, _WORD.findall(secret)))
    if _DEFINITE_PLACEHOLDER.fullmatch(secret) or (is_like_a_password and not may_be_meant):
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
