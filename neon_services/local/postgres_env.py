"""The environment variables and arguments of Postgres's container image, for ``neon-local --postgres-env``."""

import getopt
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from neon_services.ground.errors import ConfigError
from neon_services.protocols.development import check_given_key

#: Test setups often pass these. The safekeepers decide about durability here, and the proxy about addresses.
_WITHOUT_EFFECT = ("fsync", "full_page_writes", "listen_addresses")
_INITDB_OPTIONS = [
    "locale=",
    "lc-collate=",
    "lc-ctype=",
    "no-locale",
    "encoding=",
    "data-checksums",
    "auth=",
    "auth-host=",
    "auth-local=",
]
_INITDB_ADVICE = "Remove it, and use CREATE DATABASE in an initial script"
DEFAULT_LOCALE = "C.UTF-8"


class Locale(NamedTuple):
    collate: str
    ctype: str


@dataclass(frozen=True)
class PostgresEnv:
    """What the user has asked for. The login and the scripts count only at a directory's first start."""

    user: str
    database: str
    password: str = field(repr=False)
    api_key: str = field(repr=False)
    locale: Locale
    port: int | None
    public_port: int | None  #: for the API's connection strings, if the port is published under another number
    scripts: Path | None
    endpoint_settings: dict[str, Any]  #: in the API's form
    notes: list[str]


def read(environment: Mapping[str, str], scripts: Path | None, settings: Sequence[str]) -> PostgresEnv:
    """Raises ConfigError."""
    user = _variable(environment, "POSTGRES_USER") or "postgres"
    key = _variable(environment, "NEON_API_KEY")
    try:
        key = key and check_given_key(key)
    except ConfigError as error:
        raise ConfigError(f"NEON_API_KEY: {error}") from None
    if scripts is not None and not scripts.is_dir():
        raise ConfigError(f"--init-scripts: {scripts} is not a directory")
    endpoint_settings, notes = _endpoint_settings(settings)
    return PostgresEnv(
        user=user,
        database=_variable(environment, "POSTGRES_DB") or user,
        password=_variable(environment, "POSTGRES_PASSWORD"),
        api_key=key,
        locale=_locale(environment),
        port=_port(environment, "PGPORT"),
        public_port=_port(environment, "NEON_PUBLIC_PORT"),
        scripts=scripts,
        endpoint_settings=endpoint_settings,
        notes=notes + _notes(environment),
    )


def _variable(environment: Mapping[str, str], name: str) -> str:
    value, path = environment.get(name, ""), environment.get(f"{name}_FILE", "")
    if value and path:
        raise ConfigError(f"both {name} and {name}_FILE are set: unset one")
    try:
        value = Path(path).read_text().rstrip("\r\n") if path else value
        value.encode()
    except OSError as error:
        raise ConfigError(f"{name}_FILE: cannot read {path}: {error.strerror}") from None
    except UnicodeError:
        raise ConfigError(f"{name} is not UTF-8 text: convert it") from None
    return value


def _port(environment: Mapping[str, str], name: str) -> int | None:
    if not (text := environment.get(name)):
        return None
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 1 << 16):
        raise ConfigError(f"{name} must be a port from 1 to 65535, not {text!r}")
    return int(text)


def _locale(environment: Mapping[str, str]) -> Locale:
    """The order of text depends on it, so an argument of initdb that is not understood is an error."""
    try:
        options, rest = getopt.gnu_getopt(shlex.split(environment.get("POSTGRES_INITDB_ARGS", "")), "E:A:k", _INITDB_OPTIONS)
    except (getopt.GetoptError, ValueError) as error:
        raise ConfigError(f"POSTGRES_INITDB_ARGS: {error}. {_INITDB_ADVICE}") from None
    given = dict(options)
    encoding = given.get("--encoding") or given.get("-E") or "UTF8"
    if rest or encoding.upper().replace("-", "") != "UTF8":
        raise ConfigError(f"POSTGRES_INITDB_ARGS: {rest[0] if rest else encoding} is not supported. {_INITDB_ADVICE}")
    default = "C" if "--no-locale" in given else given.get("--locale") or environment.get("LANG") or DEFAULT_LOCALE
    return Locale(given.get("--lc-collate") or default, given.get("--lc-ctype") or default)


def _notes(environment: Mapping[str, str]) -> list[str]:
    notes = [f"{name} has no effect here" for name in ("POSTGRES_INITDB_WALDIR", "PGDATA") if environment.get(name)]
    if environment.get("POSTGRES_HOST_AUTH_METHOD") == "trust":
        notes.append("POSTGRES_HOST_AUTH_METHOD=trust has no effect here: every client needs the password")
    return notes


def _endpoint_settings(arguments: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
    settings = {}
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if not equals:
            raise ConfigError(f"-c {argument}: expected NAME=VALUE, such as -c max_connections=200")
        settings[name.strip().lower().replace("-", "_")] = value
    notes = [f"-c {name} has no effect here" for name in _WITHOUT_EFFECT if settings.pop(name, None) is not None]
    libraries = [name.strip("'\" ") for name in settings.pop("shared_preload_libraries", "").split(",") if name.strip("'\" ")]
    return {"pg_settings": settings, "preload_libraries": {"enabled_libraries": libraries}}, notes
