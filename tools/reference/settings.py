"""settings.md: command-line flags, tenant settings, and the Postgres settings of the library and of the API."""

import re
import textwrap
from collections.abc import Iterable, Iterator

from neon_services.control_plane.state.limits import HARMLESS
from neon_services.pageserver.location_config import TENANT_CONF_IN_EFFECT, TenantConf
from tools.reference import flags
from tools.reference.pages import ROOT, codes, filled, table

_TENANT_SETTINGS = {
    "checkpoint_distance": "Bytes of WAL after which the in-memory layer is flushed to a file.",
    "checkpoint_timeout": "Age at which the in-memory layer is flushed, whatever its size.",
    "compaction_period": "Interval between checks for compaction work. `0s` disables compaction.",
    "compaction_target_size": "Target size of the layer files that compaction writes, in bytes.",
    "compaction_fanout": "Delta layers that one merge writes in a large database; 0 for one per image layer.",
    "compaction_threshold": "Number of level 0 layers that triggers compaction.",
    "eviction_policy": "Every `period`, evict local layers not read for `threshold`. The kind `NoEviction` disables this.",
    "gc_horizon": "Bytes of recent WAL whose history garbage collection keeps, whatever their age.",
    "gc_period": "Interval between garbage collections. `0s` disables them.",
    "lagging_wal_timeout": "Time without WAL after which the pageserver switches to a safekeeper that has more.",
    "lsn_lease_length": (
        "How long a lease protects an LSN from garbage collection. Computes renew theirs at most once a second, and one whose "
        "history has been collected stops: keep this at a minute or more. After a pageserver starts or attaches a tenant, "
        "garbage collection waits this long, so that computes can renew their leases."
    ),
    "max_lsn_wal_lag": "Bytes by which another safekeeper must be ahead for the pageserver to switch to it.",
    "pitr_interval": "History kept for point-in-time restore. For a project, `history_retention_seconds` overrides it.",
    "walreceiver_connect_timeout": "Timeout for connecting to a safekeeper.",
}
_CONTEXTS = {
    "INTERNAL": "nobody",
    "BACKEND": "a new connection",
    "POSTMASTER": "restart",
    "SIGHUP": "reload",
    "SUSET": "session (superuser)",
    "USERSET": "session",
}
_UNITS = {"MS": "ms", "S": "s", "KB": "kB", "MB": "MB", "BLOCKS": " blocks"}
_DEFINITION = re.compile(
    r'DefineCustom\w+Variable\("([\w.]+)",\s*"([^"]*)",\s*NULL,\s*&\w+,\s*([^,]+),[^;]*?PGC_(\w+),\s*(?:GUC_UNIT_(\w+))?'
)
#: The library only accepts these, but compute_ctl reads them from the specification or fills them in.
_USED_BY_COMPUTE_CTL = re.compile(r'"(neon\.\w+)"')


def _paragraph(names: Iterable[str]) -> str:
    return textwrap.fill(codes(names) + ".", 128, break_on_hyphens=False) + "\n"


def _toml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {_toml(inner)}" for key, inner in value.items()) + "}"
    return f'"{value}"' if isinstance(value, str) else str(value)


def _library_settings(source: str) -> Iterator[tuple[str, ...]]:
    found = _DEFINITION.findall(source)
    if len(found) != len(re.findall(r'DefineCustom\w+\(\s*"', source)):
        raise LookupError("postgres_ext/neon defines a setting in a form that tools/reference/settings.py cannot read")
    for name, description, value, context, unit in found:
        default = value.strip('"') + (_UNITS[unit] if unit and value != "-1" else "")
        shown = "see below" if value == "DEFAULT_EXTENSIONS" else f"`{default}`" if default else "empty"
        yield f"`{name}`", shown, _CONTEXTS[context], description


def page() -> str:
    """Return the content of settings.md."""
    defaults = TenantConf().values
    tenant = ((f"`{name}`", f"`{_toml(defaults[name])}`", _TENANT_SETTINGS[name]) for name in sorted(TENANT_CONF_IN_EFFECT))
    source = "".join(path.read_text() for path in sorted(ROOT.glob("postgres_ext/neon/**/*.c")))
    extensions = source.partition("#define DEFAULT_EXTENSIONS")[2].partition("\n\n")[0]
    compute_ctl = "".join(path.read_text() for path in ROOT.glob("neon_services/compute/**/*.py"))
    ignored = {*re.findall(r'\.name = "(neon\.\w+)"', source)} - {*_USED_BY_COMPUTE_CTL.findall(compute_ctl)}
    regions = {
        "tenant settings": table(("setting", "default", "description"), tenant),
        "ignored tenant settings": _paragraph(sorted(defaults.keys() - TENANT_CONF_IN_EFFECT)),
        "library settings": table(("setting", "default", "changed by", "description"), _library_settings(source)),
        "allowed extensions": _paragraph(re.findall(r"\w+", extensions)),
        "ignored library settings": _paragraph(sorted(ignored)),
        "pg_settings": _paragraph(sorted(HARMLESS.split())),
    }
    return filled("settings.md", regions | flags.regions())
