"""The environment variables and arguments of Postgres's container image, for ``neon-local --postgres-env``."""

import getopt
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from neon_services.ground.errors import ConfigError
from neon_services.protocols.development import check_given_key

#: Test setups often pass these. Here the safekeepers decide about durability, the proxy about addresses and TLS, and the
#: compute about its log.
_WITHOUT_EFFECT = [
    "fsync",
    "full_page_writes",
    "listen_addresses",
    "ssl",
    "log_destination",
    "logging_collector",
    "log_line_prefix",
    "log_timezone",
]
_SHORT_OPTIONS = {"-N": "max_connections", "-B": "shared_buffers", "-p": "port"}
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
    """The user's configuration of the default project.

    The login and the scripts count only at a directory's first start.
    """

    user: str
    database: str
    password: str = field(repr=False)
    api_key: str = field(repr=False)
    locale: Locale
    port: int | None
    public_port: int | None  #: the port in the API's connection strings, if it is published under another number
    scripts: Path | None
    endpoint_settings: dict[str, Any]  #: the settings as the API takes them
    notes: list[str]


def read(environment: Mapping[str, str], scripts: Path | None, arguments: Sequence[str]) -> PostgresEnv:
    """Parse the environment, and the ``arguments`` of the program postgres. Raises ConfigError."""
    user = _variable(environment, "POSTGRES_USER") or "postgres"
    key = _variable(environment, "NEON_API_KEY")
    try:
        key = key and check_given_key(key)
    except ConfigError as error:
        raise ConfigError(f"NEON_API_KEY: {error}") from None
    if scripts is not None and not scripts.is_dir():
        raise ConfigError(f"--init-scripts: {scripts} is not a directory")
    settings = _settings(arguments)
    notes = [f"the setting {name} has no effect here" for name in _WITHOUT_EFFECT if settings.pop(name, None) is not None]
    port = _port(settings.pop("port", "") or environment.get("PGPORT", ""), "PGPORT")
    libraries = re.findall(r"[^\s,'\"]+", settings.pop("shared_preload_libraries", ""))
    if zone := environment.get("TZ", "").removeprefix(":"):
        settings.setdefault("timezone", zone)
    return PostgresEnv(
        user=user,
        database=_variable(environment, "POSTGRES_DB") or user,
        password=_variable(environment, "POSTGRES_PASSWORD"),
        api_key=key,
        locale=_locale(environment),
        port=port,
        public_port=_port(environment.get("NEON_PUBLIC_PORT", ""), "NEON_PUBLIC_PORT"),
        scripts=scripts,
        endpoint_settings={"pg_settings": settings, "preload_libraries": {"enabled_libraries": libraries}},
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


def _port(text: str, name: str) -> int | None:
    if not text:
        return None
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 1 << 16):
        raise ConfigError(f"{name} must be a port from 1 to 65535, not {text!r}")
    return int(text)


def _locale(environment: Mapping[str, str]) -> Locale:
    """Return the locale that the environment asks for.

    The order of text depends on it, so an unknown argument of initdb is an error.
    """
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
    notes = ["POSTGRES_INITDB_WALDIR has no effect here"] if environment.get("POSTGRES_INITDB_WALDIR") else []
    if environment.get("POSTGRES_HOST_AUTH_METHOD") == "trust":
        notes.append("POSTGRES_HOST_AUTH_METHOD=trust has no effect here: every client needs the password")
    return notes


def _settings(arguments: Sequence[str]) -> dict[str, str]:
    settings, words = {}, iter(arguments)
    for word in words:
        if word.startswith("--"):
            setting = word[2:]
        elif word[:2] in _SHORT_OPTIONS:
            setting = f"{_SHORT_OPTIONS[word[:2]]}={word[2:] or next(words, '')}"
        else:
            setting = (word[2:] or next(words, "")) if word.startswith("-c") else ""
        name, equals, value = setting.partition("=")
        if not equals:
            raise ConfigError(f"{setting or word}: expected a setting of Postgres, such as -c max_connections=200")
        settings[name.strip().lower().replace("-", "_")] = value
    if file := next((name for name in settings if name.endswith("_file") and "." not in name), None):
        raise ConfigError(f"the setting {file} is not supported: remove it, and give each setting of that file with -c")
    return settings
