"""Keeps the module paths of earlier releases importable. Both paths give the same module object.

The exception is a module whose name a package has now, such as ``pageserver.timeline``. The package offers the module's names,
but assigning to one of them, as ``mock.patch`` does, does not reach the module.

It also gives each module, as it is imported, the names and signatures that tables.py lists for that path.

Names with a leading dot are below the top package. They are not spelled out, because a service is restarted when any module
changes that its files name (module_utils/neon_sources.py).
"""

import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from types import CodeType, ModuleType
from typing import Any

from neon_services.compat import restoring

#: Former path: current path. No line is ever removed.
MOVED = {
    ".compute.apply_deltas": ".compute.catalog.apply_deltas",
    ".compute.apply_spec": ".compute.catalog.apply_spec",
    ".compute.block_map": ".compute.datadir.block_map",
    ".compute.catalog_changes": ".compute.catalog.catalog_changes",
    ".compute.children": ".compute.node.children",
    ".compute.clean_stop": ".compute.datadir.clean_stop",
    ".compute.collations": ".compute.catalog.collations",
    ".compute.copy_job": ".compute.jobs.copy_job",
    ".compute.copying": ".compute.jobs.copying",
    ".compute.copying.archive": ".compute.jobs.copying.archive",
    ".compute.copying.clients": ".compute.jobs.copying.clients",
    ".compute.copying.cluster": ".compute.jobs.copying.cluster",
    ".compute.copying.functions": ".compute.jobs.copying.functions",
    ".compute.copying.rows": ".compute.jobs.copying.rows",
    ".compute.copying.rules": ".compute.jobs.copying.rules",
    ".compute.copying.schema": ".compute.jobs.copying.schema",
    ".compute.database_changes": ".compute.catalog.database_changes",
    ".compute.datadir": ".compute.datadir.datadir",
    ".compute.disk_room": ".compute.datadir.disk_room",
    ".compute.extension_owners": ".compute.catalog.extension_owners",
    ".compute.first_checkpoint": ".wal.first_checkpoint",
    ".compute.following": ".compute.node.following",
    ".compute.hot_pages": ".compute.datadir.hot_pages",
    ".compute.lease": ".compute.node.lease",
    ".compute.ledger": ".compute.catalog.ledger",
    ".compute.node": ".compute.node.node",
    ".compute.pageserver_client": ".compute.datadir.pageserver_client",
    ".compute.parked_files": ".compute.datadir.parked_files",
    ".compute.pg_upgrade": ".compute.jobs.pg_upgrade",
    ".compute.pooler": ".compute.node.pooler",
    ".compute.pooler_console": ".compute.node.pooler_console",
    ".compute.postgres_log": ".compute.node.postgres_log",
    ".compute.postgres_process": ".compute.node.postgres_process",
    ".compute.preparation": ".compute.datadir.preparation",
    ".compute.privileges": ".compute.catalog.privileges",
    ".compute.read_only_node": ".compute.node.read_only_node",
    ".compute.role_changes": ".compute.catalog.role_changes",
    ".compute.running_xids": ".compute.datadir.running_xids",
    ".compute.slot_wal": ".compute.datadir.slot_wal",
    ".compute.slru_spool": ".compute.datadir.slru_spool",
    ".compute.standby_node": ".compute.node.standby_node",
    ".compute.takeover": ".compute.catalog.takeover",
    ".compute.upgrade_job": ".compute.jobs.upgrade_job",
    ".compute.walproposer": ".walproposer.walproposer",
    ".compute.walproposer_config": ".walproposer.config",
    ".compute.walproposer_lanes": ".walproposer.lanes",
    ".compute.walproposer_main": ".compat.walproposer_main",
    ".compute.walproposer_postgres": ".walproposer.postgres",
    ".compute.walproposer_ring": ".walproposer.ring",
    ".compute.walproposer_safekeeper": ".walproposer.safekeeper",
    ".compute_agent.start_precedence": ".compat.start_precedence",
    ".control_plane.adoption": ".control_plane.reconcile.adoption",
    ".control_plane.agent_answers": ".control_plane.nodes.agent_schema",
    ".control_plane.api.objects": ".control_plane.api.responses",
    ".control_plane.api.shape": ".control_plane.api.middleware",
    ".control_plane.attachments": ".control_plane.nodes.attachments",
    ".control_plane.catalog_changes": ".control_plane.state.catalog_changes",
    ".control_plane.catalogs": ".control_plane.state.catalogs",
    ".control_plane.commit_notes": ".control_plane.reconcile.commit_watermarks",
    ".control_plane.computes": ".control_plane.nodes.computes",
    ".control_plane.configuration": ".control_plane.state.configuration",
    ".control_plane.drafts": ".control_plane.state.drafts",
    ".control_plane.history": ".control_plane.state.history",
    ".control_plane.ids": ".control_plane.state.ids",
    ".control_plane.log": ".control_plane.state.log",
    ".control_plane.memberships": ".control_plane.nodes.memberships",
    ".control_plane.merge_patch": ".control_plane.state.merge_patch",
    ".control_plane.metrics": ".control_plane.reconcile.metrics",
    ".control_plane.moves": ".control_plane.reconcile.rebalance",
    ".control_plane.nodes": ".control_plane.nodes.client",
    ".control_plane.passwords": ".control_plane.state.passwords",
    ".control_plane.placement": ".control_plane.state.placement",
    ".control_plane.plans": ".control_plane.reconcile.plans",
    ".control_plane.reconciler": ".control_plane.reconcile.reconciler",
    ".control_plane.recovery": ".control_plane.reconcile.recovery",
    ".control_plane.removal": ".control_plane.reconcile.removal",
    ".control_plane.secrets": ".control_plane.state.secrets",
    ".control_plane.state": ".control_plane.state.model",
    ".control_plane.timelines": ".control_plane.nodes.timelines",
    ".control_plane.watch": ".control_plane.nodes.heartbeats",
    ".former_paths": ".compat.former_paths",
    ".ground.admin_session": ".compute_host.admin_session",
    ".ground.debug_http": ".safekeeper.diagnostics.debug_http",
    ".ground.failpoints": ".safekeeper.diagnostics.failpoints",
    ".ground.forking": ".compute_host.forking",
    ".ground.histogram": ".safekeeper.diagnostics.histogram",
    ".ground.host_load": ".compat.host_load",
    ".pageserver.layers.host_load": ".compat.host_load",
    ".pageserver.layers.precedence": ".compat.precedence",
    ".ground.metrics_cache": ".safekeeper.diagnostics.metrics_cache",
    ".ground.moved": ".compat.moved",
    ".ground.pgbouncer": ".compute_host.pgbouncer",
    ".ground.postgres_messages": ".compute_host.postgres_messages",
    ".ground.pprof": ".safekeeper.diagnostics.pprof",
    ".ground.profiling": ".safekeeper.diagnostics.profiling",
    ".ground.writeback": ".compute_host.writeback",
    ".pageserver.abandoned_uploads": ".pageserver.maintenance.abandoned_uploads",
    ".pageserver.basebackup": ".pageserver.page_service.basebackup",
    ".pageserver.bootstrap": ".pageserver.tenants.bootstrap",
    ".pageserver.catalog_pages": ".pageserver.catalogs.catalog_pages",
    ".pageserver.checkpoint_state": ".pageserver.ingest.checkpoint_state",
    ".pageserver.eviction": ".pageserver.maintenance.eviction",
    ".pageserver.flush": ".pageserver.timeline.flush",
    ".pageserver.heap_rows": ".pageserver.catalogs.heap_rows",
    ".pageserver.history_api": ".pageserver.api.history_api",
    ".pageserver.housekeeping": ".pageserver.maintenance.scheduler",
    ".pageserver.http_access": ".pageserver.api.http_access",
    ".pageserver.http_api": ".pageserver.api.http_api",
    ".pageserver.image_creation": ".pageserver.compaction.image_creation",
    ".pageserver.import_cluster": ".pageserver.tenants.import_cluster",
    ".pageserver.import_datadir": ".pageserver.ingest.import_datadir",
    ".pageserver.index_part": ".pageserver.remote.index_part",
    ".pageserver.ingest": ".pageserver.ingest.wal_ingest",
    ".pageserver.ingest_blocks": ".pageserver.ingest.blocks",
    ".pageserver.ingest_clog": ".pageserver.ingest.clog",
    ".pageserver.ingest_database": ".pageserver.ingest.database",
    ".pageserver.ingest_records": ".pageserver.ingest.records",
    ".pageserver.ingest_rows": ".pageserver.ingest.rows",
    ".pageserver.ingest_tip": ".pageserver.ingest.tip",
    ".pageserver.ingest_xact": ".pageserver.ingest.xact",
    ".pageserver.key_words": ".pageserver.maintenance.describe_loss",
    ".pageserver.layers.at_once": ".compat.fast_read",
    ".pageserver.layers.block_cache": ".compat.block_cache",
    ".pageserver.layers.eras": ".pageserver.read.eras",
    ".pageserver.layers.fast_read": ".compat.fast_read",
    ".pageserver.layers.page_copies": ".compat.page_copies",
    ".pageserver.layers.read_path": ".pageserver.read.oracle",
    ".pageserver.layers.reconstruct": ".pageserver.read.reconstruct",
    ".pageserver.leases": ".compat.leases",
    ".pageserver.lsn_waiters": ".pageserver.timeline.lsn_waiters",
    ".pageserver.mending": ".pageserver.maintenance.repair",
    ".pageserver.native_records": ".pageserver.layers.native_records",
    ".pageserver.needed_wal": ".pageserver.compaction.wal_retention",
    ".pageserver.open_layer": ".pageserver.timeline.open_layer",
    ".pageserver.operations": ".pageserver.timeline.metrics",
    ".pageserver.page_images": ".pageserver.timeline.page_images",
    ".pageserver.page_requests": ".pageserver.page_service.requests",
    ".pageserver.page_service": ".pageserver.page_service.server",
    ".pageserver.page_threads": ".pageserver.page_service.threads",
    ".pageserver.read_path": ".pageserver.read.oracle",
    ".pageserver.reconstruct": ".pageserver.read.reconstruct",
    ".pageserver.relations": ".pageserver.timeline.relations",
    ".pageserver.remote_layout": ".pageserver.layers.remote_layout",
    ".pageserver.remote_writes": ".pageserver.layers.remote_writes",
    ".pageserver.retention": ".pageserver.timeline.retention",
    ".pageserver.rewriting": ".pageserver.compaction",
    ".pageserver.rewriting.detach": ".pageserver.compaction.detach",
    ".pageserver.rewriting.image_creation": ".pageserver.compaction.image_creation",
    ".pageserver.rewriting.maintenance": ".pageserver.compaction.compact_and_gc",
    ".pageserver.rewriting.partitions": ".pageserver.compaction.partitions",
    ".pageserver.rewriting.plan": ".pageserver.compaction.plan",
    ".pageserver.rewriting.worker": ".pageserver.compaction.worker",
    ".pageserver.scrubber": ".pageserver.maintenance.scrubber",
    ".pageserver.shard": ".pageserver.layers.shard",
    ".pageserver.shared_catalogs": ".pageserver.catalogs.shared_catalogs",
    ".pageserver.slru": ".pageserver.timeline.slru",
    ".pageserver.slru_repair": ".pageserver.page_service.slru_repair",
    ".pageserver.stored_pages": ".compat.stored_pages",
    ".pageserver.takeover": ".pageserver.remote.takeover",
    ".pageserver.tenant": ".pageserver.tenants.tenant",
    ".pageserver.tenant_manager": ".pageserver.tenants.manager",
    ".pageserver.tenant_timelines": ".pageserver.tenants.timelines",
    ".pageserver.timeline": ".pageserver.timeline.timeline",
    ".pageserver.timeline.published_view": ".pageserver.read.published_view",
    ".pageserver.timeline.stored_pages": ".compat.stored_pages",
    ".pageserver.timeline.thread_reads": ".pageserver.read.thread_reads",
    ".pageserver.timeline.thread_stream": ".pageserver.read.thread_stream",
    ".pageserver.timeline_creation": ".pageserver.tenants.timeline_creation",
    ".pageserver.timeline_info": ".pageserver.api.timeline_info",
    ".pageserver.timeline_uploads": ".pageserver.timeline.uploads",
    ".pageserver.timestamps": ".pageserver.catalogs.timestamps",
    ".pageserver.unnamed_objects": ".pageserver.maintenance.orphans",
    ".pageserver.upcalls": ".pageserver.tenants.upcalls",
    ".pageserver.upload": ".pageserver.remote.upload_queue",
    ".pageserver.values": ".pageserver.layers.values",
    ".pageserver.wal_arrivals": ".pageserver.timeline.wal_arrivals",
    ".pageserver.wal_candidates": ".pageserver.walreceiver.candidates",
    ".pageserver.wal_connection": ".pageserver.walreceiver.connection",
    ".pageserver.walreceiver": ".pageserver.walreceiver.manager",
    ".protocols.lanes": ".lanes.event_loop",
    ".proxy.api_passing": ".proxy.https.api_forward",
    ".proxy.cancelling": ".proxy.cancel",
    ".proxy.tcp.cancel": ".proxy.cancel",
    ".proxy.cleartext": ".proxy.https.cleartext",
    ".proxy.client_hello": ".proxy.tcp.client_hello",
    ".proxy.copying": ".proxy.tcp.native_relay",
    ".proxy.early_bytes": ".proxy.https.preauth_limit",
    ".proxy.https_front": ".proxy.https.listener",
    ".proxy.lost_hosts": ".proxy.tcp.dead_peers",
    ".proxy.peeking": ".proxy.tcp.peeking",
    ".proxy.postgres_front": ".proxy.tcp.listener",
    ".proxy.sql_http": ".proxy.https.sql_http",
    ".proxy.sql_pool": ".proxy.https.sql_pool",
    ".proxy.sql_session": ".proxy.https.sql_session",
    ".proxy.sql_values": ".proxy.https.sql_values",
    ".proxy.websocket": ".proxy.https.websocket",
    ".safekeeper.admin_api": ".safekeeper.api.admin_api",
    ".safekeeper.api.openapi": ".compat.safekeeper_openapi",
    ".safekeeper.append_lane": ".safekeeper.streams.append_lane",
    ".safekeeper.control_file": ".safekeeper.log.control_file",
    ".safekeeper.control_patch": ".safekeeper.api.control_patch",
    ".safekeeper.eviction": ".safekeeper.offload.eviction",
    ".safekeeper.http_access": ".safekeeper.api.http_access",
    ".safekeeper.http_api": ".safekeeper.api.http_api",
    ".safekeeper.http_fields": ".safekeeper.api.http_fields",
    ".safekeeper.interpreted_chunks": ".safekeeper.log.interpreted_chunks",
    ".safekeeper.interpreted_sender": ".safekeeper.streams.interpreted_sender",
    ".safekeeper.membership_api": ".safekeeper.api.membership_api",
    ".safekeeper.offload": ".safekeeper.offload.tasks",
    ".safekeeper.offloaded_segment": ".safekeeper.log.offloaded_segment",
    ".safekeeper.openapi": ".compat.safekeeper_openapi",
    ".safekeeper.partial_backup": ".safekeeper.offload.partial_backup",
    ".safekeeper.peer_recovery": ".safekeeper.copies.peer_recovery",
    ".safekeeper.pg_access": ".protocols.pg_access",
    ".safekeeper.pull_timeline": ".safekeeper.copies.pull_timeline",
    ".safekeeper.remote_deletion": ".safekeeper.offload.remote_deletion",
    ".safekeeper.remote_wal": ".safekeeper.log.remote_wal",
    ".safekeeper.removal": ".safekeeper.offload.removal",
    ".safekeeper.segment_check": ".safekeeper.log.segment_check",
    ".safekeeper.segments": ".safekeeper.log.segments",
    ".safekeeper.snapshot": ".safekeeper.copies.snapshot",
    ".safekeeper.snapshot_tar": ".safekeeper.copies.snapshot_tar",
    ".safekeeper.snapshot_unpack": ".safekeeper.copies.snapshot_unpack",
    ".safekeeper.startup_recovery": ".safekeeper.copies.startup_recovery",
    ".safekeeper.status": ".safekeeper.api.status",
    ".safekeeper.timeline_storage": ".safekeeper.log.timeline_storage",
    ".safekeeper.traffic": ".safekeeper.streams.traffic",
    ".safekeeper.wal_backup": ".safekeeper.offload.wal_backup",
    ".safekeeper.wal_pieces": ".safekeeper.log.wal_pieces",
    ".safekeeper.wal_reader": ".safekeeper.log.wal_reader",
    ".safekeeper.wal_service": ".safekeeper.streams.wal_service",
    ".safekeeper.wal_store": ".safekeeper.log.wal_store",
    ".safekeeper.walreceiver": ".safekeeper.streams.walreceiver",
    ".safekeeper.walsender": ".safekeeper.streams.walsender",
    ".simulation": ".compat.simulation",
    ".simulation.campaign": "simulation.campaign",
    ".simulation.checker": "simulation.checker",
    ".simulation.controller": "simulation.consensus.controller",
    ".simulation.disk": "simulation.disk",
    ".simulation.model_storage": "simulation.consensus.model_storage",
    ".simulation.network": "simulation.consensus.network",
    ".simulation.platters": "simulation.file_system",
    ".simulation.profile": "simulation.consensus.profile",
    ".simulation.proposer": "simulation.consensus.proposer",
    ".simulation.real_storage": "simulation.consensus.real_storage",
    ".simulation.records": "simulation.consensus.records",
    ".simulation.safekeeper": "simulation.consensus.safekeeper",
    ".simulation.stats": "simulation.consensus.stats",
    ".simulation.trace": "simulation.consensus.trace",
    ".simulation.world": "simulation.consensus.world",
    ".storage_broker.client": ".protocols.broker_client",
    ".wal.interpret_metadata": ".wal.meaning",
    ".wal.libraries": ".ground.libraries",
    ".walproposer.lazy_member": ".compat.lazy_member",
    "simulation.controller": "simulation.consensus.controller",
    "simulation.lane_calls": "simulation.consensus.lane_calls",
    "simulation.model_storage": "simulation.consensus.model_storage",
    "simulation.network": "simulation.consensus.network",
    "simulation.profile": "simulation.consensus.profile",
    "simulation.proposer": "simulation.consensus.proposer",
    "simulation.real_storage": "simulation.consensus.real_storage",
    "simulation.records": "simulation.consensus.records",
    "simulation.safekeeper": "simulation.consensus.safekeeper",
    "simulation.stats": "simulation.consensus.stats",
    "simulation.trace": "simulation.consensus.trace",
    "simulation.world": "simulation.consensus.world",
}
_TOP = __name__.partition(".")[0]
ALIASES = {resolve_name(old, _TOP): resolve_name(new, _TOP) for old, new in MOVED.items()}


@cache
def _former_module(path: str) -> ModuleType:
    module = import_module(ALIASES[path])
    restoring.restore(path, module)
    return module


def _restoring_spec(name: str, path: Any, restore: Callable[[str, ModuleType], None]) -> ModuleSpec | None:
    spec = PathFinder.find_spec(name, path)
    if spec is not None:
        loader: Any = spec.loader  # made for this module alone
        execute = loader.exec_module

        def execute_and_restore(module: ModuleType) -> None:
            execute(module)
            restore(name, module)

        loader.exec_module = execute_and_restore
    return spec


class _Importer:
    """A finder and loader of the import system."""

    def find_spec(self, name: str, path: Any = None, target: object = None) -> ModuleSpec | None:
        if name not in ALIASES:
            return _restoring_spec(name, path, restoring.restore) if name in restoring.PATHS else None
        if ALIASES[name].startswith(f"{name}."):
            return _restoring_spec(name, path, lambda _, package: vars(package).update(__getattr__=forward_names(name)))
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc would slow down the start of every process

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = _former_module(module.__name__)

    def get_code(self, name: str) -> CodeType:
        """For ``python -m``."""
        return find_spec(ALIASES[name]).loader.get_code(ALIASES[name])  # type: ignore[union-attr]


def install() -> None:
    # First, or a file below the former name of a package would be loaded a second time.
    sys.meta_path.insert(0, _Importer())


def forward_names(package: str) -> Callable[[str], object]:
    """``__getattr__`` for a package that has the name of a former module: it offers that module's names."""

    def attribute(name: str) -> object:
        if name == "__all__":
            return [offered for offered in vars(_former_module(package)) if not offered.startswith("_")]
        # "from package import submodule" asks for the attribute first, and must not import the former module for that.
        if name.startswith("__") or find_spec(f"{package}.{name}"):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(_former_module(package), name)

    return attribute
