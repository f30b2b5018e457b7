"""The environment variables and arguments of Postgres's container image, for ``neon-local --postgres-env``."""

import getopt
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from neon_services.ground.errors import ConfigError
from neon_services.local import config_files
from neon_services.protocols.development import check_given_key

#: Test setups and configuration files often have these, as NAME=VALUE. Here the safekeepers decide about durability and WAL,
#: the proxy about addresses and TLS, and the compute about its log.
_WITHOUT_EFFECT = """fsync=* full_page_writes=* wal_level=minimal max_wal_senders=0 max_replication_slots=0 wal_log_hints=*
wal_sync_method=* archive_mode=off hot_standby=* dynamic_shared_memory_type=* listen_addresses=* unix_socket_*=* ssl_*=*
log_destination=* logging_collector=* log_directory=* log_file*=* log_rotation_*=* log_truncate_on_rotation=* log_line_prefix=*
log_timezone=* lc_messages=*"""
_SHORT_OPTIONS = {"-N": "max_connections", "-B": "shared_buffers", "-p": "port", "-h": "listen_addresses", "-S": "work_mem"}
_CATEGORIES = ("collate", "ctype", "monetary", "numeric", "time")
_INITDB_OPTIONS = [
    *(f"lc-{category}=" for category in (*_CATEGORIES, "messages")),
    *("locale=", "no-locale", "encoding=", "set=", "text-search-config=", "auth=", "auth-host=", "auth-local="),
    *("data-checksums", "no-data-checksums", "no-sync", "nosync", "no-instructions"),
]
_INITDB_ADVICE = "Remove it, and use CREATE DATABASE in an initial script"
_OF_CERTIFICATE = {"ssl_key_file": "server.key", "ssl_cert_file": "server.crt"}
OF_TLS = ("ssl", *_OF_CERTIFICATE)
_PASSWORD_METHODS = ("", "md5", "password", "scram-sha-256")
DEFAULT_LOCALE = "C.UTF-8"


@dataclass(frozen=True)
class PostgresEnv:
    """The user's configuration of the default project.

    The login and the scripts count only at a directory's first start.
    """

    user: str
    database: str
    password: str = field(repr=False)
    api_key: str = field(repr=False)
    locales: dict[str, str]  #: by category, such as "collate"
    port: int | None
    public_port: int | None  #: the port in the API's connection strings, if it is published under another number
    scripts: Path | None
    of_initdb: dict[str, str]  #: the settings that its arguments put into postgresql.conf
    zone: str
    of_command: dict[str, str]  #: the settings of the command line, and of a ``config_file`` that it names
    notes: list[str]

    def endpoint_settings(self, of_files: dict[str, str]) -> tuple[dict[str, Any], list[str]]:
        """Return all settings as the API takes them, and the names of those that have no effect. Raises ConfigError."""
        settings = ({"timezone": self.zone} if self.zone else {}) | of_files | self.of_command
        if of_files.get("port", str(self.port or 5432)) != str(self.port or 5432) and "port" not in self.of_command:
            raise ConfigError("postgresql.conf cannot choose the port: set PGPORT instead")
        patterns = _WITHOUT_EFFECT.split()
        settings = {name: value for name, value in settings.items() if name not in ("port", *OF_TLS)}
        ignored = [name for name, value in settings.items() if any(fnmatchcase(f"{name}={value.lower()}", p) for p in patterns)]
        settings = {name: value for name, value in settings.items() if name not in ignored}
        libraries = re.findall(r"[^\s,'\"]+", settings.pop("shared_preload_libraries", ""))
        return {"pg_settings": settings, "preload_libraries": {"enabled_libraries": libraries}}, ignored

    def certificate(self, of_files: dict[str, str], pgdata: Path) -> tuple[Path, Path] | None:
        """Return the files of the key and the certificate that clients are to see, if the settings name any."""
        settings = of_files | self.of_command
        key, certificate = (pgdata / settings.get(name, default) for name, default in _OF_CERTIFICATE.items())
        is_on = settings.get("ssl", "off").lower() in ("on", "true", "yes", "1")
        # Debian's placeholder is not in the image, whose users would all share its key. No client can verify it anyway.
        return (key, certificate) if is_on and "snakeoil" not in key.name else None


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
    settings, options = _settings(arguments), _initdb_options(environment)
    of_initdb = dict(_setting(value) for name, value in options if name in ("-c", "--set"))
    if search := dict(options).get("-T") or dict(options).get("--text-search-config"):
        of_initdb["default_text_search_config"] = search
    return PostgresEnv(
        user=user,
        database=_variable(environment, "POSTGRES_DB") or user,
        password=_variable(environment, "POSTGRES_PASSWORD"),
        api_key=key,
        locales=_locales(environment, dict(options)),
        port=_port(settings.get("port", "") or environment.get("PGPORT", ""), "PGPORT"),
        public_port=_port(environment.get("NEON_PUBLIC_PORT", ""), "NEON_PUBLIC_PORT"),
        scripts=scripts,
        of_initdb=of_initdb,
        zone=environment.get("TZ", "").removeprefix(":"),
        of_command=settings,
        notes=_notes(environment),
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


def _initdb_options(environment: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the options of initdb. The order of text may depend on any of them, so an unknown one is an error."""
    try:
        words = shlex.split(_variable(environment, "POSTGRES_INITDB_ARGS"))
        options, rest = getopt.gnu_getopt(words, "E:A:kNc:T:", _INITDB_OPTIONS)
    except (getopt.GetoptError, ValueError) as error:
        raise ConfigError(f"POSTGRES_INITDB_ARGS: {error}. {_INITDB_ADVICE}") from None
    encoding = dict(options).get("--encoding") or dict(options).get("-E") or "UTF8"
    if rest or encoding.upper().replace("-", "") not in ("UTF8", "UNICODE"):
        raise ConfigError(f"POSTGRES_INITDB_ARGS: {rest[0] if rest else encoding} is not supported. {_INITDB_ADVICE}")
    return options


def _locales(environment: Mapping[str, str], given: dict[str, str]) -> dict[str, str]:
    """Return the locale of each category, as initdb chooses it."""
    forced = "C" if "--no-locale" in given else given.get("--locale") or environment.get("LC_ALL")
    fallback = environment.get("LANG") or DEFAULT_LOCALE
    return {
        name: given.get(f"--lc-{name}") or forced or environment.get(f"LC_{name.upper()}") or fallback for name in _CATEGORIES
    }


def _notes(environment: Mapping[str, str]) -> list[str]:
    notes = ["POSTGRES_INITDB_WALDIR has no effect here"] if environment.get("POSTGRES_INITDB_WALDIR") else []
    if (method := environment.get("POSTGRES_HOST_AUTH_METHOD", "")) == "trust":
        notes.append("POSTGRES_HOST_AUTH_METHOD=trust has no effect here: every client needs the password")
    elif method not in _PASSWORD_METHODS:
        raise ConfigError(f"POSTGRES_HOST_AUTH_METHOD={method} is not supported, because clients log in by password: unset it")
    return notes


def _setting(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"{text}: expected a setting of Postgres, such as -c max_connections=200")
    return name.strip().lower().replace("-", "_"), value


def _settings(arguments: Sequence[str]) -> dict[str, str]:
    settings, words = dict[str, str](), iter(arguments)
    for word in words:
        if word.startswith("--") or word == "-F":
            text = word[2:] or "fsync=off"
        elif word[:2] in _SHORT_OPTIONS:
            text = f"{_SHORT_OPTIONS[word[:2]]}={word[2:] or next(words, '')}"
        elif not word.startswith("-c") or not (text := word[2:] or next(words, "")):
            raise ConfigError(f"{word}: expected a setting of Postgres, such as -c max_connections=200")
        settings.update([_setting(text)])
    if file := settings.pop("config_file", ""):
        settings = config_files.read_file(Path(file)) | settings
    if file := settings.pop("hba_file", ""):
        config_files.check_rules(Path(file))
    return settings
