"""The pageserver's settings: ``pageserver.toml`` and ``identity.toml`` in its working directory, or in ``--config-dir``.

A key of the wrong type, without a needed value, or for something that this pageserver does not do ends the start with one line
that names file, key and repair: no setting that protects or limits something may be silently ignored. Keys that are not Neon's
are warned about and counted, as Neon does.
"""

import logging
import os
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta, Struct

from neon_services.ground.auth import KeyRing, TokenSource
from neon_services.ground.errors import ConfigError
from neon_services.ground.net import parse_host_port
from neon_services.ground.tls import ClientTls, SslMode
from neon_services.ground.validation import Count, Seconds, convert
from neon_services.pageserver.location_config import TENANT_CONF, TENANT_CONF_IN_EFFECT, check_tenant_conf

log = logging.getLogger(__name__)

DEFAULT_PG_LISTEN = "127.0.0.1:64000"
DEFAULT_HTTP_LISTEN = "127.0.0.1:9898"
DEFAULT_BROKER = "http://127.0.0.1:50051"
DEFAULT_PG_DISTRIB_DIR = "/usr/lib/postgresql"
_WAL_SHARE, _BY_THE_HOST = 64, -1  # the first in bytes for each KiB of memory

#: Keys of Neon's pageserver.toml that nothing here reads.
_NOT_IMPLEMENTED_TEXT = (
    "listen_https_addr listen_grpc_addr ssl_key_file ssl_cert_file ssl_cert_reload_period"
    " enable_tls_page_service_api broker_keepalive_interval grpc_auth_type page_cache_size_index max_file_descriptors"
    " virtual_file_io_engine virtual_file_io_mode concurrent_tenant_warmup concurrent_tenant_size_logical_size_queries"
    " metric_collection_endpoint metric_collection_interval metric_collection_bucket synthetic_size_calculation_interval"
    " background_task_maximum_delay ondemand_download_behavior_treat_error_as_warn"
    " heatmap_upload_concurrency secondary_download_concurrency ingest_batch_size max_vectored_read_bytes"
    " max_get_vectored_keys image_compression l0_flush page_service_pipelining"
    " get_vectored_concurrent_io timeline_offloading validate_wal_contiguity load_previous_heatmap"
    " generate_unarchival_heatmap basebackup_cache_config timeline_import_config"
    " image_layer_generation_large_timeline_threshold test_remote_failures test_remote_failures_probability tracing"
    " posthog_config dev_mode superuser locale"
)
_NOT_IMPLEMENTED = frozenset(_NOT_IMPLEMENTED_TEXT.split())


@dataclass(frozen=True, slots=True)
class DiskLimits:
    """``disk_usage_based_eviction``: how full the disk may become."""

    max_usage_pct: int = 80
    min_avail_bytes: int = 2_000_000_000
    period_s: float = 60.0
    enabled: bool = True

    def excess_bytes(self, used: int, available: int) -> int:
        """Return how many bytes should be evicted, or 0 if the disk is within the limits."""
        if not self.enabled:
            return 0
        return max(0, used - (used + available) * self.max_usage_pct // 100, self.min_avail_bytes - available)


@dataclass(slots=True)
class Settings:
    """The settings of the pageserver process. Durations are in seconds, and sizes in bytes."""

    workdir: Path
    config_dir: Path
    node_id: int
    listen_pg: tuple[str, int]
    listen_http: tuple[str, int]
    #: One URL, or several separated by commas.
    broker_endpoint: str
    #: Authorities for the broker's and the safekeepers' certificates; None: the system's.
    ssl_ca_file: Path | None
    #: How connections to safekeepers are protected.
    safekeeper_tls: ClientTls
    #: What is shown to safekeepers.
    safekeeper_token: TokenSource
    #: Who may come to each port; None: whoever reaches it.
    pg_keys: KeyRing | None
    http_keys: KeyRing | None
    pg_distrib_dir: Path
    remote_storage: dict[str, Any]
    control_plane_api: str | None
    control_plane_api_token: TokenSource
    control_plane_emergency_mode: bool
    availability_zone: str | None
    wait_lsn_timeout_s: float
    wal_redo_timeout_s: float
    page_cache_bytes: int
    #: The memory of all timelines together for WAL that is not in layer files yet.
    layer_memory_bytes: int
    disk_limits: DiskLimits
    #: How long one check of all layers takes at least, here and in the bucket; 0: there is none.
    scrub_period_s: float
    scrub_bytes_per_second: int
    no_sync: bool
    log_format: str
    tenant_config: dict[str, Any]
    ignored: list[str] = field(default_factory=list)
    #: How much of the layers one ``scrub_period`` may download; 0: no limit.
    scrub_bytes_per_period: int = 0
    wal_redo_inline: bool = True

    @property
    def tenants_dir(self) -> Path:
        return self.workdir / "tenants"


class _Eviction(Struct, forbid_unknown_fields=True):
    enabled: bool = True
    max_usage_pct: Annotated[int, Meta(ge=0, le=100)] = DiskLimits().max_usage_pct
    min_avail_bytes: Count = DiskLimits().min_avail_bytes
    period: Seconds | None = None
    period_s: Annotated[float, Meta(ge=0)] = DiskLimits().period_s


class _File(Struct):
    """pageserver.toml. docs/reference/settings.md describes each key."""

    remote_storage: Annotated[dict[str, Any], Meta(description="a table such as { local_path = '/srv/neon' }")]
    listen_pg_addr: str = DEFAULT_PG_LISTEN
    listen_http_addr: str = DEFAULT_HTTP_LISTEN
    broker_endpoint: str = DEFAULT_BROKER
    availability_zone: str | None = None
    pg_distrib_dir: str = DEFAULT_PG_DISTRIB_DIR
    control_plane_api: str | None = None
    control_plane_emergency_mode: bool = False
    control_plane_api_token_path: str = ""
    control_plane_api_token: str | None = None
    pg_auth_type: str = "Trust"
    http_auth_type: str = "Trust"
    auth_validation_public_key_path: str | None = None
    safekeeper_token_path: str = ""
    safekeeper_sslmode: str = SslMode.PREFER
    ssl_ca_file: str = ""
    wait_lsn_timeout: Seconds = Seconds(300)
    wal_redo_timeout: Seconds = Seconds(60)
    wal_redo_inline: bool = True
    page_cache_size: Annotated[int, Meta(ge=0, description="a number of 8 KiB pages")] = _BY_THE_HOST
    ephemeral_bytes_per_memory_kb: Annotated[int, Meta(ge=0, description="bytes per KiB of memory; 0 is unlimited")] = (
        _WAL_SHARE
    )
    disk_usage_based_eviction: Annotated[dict[str, Any], Meta(description="a table such as { max_usage_pct = 80 }")] = {}
    scrub_period: Seconds = Seconds.parse("7 days")
    scrub_bytes_per_second: Annotated[int, Meta(gt=0, description="scrub_period = '0s' disables scrubbing")] = 8 << 20
    scrub_bytes_per_period: Annotated[int, Meta(ge=0, description="bytes; 0 is unlimited")] = 10 << 30
    no_sync: bool = False
    log_format: str = "plain"
    tenant_config: dict[str, Any] = {}


def _read(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(path.read_text())
    except FileNotFoundError:
        raise ConfigError(f"{path} does not exist: create it, or point -D at the pageserver's working directory") from None
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} is not valid TOML: {error}") from error
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error


def _keys(file: _File, path: Path, workdir: Path) -> tuple[KeyRing | None, KeyRing | None]:
    """The keys for tokens at the page service, and at the HTTP API. Raises ConfigError."""
    for key in ("pg_auth_type", "http_auth_type"):
        if (kind := getattr(file, key)) not in ("Trust", "NeonJWT"):
            raise ConfigError(f"{path}: {key} must be 'NeonJWT', or 'Trust' for no authentication, not {kind!r}")
    where = f"{path}: auth_validation_public_key_path"
    if "NeonJWT" not in (file.pg_auth_type, file.http_auth_type):
        if file.auth_validation_public_key_path is not None:
            raise ConfigError(f"{where}: set pg_auth_type and http_auth_type to 'NeonJWT', too")
        return None, None
    keys = KeyRing(workdir / (file.auth_validation_public_key_path or "auth_public_key.pem"), where)
    return (keys if file.pg_auth_type == "NeonJWT" else None), (keys if file.http_auth_type == "NeonJWT" else None)


def _page_cache_bytes(file: _File, host_kb: int) -> int:
    """Return the size of the page cache, by default a 64th of the host's memory.

    Several processes divide that as they divide the memory for new WAL.
    """
    if file.page_cache_size != _BY_THE_HOST:
        return file.page_cache_size * 8192
    share = min(file.ephemeral_bytes_per_memory_kb or _WAL_SHARE, _WAL_SHARE) / 4
    return max(64 << 20, min(8 << 30, int(host_kb * share)))


def load_settings(workdir: Path, config_dir: Path | None = None) -> Settings:
    """Read and check both files. Relative paths in them begin at the working directory. Raises ConfigError."""
    config_dir = config_dir or workdir
    identity, path = config_dir / "identity.toml", config_dir / "pageserver.toml"
    if (node_id := convert(_read(identity).get("id"), Count | None, f"{identity}: id")) is None:
        raise ConfigError(f"{identity}: id is missing: write `id = <number>`, unique in the cluster")
    table = _read(path)
    if "remote_storage" not in table:
        raise ConfigError(f"{path}: remote_storage is missing: give a bucket or {{ local_path = '...' }}")
    file: _File = convert(table, _File, str(path))
    remote = file.remote_storage
    if "local_path" in remote:
        remote = {**remote, "local_path": str(workdir / str(remote["local_path"]))}  # relative to the working directory
    without_effect = sorted(_NOT_IMPLEMENTED & table.keys())
    without_effect += [
        f"[tenant_config] {key}" for key in file.tenant_config if key in TENANT_CONF.keys() - TENANT_CONF_IN_EFFECT
    ]
    if without_effect:
        raise ConfigError(f"{path}: {without_effect[0]}: this pageserver does not do that yet; remove the key")
    if file.control_plane_api is None and not file.control_plane_emergency_mode:
        raise ConfigError(
            f"{path}: control_plane_api must be set (or control_plane_emergency_mode = true to run without a control plane)"
        )
    if file.log_format not in ("plain", "json"):
        raise ConfigError(f"{path}: log_format must be 'plain' or 'json', not {file.log_format!r}")

    def token(key: str, *, variable: str | None = None, value: str | None = None) -> TokenSource:
        """The token in the file that a key names, or another one."""
        source = TokenSource(workdir / name if (name := getattr(file, key)) else None, variable, value)
        try:
            source.read()
        except ConfigError as error:
            raise ConfigError(f"{path}: {key}: {error}") from error
        return source

    pg_keys, http_keys = _keys(file, path, workdir)
    ca_file = workdir / file.ssl_ca_file if file.ssl_ca_file else None
    eviction = convert(file.disk_usage_based_eviction, _Eviction, f"{path}: disk_usage_based_eviction")
    period_s = eviction.period_s if eviction.period is None else eviction.period
    host_kb = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 1024
    settings = Settings(
        workdir=workdir,
        config_dir=config_dir,
        node_id=node_id,
        listen_pg=parse_host_port(file.listen_pg_addr, what=f"{path}: listen_pg_addr"),
        listen_http=parse_host_port(file.listen_http_addr, what=f"{path}: listen_http_addr"),
        broker_endpoint=file.broker_endpoint,
        ssl_ca_file=ca_file,
        safekeeper_tls=ClientTls.parse(file.safekeeper_sslmode, ca_file, what=f"{path}: safekeeper_sslmode"),
        safekeeper_token=token("safekeeper_token_path", variable="NEON_AUTH_TOKEN"),
        pg_keys=pg_keys,
        http_keys=http_keys,
        pg_distrib_dir=Path(file.pg_distrib_dir),
        remote_storage=remote,
        control_plane_api=file.control_plane_api,
        control_plane_api_token=token("control_plane_api_token_path", value=file.control_plane_api_token),
        control_plane_emergency_mode=file.control_plane_emergency_mode,
        availability_zone=file.availability_zone,
        wait_lsn_timeout_s=file.wait_lsn_timeout,
        wal_redo_timeout_s=file.wal_redo_timeout,
        wal_redo_inline=file.wal_redo_inline,
        page_cache_bytes=_page_cache_bytes(file, host_kb),
        layer_memory_bytes=host_kb * file.ephemeral_bytes_per_memory_kb or sys.maxsize,  # Neon's 0 means no limit
        disk_limits=DiskLimits(eviction.max_usage_pct, eviction.min_avail_bytes, period_s, eviction.enabled),
        scrub_period_s=file.scrub_period,
        scrub_bytes_per_second=file.scrub_bytes_per_second,
        scrub_bytes_per_period=file.scrub_bytes_per_period,
        no_sync=file.no_sync,
        log_format=file.log_format,
        tenant_config=check_tenant_conf(file.tenant_config, f"{path}: [tenant_config]"),
        ignored=sorted(table.keys() - set(_File.__struct_fields__)),
    )
    for key in settings.ignored:
        log.warning("%s: unknown key %r is ignored", path, key)
    if not os.access(workdir, os.W_OK):
        raise ConfigError(f"working directory {workdir} is not writable by this user")
    return settings
