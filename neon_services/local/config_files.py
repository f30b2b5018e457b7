"""postgresql.conf and pg_hba.conf in ``$PGDATA``, which initial scripts edit as they would in Postgres's container image.

No server reads these files. neon-local passes the settings on at every start, and refuses access rules that it cannot apply.
"""

import re
import subprocess
from pathlib import Path

from neon_services.ground.errors import ConfigError

CONF, HBA = "postgresql.conf", "pg_hba.conf"
_SETTING = re.compile(r"\s*(?:([\w.$]+)\s*=?\s*(?:'((?:[^'\\]|''|\\.)*)'|([^\s#'=]+))\s*)?(?:#.*)?")
_ESCAPE = re.compile(r"''|\\([0-7]{1,3}|.)")
_ESCAPED = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
_DEPTH_MAX = 10
#: The lines that scripts expect to find and replace. An endpoint has values of its own, so these count only once changed.
_AS_INITDB_WRITES = {"max_connections": "100", "shared_buffers": "128MB", "max_wal_size": "1GB", "min_wal_size": "80MB"}
_AS_INITDB_WRITES["timezone"] = "Etc/UTC"
_RULES = "local all all trust\nhost all all all scram-sha-256\n"
_OTHER_RULE = re.compile(r"host\w* (replication .*|all all (127\.0\.0\.1/32|::1/128) \S+)")
_PASSWORD_RULE = re.compile(r"local .*|host\w* +all +all +(all|0\.0\.0\.0/0|::0?/0) +(md5|password|scram-sha-256)")
#: initdb's choice of a text search configuration, by the language of the locale.
_LANGUAGES = """ar=arabic hy=armenian eu=basque ca=catalan da=danish nl=dutch en=english C=english POSIX=english fi=finnish
fr=french de=german el=greek hi=hindi hu=hungarian id=indonesian ga=irish it=italian lt=lithuanian ne=nepali no=norwegian
nb=norwegian nn=norwegian pt=portuguese ro=romanian ru=russian sr=serbian es=spanish sv=swedish ta=tamil tr=turkish
yi=yiddish"""


def _of_locale(locales: dict[str, str]) -> dict[str, str]:
    """Return the settings that initdb derives from the locales of these categories."""
    date = subprocess.run(
        ["locale", "d_fmt"], env={"LC_ALL": locales["time"]}, capture_output=True, text=True, check=True
    ).stdout
    order = "".join(dict.fromkeys(re.findall("[dmy]", date.lower().replace("e", "d").replace("%f", "ymd"))))
    language = re.split("[_.@-]", locales["ctype"])[0]
    search = dict(pair.split("=") for pair in _LANGUAGES.split()).get(language, "simple")
    settings = {f"lc_{category}": locales[category] for category in ("monetary", "numeric", "time")}
    datestyle = "iso, " + (order if order in ("dmy", "ymd") and language not in ("C", "POSIX") else "mdy")
    return settings | {"datestyle": datestyle, "default_text_search_config": f"pg_catalog.{search}"}


def _escaped(value: str) -> str:
    return value.replace("\\", "\\\\").replace("'", "''").replace("\n", "\\n")


def lines_of(settings: dict[str, str]) -> str:
    return "".join(f"{name} = '{_escaped(value)}'\n" for name, value in settings.items())


def create(directory: Path, sample: Path, locales: dict[str, str], given: dict[str, str]) -> None:
    """Write both files much as initdb would. ``sample`` is Postgres's postgresql.conf.sample."""
    text = sample.read_text() if sample.exists() else ""
    for name, value in (_AS_INITDB_WRITES | _of_locale(locales)).items():
        line = f"{name} = {value}" if value[0].isdigit() else f"{name} = '{value}'"
        text, count = re.subn(rf"(?m)^#{name} = .*", line, text, count=1)
        text += f"{line}\n" * (not count)
    text += lines_of(given)
    directory.mkdir(exist_ok=True)
    (directory / CONF).write_text(text)
    (directory / HBA).write_text(_RULES)
    (directory / "postgresql.auto.conf").write_text("")


def _unescaped(mark: re.Match[str]) -> str:
    text = mark[1] or "'"
    return chr(int(text, 8)) if text[0] in "01234567" else _ESCAPED.get(text, text)


def read_file(path: Path, depth: int = 0) -> dict[str, str]:
    """Return the settings of a configuration file and of those that it includes. Raises ConfigError."""
    if depth > _DEPTH_MAX:
        raise ConfigError(f"{path} includes itself: remove that line")
    try:
        lines = path.read_text().split("\n")
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"cannot read the configuration file {path}: {getattr(error, 'strerror', error)}") from None
    settings = dict[str, str]()
    for number, line in enumerate(lines, 1):
        if (found := _SETTING.fullmatch(line)) is None:
            raise ConfigError(f"{path}, line {number}: expected a setting, such as work_mem = '64MB'")
        name, value = (found[1] or "").lower(), found[3] or _ESCAPE.sub(_unescaped, found[2] or "")
        if name == "include_dir" and not (path.parent / value).is_dir():
            raise ConfigError(f"{path}, line {number}: {value} is not a directory")
        if name == "include_dir":
            for included in sorted((path.parent / value).glob("[!.]*.conf")):
                settings |= read_file(included, depth + 1)
        elif name == "include" or (name == "include_if_exists" and (path.parent / value).exists()):
            settings |= read_file(path.parent / value, depth + 1)
        elif name and name != "include_if_exists":
            settings[name] = value
    return settings


def read_directory(directory: Path) -> dict[str, str]:
    """Return the settings of the files that ``create`` has written, and check the access rules. Raises ConfigError."""
    if not (directory / CONF).exists():
        return {}
    check_rules(directory / HBA)
    own = {name: value for name, value in read_file(directory / CONF).items() if _AS_INITDB_WRITES.get(name) != value}
    return own | read_file(directory / "postgresql.auto.conf")


def check_rules(path: Path) -> None:
    """Raise ConfigError unless the first rule for TCP asks every client for its password, which is all that the proxy does."""
    rules = filter(None, (" ".join(line.partition("#")[0].split()) for line in path.read_text().splitlines()))
    for rule in rules:
        if not _PASSWORD_RULE.fullmatch(rule) and not _OTHER_RULE.fullmatch(rule):
            raise ConfigError(
                f"{path}: the rule {rule!r} is not supported, because every client needs a password here: remove it"
            )
        if rule.startswith("host all all ") and _PASSWORD_RULE.fullmatch(rule):
            return
    raise ConfigError(
        f"{path} would refuse some clients, which is not supported: add the rule 'host all all all scram-sha-256'"
    )
