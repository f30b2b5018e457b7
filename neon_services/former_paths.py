"""Keeps the module paths of earlier releases importable. Both paths give the same module object.

The exception is a module whose name a package has now, such as ``pageserver.timeline``. The package offers the module's names,
but assigning to one of them, as ``mock.patch`` does, does not reach the module.

Names with a leading dot are below this package. They are not spelled out, because a service is restarted when any module
changes that its files name (module_utils/neon_sources.py).
"""

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, resolve_name
from types import CodeType, ModuleType

#: Former path: current path. No line is ever removed.
MOVED = {
    ".compute.first_checkpoint": ".wal.first_checkpoint",
    ".compute.walproposer": ".walproposer.walproposer",
    ".compute.walproposer_config": ".walproposer.config",
    ".compute.walproposer_lanes": ".walproposer.lanes",
    ".compute.walproposer_postgres": ".walproposer.postgres",
    ".compute.walproposer_ring": ".walproposer.ring",
    ".compute.walproposer_safekeeper": ".walproposer.safekeeper",
    ".pageserver.checkpoint_state": ".pageserver.ingest.checkpoint_state",
    ".pageserver.image_creation": ".pageserver.compaction.image_creation",
    ".pageserver.import_datadir": ".pageserver.ingest.import_datadir",
    ".pageserver.ingest": ".pageserver.ingest.wal_ingest",
    ".pageserver.ingest_blocks": ".pageserver.ingest.blocks",
    ".pageserver.ingest_clog": ".pageserver.ingest.clog",
    ".pageserver.ingest_database": ".pageserver.ingest.database",
    ".pageserver.ingest_records": ".pageserver.ingest.records",
    ".pageserver.ingest_rows": ".pageserver.ingest.rows",
    ".pageserver.ingest_tip": ".pageserver.ingest.tip",
    ".pageserver.ingest_xact": ".pageserver.ingest.xact",
    ".pageserver.read_path": ".pageserver.layers.read_path",
    ".pageserver.reconstruct": ".pageserver.layers.reconstruct",
    ".pageserver.remote_layout": ".pageserver.layers.remote_layout",
    ".pageserver.shard": ".pageserver.layers.shard",
    ".pageserver.values": ".pageserver.layers.values",
    ".protocols.lanes": ".lanes.event_loop",
    ".safekeeper.admin_api": ".safekeeper.api.admin_api",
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
    ".safekeeper.openapi": ".safekeeper.api.openapi",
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
    ".pageserver.abandoned_uploads": ".pageserver.maintenance.abandoned_uploads",
    ".pageserver.basebackup": ".pageserver.page_service.basebackup",
    ".pageserver.bootstrap": ".pageserver.tenants.bootstrap",
    ".pageserver.catalog_pages": ".pageserver.catalogs.catalog_pages",
    ".pageserver.eviction": ".pageserver.maintenance.eviction",
    ".pageserver.flush": ".pageserver.timeline.flush",
    ".pageserver.heap_rows": ".pageserver.catalogs.heap_rows",
    ".pageserver.history_api": ".pageserver.api.history_api",
    ".pageserver.housekeeping": ".pageserver.maintenance.scheduler",
    ".pageserver.http_access": ".pageserver.api.http_access",
    ".pageserver.http_api": ".pageserver.api.http_api",
    ".pageserver.import_cluster": ".pageserver.tenants.import_cluster",
    ".pageserver.index_part": ".pageserver.remote.index_part",
    ".pageserver.key_words": ".pageserver.maintenance.describe_loss",
    ".pageserver.layers.at_once": ".pageserver.layers.fast_read",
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
    ".pageserver.relations": ".pageserver.timeline.relations",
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
    ".pageserver.shared_catalogs": ".pageserver.catalogs.shared_catalogs",
    ".pageserver.slru": ".pageserver.timeline.slru",
    ".pageserver.slru_repair": ".pageserver.page_service.slru_repair",
    ".pageserver.stored_pages": ".pageserver.timeline.stored_pages",
    ".pageserver.takeover": ".pageserver.remote.takeover",
    ".pageserver.tenant": ".pageserver.tenants.tenant",
    ".pageserver.tenant_manager": ".pageserver.tenants.manager",
    ".pageserver.tenant_timelines": ".pageserver.tenants.timelines",
    ".pageserver.timeline": ".pageserver.timeline.timeline",
    ".pageserver.timeline_creation": ".pageserver.tenants.timeline_creation",
    ".pageserver.timeline_info": ".pageserver.api.timeline_info",
    ".pageserver.timeline_uploads": ".pageserver.timeline.uploads",
    ".pageserver.timestamps": ".pageserver.catalogs.timestamps",
    ".pageserver.unnamed_objects": ".pageserver.maintenance.orphans",
    ".pageserver.upcalls": ".pageserver.tenants.upcalls",
    ".pageserver.upload": ".pageserver.remote.upload_queue",
    ".pageserver.wal_arrivals": ".pageserver.timeline.wal_arrivals",
    ".pageserver.wal_candidates": ".pageserver.walreceiver.candidates",
    ".pageserver.wal_connection": ".pageserver.walreceiver.connection",
    ".pageserver.walreceiver": ".pageserver.walreceiver.manager",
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
    ".proxy.api_passing": ".proxy.https.api_forward",
    ".proxy.cancelling": ".proxy.tcp.cancel",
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
ALIASES = {resolve_name(old, __package__): resolve_name(new, __package__) for old, new in MOVED.items()}


class _Importer:
    """A finder and loader of the import system."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in ALIASES or ALIASES[name].startswith(f"{name}."):
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc would slow down the start of every process

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(ALIASES[module.__name__])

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
            return [offered for offered in vars(import_module(ALIASES[package])) if not offered.startswith("_")]
        # "from package import submodule" asks for the attribute first, and must not import the former module for that.
        if name.startswith("__") or find_spec(f"{package}.{name}"):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(ALIASES[package]), name)

    return attribute
