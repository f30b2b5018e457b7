"""The project that ``neon-local --postgres-env`` puts behind the plain connection string.

Invariant: the record names the project only after every initial script has succeeded, and no client reaches the project before
that. A start that finds a record without a project deletes what the earlier attempt has left, and begins again.
"""

import json
import os
import shutil
import subprocess
import urllib.error
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from neon_services.ground.errors import ConfigError
from neon_services.ground.tls import ServerTls
from neon_services.local import config_files, services
from neon_services.local.control_plane import ControlPlane
from neon_services.local.init_scripts import has_scripts, run_scripts
from neon_services.local.postgres_env import DEFAULT_LOCALE, PostgresEnv
from neon_services.local.processes import POSTGRES, write_private
from neon_services.local.script_access import open_to_scripts, run_sql

RECORD = "default-project.json"
_NEVER = -1
_NOT_INHERITED = ("PGHOSTADDR", "PGSERVICE", "PGSSLMODE", *(f"POSTGRES_{name}_FILE" for name in ("USER", "PASSWORD", "DB")))
_ONE_PASSWORD = {"settings": {"share_passwords_with_branches": True}}  # POSTGRES_PASSWORD opens every branch
FREE_MB_MIN = 400  # the safekeeper refuses WAL when little is left
#: Testcontainers and other tools wait until the log has this line twice, as the image of Postgres writes it at a first start:
#: once on standard output, and then on standard error.
READY = "database system is ready to accept connections"
_SET_LOCALE = """
BEGIN;
UPDATE pg_database SET datcollate = :'collate', datctype = :'ctype';
UPDATE pg_database SET datcollversion = pg_database_collation_actual_version(oid) WHERE datallowconn;
COMMIT;
"""


class Record(msgspec.Struct):
    project: str = ""
    user: str = ""
    database: str = ""
    endpoint_settings: dict[str, Any] = {}  #: the settings that the last start was given
    knows_shared_passwords: bool = False
    has_config_files: bool = False  #: an earlier release has ignored them, whatever they say


class DefaultProject:
    """The default project. Construct this before the services start, because it refuses a directory that does not fit."""

    def __init__(self, control: ControlPlane, wanted: PostgresEnv | None, major: int) -> None:
        """Load the project's record, which must exist unless ``wanted`` is given. Raises ConfigError."""
        self._control, self._wanted, self._path = control, wanted, control.base / RECORD
        self._sample, self._noted = _sample_of(major), set[str]()
        # Outside the container, PGDATA may be the directory of the user's own Postgres.
        is_inside = Path(os.environ.get("PGDATA", ""), "neon").resolve() == control.base and "PGDATA" in os.environ
        self._pgdata = control.base.parent if is_inside else control.base / "pgdata"
        try:
            self.record = msgspec.json.decode(self._path.read_bytes(), type=Record) if self._path.exists() else Record()
        except msgspec.DecodeError as error:
            raise ConfigError(f"{self._path} is corrupt ({error}): restore it, or choose a new directory with --data") from None
        if not self._path.exists() and (control.base / "remote").exists():
            raise ConfigError(
                f"{control.base} was made without --postgres-env: omit that, or choose a new directory with --data"
            )
        if not self.record.project:
            if wanted is None:
                raise ConfigError(f"the first start in {control.base} has not finished: start again with --postgres-env")
            if not wanted.password:
                raise ConfigError("POSTGRES_PASSWORD is not set: the first start needs the superuser's password")
            if (free_mb := shutil.disk_usage(control.base).free >> 20) < FREE_MB_MIN:
                raise ConfigError(
                    f"{control.base} has {free_mb} MB free, and a new database needs {FREE_MB_MIN}: use a larger volume"
                )
            _check_locales(wanted.locales)
            self._save()

    def _save(self) -> None:
        write_private(self._path, msgspec.json.encode(self.record).decode())

    def start(self) -> None:
        """Create the project or apply changed settings, and start the default branch. Raises NeonError."""
        try:
            if self._wanted is not None and not self.record.project:
                self._create(self._wanted)
                return
            print("the directory has a database already, so POSTGRES_* and the initial scripts are not used")
            if self._wanted is not None and (settings := self._settings(self._wanted)) != self.record.endpoint_settings:
                self._configure(settings)
                self._save()
            for endpoint in self._endpoints():
                self._share_passwords()
                self._call("POST", f"/endpoints/{endpoint['id']}/start")
        except urllib.error.HTTPError as error:
            if error.code != 422:
                raise
            raise ConfigError(json.loads(error.msg.partition(": ")[2])["message"]) from None

    def _share_passwords(self) -> None:
        """Turn on shared passwords once for a directory of an earlier release, whose branches shared them without a setting."""
        if not self.record.knows_shared_passwords:
            self._call("PATCH", "", {"project": _ONE_PASSWORD})
            self.record.knows_shared_passwords = True
            self._save()

    def _call(self, method: str, path: str, body: Any = None) -> Any:
        return self._control.call(method, f"/projects/{self.record.project}{path}", body)

    def _endpoints(self) -> list[dict[str, Any]]:
        """Return the default branch's primary as a list, which may be empty.

        Users may have deleted it or the project, and need the API to repair that.
        """
        try:
            branch = next(found for found in self._call("GET", "/branches")["branches"] if found["default"])
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
            print(f"warning: project {self.record.project} was deleted, so the plain connection string leads nowhere")
            return []
        endpoints = self._call("GET", f"/branches/{branch['id']}/endpoints")["endpoints"]
        return [found for found in endpoints if found["type"] == "read_write" and not found["disabled"]]

    def _of_files(self) -> dict[str, str]:
        return config_files.read_directory(self._pgdata) if self.record.has_config_files else {}

    def proxy_options(self) -> list[str]:
        """Return the options that make the proxy serve this project, with the user's certificate. Raises ConfigError."""
        options = [f"--default-project={self.record.project}"]
        if self._wanted is not None and (files := self._wanted.certificate(self._of_files(), self._pgdata)):
            try:
                ServerTls(*files)
            except ConfigError as error:
                raise ConfigError(f"{error}: correct ssl_cert_file and ssl_key_file, or remove the setting ssl") from None
            options += [f"--tls-key={files[0]}", f"--tls-cert={files[1]}"]
        return options

    def _settings(self, wanted: PostgresEnv) -> dict[str, Any]:
        """Return the endpoint's settings, and name those that have no effect. Raises ConfigError."""
        settings, ignored = wanted.endpoint_settings(self._of_files())
        for name in (name for name in ignored if name not in self._noted):
            print(f"note: the setting {name} has no effect here")
        self._noted.update(ignored)
        return settings

    def _configure(self, settings: dict[str, Any]) -> None:
        if endpoints := self._endpoints():
            path = f"/project/{self.record.project}/custom_settings"
            of_api = settings | {"pg_settings": self._control.operate("PUT", path, settings["pg_settings"])}
            self._call("PATCH", "", {"project": {"default_endpoint_settings": {"settings": of_api}}})
            self._call("PATCH", f"/endpoints/{endpoints[0]['id']}", {"endpoint": {"settings": of_api}})
        self.record.endpoint_settings = settings

    def _create(self, wanted: PostgresEnv) -> None:
        for earlier in self._control.projects():
            self._control.call("DELETE", f"/projects/{earlier['id']}")
        login = {"role_name": wanted.user, "database_name": wanted.database, "password": wanted.password, "superuser": True}
        config_files.create(self._pgdata, self._sample, wanted.locales, wanted.of_initdb)
        # This record is saved only at the end.
        self.record = Record("", wanted.user, wanted.database, knows_shared_passwords=True, has_config_files=True)
        settings = self._settings(wanted)
        plain = settings | {"pg_settings": {name: value for name, value in settings["pg_settings"].items() if "." not in name}}
        wish = {"name": "local", "branch": login, "default_endpoint_settings": {"settings": plain}}
        made = self._control.call("POST", "/projects", {"project": wish | _ONE_PASSWORD})
        project, endpoint = made["project"]["id"], made["endpoints"][0]["id"]
        self.record.project, self.record.endpoint_settings = project, plain
        if plain != settings:
            self._configure(settings)
        # A suspension would end the idle connections of an application that does not expect one.
        self._control.call(
            "PATCH", f"/projects/{project}/endpoints/{endpoint}", {"endpoint": {"suspend_timeout_seconds": _NEVER}}
        )
        environment = _script_environment(wanted, self._control.wake(endpoint))
        _set_locale(wanted, environment)
        print(f"{READY} of the initial scripts")
        if wanted.scripts is not None and has_scripts(wanted.scripts):
            with open_to_scripts(environment, self._pgdata, wanted.of_command) as sockets:
                of_scripts = environment | {"PGHOST": sockets, "PGDATA": str(self._pgdata)}
                del of_scripts["PGDATABASE"]  # psql's default is the database with the role's name
                of_user = {name: os.environ[name] for name in ("PGDATABASE",) if name in os.environ}
                run_scripts(wanted.scripts, of_scripts | of_user)
            # This applies what the scripts have set, and ends the trust.
            self._control.call("POST", f"/projects/{project}/endpoints/{endpoint}/suspend")
            if (settings := self._settings(wanted)) != self.record.endpoint_settings:
                self._configure(settings)
            self._control.wake(endpoint)
        # With a line for any user, each pg_isready would try to log in as root, and Postgres would log that failure.
        entry = ":".join(text.replace("\\", "\\\\").replace(":", "\\:") for text in (wanted.user, wanted.password))
        write_private(self._control.base / "pgpass", "".join(f"{host}:*:*:{entry}\n" for host in (services.HOST, "localhost")))
        self._save()

    def show_log(self) -> None:
        """Copy what the default branch's Postgres logs from now on to the output, where users of a container look for it."""
        for endpoint in self._endpoints():
            log = self._control.agent.directory / f"{endpoint['id']}.log"
            command = [
                "tail",
                f"--bytes=+{log.stat().st_size + 1}",
                "--follow=name",
                "--retry",
                f"--pid={os.getpid()}",
                str(log),
            ]
            self._tail = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def uri(self, address: str) -> str:
        """Return the plain connection string, without the password."""
        return f"postgresql://{quote(self.record.user, safe='')}@{address}/{quote(self.record.database, safe='')}"


def _sample_of(major: int) -> Path:
    """Return Postgres's postgresql.conf.sample, in Debian's layout or in that of another build."""
    places = (Path(f"/usr/share/postgresql/{major}"), POSTGRES / str(major) / "share")
    return next((place for place in places if place.exists()), places[0]) / "postgresql.conf.sample"


def _check_locales(locales: dict[str, str]) -> None:
    for name in set(locales.values()) - {"C", "POSIX"}:
        if subprocess.run(["locale", "charmap"], env={"LC_ALL": name}, capture_output=True, check=False).stdout != b"UTF-8\n":
            raise ConfigError(f"{name} is not an installed UTF-8 locale: set LANG or --locale to one that `locale -a` lists")


def _set_locale(wanted: PostgresEnv, environment: dict[str, str]) -> None:
    """Give the databases the requested locale.

    No index depends on it yet: the databases are new, and the catalogs sort by the collation C.
    """
    collate, ctype = wanted.locales["collate"], wanted.locales["ctype"]
    if {collate, ctype} != {DEFAULT_LOCALE}:
        run_sql(_SET_LOCALE, environment, collate=collate, ctype=ctype)


def _script_environment(wanted: PostgresEnv, port: int) -> dict[str, str]:
    """Return the environment of init scripts.

    Their psql reaches the compute directly, because the proxy does not run yet.
    """
    inherited = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED}
    of_image = {"POSTGRES_USER": wanted.user, "POSTGRES_PASSWORD": wanted.password, "POSTGRES_DB": wanted.database}
    login = {"PGUSER": wanted.user, "PGPASSWORD": wanted.password, "PGDATABASE": wanted.database}
    return inherited | of_image | login | {"PGHOST": services.HOST, "PGPORT": str(port)}
