"""What releases offered and today's modules lack. No entry is ever removed.

The key of each table is a module path, and its entries take effect when that path is imported. Use the path of the release,
so that services, which import today's paths, are left alone. Methods are the exception, because a program can get an object
without importing its module: use today's path for them.

A leading dot stands for the top package, as in former_paths.py.
"""

from collections.abc import Callable
from typing import Any

_CONSTANTS, _COMPUTE, _CONTROL_PLANE, _INGEST, _PAGESERVER, _SAFEKEEPER, _WAL = (
    f".compat.adapters.{name}"
    for name in ("constants", "compute", "control_plane", "ingest", "pageserver", "safekeeper", "wal")
)
_PAGE_READS = ".compat.page_reads"

#: By the module that has them now: ``name``, ``Class.method``, or ``name=its_name_there``.
NAMES: dict[str, dict[str, str]] = {
    ".compute.activity": {_COMPUTE: "watch_activity"},
    ".compute.apply_spec": {_CONSTANTS: "SESSION_OPTIONS"},
    ".compute.children": {".ground.process": "die_with_parent"},
    ".compute.datadir": {_COMPUTE: "old_trash retire_directory"},
    ".compute.first_checkpoint": {_CONSTANTS: "SUPPORTED_MAJORS=FIRST_CHECKPOINT_MAJORS"},
    ".compute.pageserver_client": {_CONSTANTS: "ATTEMPTS"},
    ".compute.postgres_conf": {".compute.postgres_conf": "UNCHANGEABLE=_UNCHANGEABLE"},
    ".compute.postgres_process": {_COMPUTE: "library_path"},
    ".compute.proposer_child": {_COMPUTE: "default_command"},
    ".compute.walproposer": {".compat.lazy_member": "LAZY_MARGIN_S PAGESERVER_READS_S"},
    ".compute.walproposer_main": {".walproposer.main": "DEFAULT_STOP_TIMEOUT_S emit log main propose synchronise"},
    ".proxy.https.sql_http": {".compat.adapters.proxy": "read_login"},
    ".proxy.relay": {".compat.python_relay": "relay"},
    ".consensus.acceptor": {_SAFEKEEPER: "Acceptor.feedback_response"},
    ".control_plane.api.account": {
        ".control_plane.api.access.keys": "KeyBody CreatedKey ListedKey RevokedKey add_api_key"
        " AccountHandlers.list_keys=KeyHandlers.list_keys AccountHandlers.create_key=KeyHandlers.create_key"
        " AccountHandlers.revoke_key=KeyHandlers.revoke_key"
    },
    ".control_plane.api.branches": {_CONTROL_PLANE: "keep_passwords BranchHandlers.restore"},
    ".control_plane.api.catalog": {_CONSTANTS: "T", _CONTROL_PLANE: "check_may_log_in password_of"},
    ".control_plane.api.middleware": {".compat.paging": "Item page_after"},
    ".control_plane.api.sessions": {".control_plane.state.users": "SESSIONS_MAX"},
    ".pageserver.api.http_access": {".compat.pageserver_scopes": "NEEDS", ".ground.http_access": "Needs Table"},
    ".pageserver.api.http_api": {_PAGESERVER: "ManagementApi.checkpoint"},
    ".pageserver.bootstrap": {_PAGESERVER: "initdb_archive_key"},
    ".pageserver.checkpoint_state": {_CONSTANTS: "CHECKPOINT_BYTES"},
    ".pageserver.index_part": {_PAGESERVER: "find_index"},
    ".pageserver.ingest.checkpoint_state": {".compat.xid_rounding": "XID_ROUNDING rounded_next_xid"},
    ".pageserver.ingest.tip": {_INGEST: "TipState.known_relations"},
    ".pageserver.ingest.xact": {_INGEST: "follow_prepared_origin"},
    ".pageserver.ingest_clog": {_CONSTANTS: "ABORTED COMMITTED IMAGE_INTERVAL"},
    ".pageserver.ingest_database": {_INGEST: "handle_database"},
    ".pageserver.ingest_records": {_INGEST: "created_relation handle is_barrier", ".protocols.aux_files": "decode_aux_files"},
    ".pageserver.ingest_xact": {_INGEST: "put_xact", ".pageserver.ingest.xact": "put_simple_xacts=put_plain_xact_ends"},
    ".pageserver.layers.block_values": {_PAGE_READS: "PLACE_DTYPE"},
    ".pageserver.layers.format": {".pageserver.layers.format": "TEMP_SUFFIX=_TEMP_SUFFIX"},
    ".pageserver.layers.in_memory": {_PAGE_READS: "InMemoryLayer.may_have", _PAGESERVER: "InMemoryLayer.slice_at"},
    ".pageserver.layers.layer": {_PAGE_READS: "Layer.copy Layer.file_now"},
    ".pageserver.layers.layer_map": {_PAGE_READS: "LayerView.collect LayerView.next_layer"},
    ".pageserver.layers.merge": {_PAGESERVER: "find_long_histories"},
    ".pageserver.layers.reader": {
        _PAGE_READS: "RowRange LayerFile.copy LayerFile.copy_now LayerFile.places_now LayerFile.rows_now LayerFile.value_now"
    },
    ".pageserver.layers.remote_layout": {_CONSTANTS: "TEMP_DOWNLOAD_SUFFIX"},
    ".pageserver.layers.rows": {_PAGESERVER: "Rows.__iter__"},
    ".pageserver.maintenance.scheduler": {_CONSTANTS: "STEPS_AT_ONCE"},
    ".pageserver.native_records": {
        _CONSTANTS: "AUX_FILE CLEAR_VISIBILITY_MAP_FLAGS TRUNCATE_VISIBILITY_MAP",
        _INGEST: "apply_to_clog",
        ".protocols.slru_pages": "MEMBERS_PER_GROUP=MULTIXACT_MEMBERS_PER_GROUP MEMBERS_PER_PAGE=MULTIXACT_MEMBERS_PER_PAGE"
        " MEMBER_GROUP_BYTES=MULTIXACT_GROUP_SIZE OFFSETS_PER_PAGE=MULTIXACT_OFFSETS_PER_PAGE",
    },
    ".pageserver.page_service.metrics": {_PAGE_READS: "PYTHON_PAGES"},
    ".pageserver.page_service.requests": {_PAGE_READS: "PageRequests.page_now PageRequests.stored_pages"},
    ".pageserver.read.oracle": {_PAGE_READS: "HistoricLayers HistoricView keys_in_range"},
    ".pageserver.rewriting.maintenance": {_CONSTANTS: "T"},
    ".pageserver.slru": {_INGEST: "clog_page_precedes clog_segments_before"},
    ".pageserver.tenant": {
        _PAGESERVER: "remove_directory_durably",
        ".pageserver.tenants.timeline_creation": "BRANCH_WAIT_LSN_TIMEOUT_S",
        ".pageserver.tenants.timelines": "TimelineFactory TimelineServices",
    },
    ".pageserver.timeline.relations": {_PAGESERVER: "Relations.of"},
    ".pageserver.timeline.timeline": {
        _PAGE_READS: "Timeline.page_now Timeline.pages_now Timeline.stored_pages",
        _PAGESERVER: "Timeline.attach_uploads Timeline.create_image_layers Timeline.historic_view Timeline.ingested_by"
        " Timeline.keys_in_range Timeline.load_index Timeline.remove_local_files Timeline.upload_index_now",
    },
    ".pageserver.wal_connection": {_CONSTANTS: "ASKED_S"},
    ".protocols.interpreted_options": {_WAL: "format_protocol"},
    ".protocols.lanes": {
        ".lanes.structures": "APPEND_ANSWER_BYTES APPEND_WRITES CAppendLane CProposerLane CProposerMember MAX_MEMBERS"
        " STANDBY_BYTES WRITER function_address"
    },
    ".protocols.pagestream": {_CONSTANTS: "RESPONSE_BASE"},
    ".protocols.pgserver": {_CONSTANTS: "STRANGER_BUFFER_BYTES"},
    ".protocols.safekeeper_messages": {_WAL: "FRAMED_APPEND_OVERHEAD FRAMED_APPEND_REQUEST framed_append"},
    ".safekeeper.api.http_access": {".compat.safekeeper_openapi": "NEEDS", ".ground.http_access": "Needs Table"},
    ".safekeeper.broker_loops": {_SAFEKEEPER: "BrokerLoops.run"},
    ".safekeeper.connections": {
        ".safekeeper.connections": "AT_ONCE_S=REPLICA_DELAY_S SOON_S=WAITING_DELAY_S LATER_S=BUSY_DELAY_S"
    },
    ".safekeeper.http_access": {_SAFEKEEPER: "needs", ".ground.http_access": "Endpoint"},
    ".safekeeper.migrate": {
        ".safekeeper.migrate": "EXCLUDES_PENDING=MEMBERS_AWAY",
        ".consensus.migration_requests": "PULL_TIMEOUT_S",
    },
    ".safekeeper.server": {_SAFEKEEPER: "SafekeeperServer.wait"},
    ".safekeeper.streams.append_lane": {_SAFEKEEPER: "AppendLane.take"},
    ".simulation.campaign": {_CONSTANTS: "JUDGED_FROM REQUIRED"},
    ".simulation.disk": {"simulation.disk": "PowerLost=ProcessDied"},
    ".simulation.platters": {"simulation.file_system": "DiskWeather=DiskFaults Platters=SimulatedFileSystem"},
    ".simulation.world": {"simulation.consensus.world": "SETTLE_LIMIT_US=HEALING_LIMIT_US"},
    ".wal.control_data": {_CONSTANTS: "CONTROL_VERSIONS"},
    ".wal.framing": {_CONSTANTS: "MAJOR_BY_MAGIC PAGE_MAGICS XLOG_CHECKPOINT_ONLINE XLP_BKP_REMOVABLE", _WAL: "page_magic"},
    ".wal.interpret_metadata": {_WAL: "copies_database"},
    ".wal.libraries": {_CONSTANTS: "SUPPORTED_MAJORS=LIBRARY_MAJORS"},
    ".wal.raw_record": {
        _CONSTANTS: "LOOKED_AT TABLESPACE",
        ".wal.record_kinds": "CLOG DBASE LOGICAL_MESSAGE MULTIXACT RELMAP REPLORIGIN SMGR STANDBY XLOG",
    },
    ".wal.redo_frames": {_CONSTANTS: "MASK_SIZE"},
    ".wal.xact": {_WAL: "drops_relations"},
    ".walproposer.config": {_CONSTANTS: "KNOWN"},
    ".walproposer.safekeeper": {
        ".compat.lazy_member": "SafekeeperLink.lag_s",
        _COMPUTE: "SafekeeperLink.due_now SafekeeperLink.feed",
    },
    ".walproposer.walproposer": {
        ".compat.lazy_member": "WalProposer.stop_timers WalProposer.start_timers",
        _COMPUTE: "WalProposer.take_over_timers",
    },
}

#: Modules that had a logger called ``log``.
LOGGERS = (
    ".compute.apply_deltas",
    ".compute_agent.start_precedence",
    ".pageserver.ingest_records",
    ".pageserver.stored_pages",
    ".pageserver.timeline.thread_reads",
    ".storage_broker.front",
)

#: Methods and fields that have another name now, or that a part of the object has: ``Class.former=current``.
RENAMED = {
    ".consensus.migration": "Migration.spread=_announce",
    ".ground.disk": "Disk.start_writing=start_writeback",
    ".lanes.event_loop": "Lane.attend=follow_up Lane.settle=collect Lane.shut=revoke",
    ".pageserver.ingest_blocks": "BlockRefs.ours=rows",
    ".pageserver.layers.layer": "Layer.generation=owner.generation Layer.shard=owner.shard",
    ".pageserver.timeline.timeline": "Timeline.housekeeping=freeze_if_due Timeline.new_layer=layer_map.written"
    " Timeline.latest_gc_cutoff_lsn=retention.cutoff_lsn Timeline.remote_consistent_lsn=uploads.remote_consistent_lsn"
    " Timeline.remote_consistent_lsn_visible=uploads.remote_consistent_lsn_visible Timeline.schedule_uploads=uploads.upload"
    " Timeline.validated=uploads.validated Timeline.wait_uploaded=uploads.wait_lsn Timeline.wait_uploads=uploads.wait",
    ".safekeeper.connections": "WalReceiverState.retime=reader_delay_changed WalSenderState.news_s=max_delay_s",
    ".safekeeper.disk_guard": "DiskGuard.judge=update DiskGuard.look=check",
    ".safekeeper.eviction": "EvictionView.guards=wal_users EvictionView.offloaded=evicted",
    ".safekeeper.http_access": "Needs.SAFEKEEPER=SERVICE",
    ".safekeeper.log.segments": "SegmentDirectory.settle=stop_preparing",
    ".safekeeper.log.wal_store": "WalStore.recall=revoke_lane",
    ".safekeeper.streams.append_lane": "AppendLane.lend=grant AppendLane.on_due=on_notify"
    " AppendLane.retime=notify_delay_changed",
    ".safekeeper.timeline": "Timeline.news_s=reader_delay_s Timeline.offloaded=evicted"
    " Timeline.guards=wal_users Timeline.push_once=tell_broker_once Timeline.retime=reader_delay_changed",
    ".simulation.disk": "PowerLost.power=power_lost SimulatedDisk.platters=file_system SimulatedDisk.weather=faults",
    ".simulation.model_storage": "ModelStorage.sure_bytes=durable_bytes ModelStorage.sure_states=states_after_power_loss",
    ".simulation.platters": "DiskWeather.calm=stop_faults",
    ".simulation.real_storage": "RealStorage.platters=file_system RealStorage.sure_bytes=durable_bytes"
    " RealStorage.sure_states=states_after_power_loss RealStorage.weather=faults",
    ".simulation.safekeeper": "SimulatedSafekeeper.arm=start_faults SimulatedSafekeeper.calm=stop_faults"
    " SimulatedSafekeeper.weather=faults",
    ".simulation.stats": "Stats.short_ways=c_appends Stats.unruly_commits=commits_under_faults",
    ".walproposer.lanes": "ProposerLanes.attend=follow_up ProposerLanes.lend=grant ProposerLanes.settle=collect"
    " ProposerLanes.shut=revoke",
    ".walproposer.walproposer": "WalProposer.lend_timers=stop_timers",
}

OldCallTest = Callable[[tuple[Any, ...], dict[str, Any]], bool]


def _if(position: int, test: Callable[[Any], bool], keyword: str = "") -> OldCallTest:
    """Tells by one argument; ``self`` has the position 0."""
    return lambda args, kwargs: test(args[position]) if len(args) > position else keyword in kwargs and test(kwargs[keyword])


def _if_a(position: int, *types: type, keyword: str = "") -> OldCallTest:
    return _if(position, lambda value: isinstance(value, types), keyword)


def _if_given(position: int) -> OldCallTest:
    return _if(position, lambda _: True)


def _is_old_environment(args: tuple[Any, ...], _: object) -> bool:
    return len(args) > 15 or (len(args) > 4 and not hasattr(args[4], "submit"))


def _is_framed_append(value: Any) -> bool:
    return isinstance(value, bytes) and value[:6] == b"d" + (len(value) - 1).to_bytes(4, "big") + b"a"


#: Signatures that changed: ``module:adapters`` in adapters/, of which the first that fits is called. They get the calls that
#: today's signature refuses, and those that the test beside them tells from today's calls.
CALLS: dict[str, dict[str, tuple[str, OldCallTest | None]]] = {
    ".compute.apply_deltas": {
        "change_databases": ("compute:change_databases", None),
        "delete_roles": ("compute:delete_roles", None),
    },
    ".compute.copying.rows": {"Rows.copy": ("compute:copy_rows", None)},
    ".compute.copying.schema": {"Restore.__init__": ("compute:restore", _if(4, lambda value: hasattr(value, "execute")))},
    ".compute.datadir": {"DataDirectory.__init__": ("compute:data_directory", None)},
    ".compute.first_checkpoint": {"FirstCheckpoint.__init__": ("compute:first_checkpoint", None)},
    ".compute.main": {"run": ("compute:run", None)},
    ".compute.node": {"ComputeOptions.__init__": ("compute:compute_options", _if_a(6, tuple, list))},
    ".compute.pageserver_client": {"fetch_basebackup": ("compute:fetch_basebackup", None)},
    ".compute.postgres_conf": {
        "PostgresSettings.__init__": ("compute:postgres_settings", None),
        "make_pg_hba": ("compute:make_pg_hba", None),
        "make_postgres_settings": ("compute:make_postgres_settings", None),
    },
    ".compute.proposer_child": {
        "ProposerChild.start": ("compute:start_proposer", _if_a(1, list, tuple)),
        "config_of": ("compute:config_of", None),
    },
    ".compute.walproposer_config": {"WalProposerConfig.__init__": ("compute:walproposer_config", _if_a(13, int))},
    ".compute.walproposer_lanes": {"ProposerLanes.__init__": ("compute:proposer_lanes", None)},
    ".compute.walproposer_safekeeper": {"SafekeeperLink.send_append": ("compute:send_append", _if(1, _is_framed_append))},
    ".consensus.proposer": {"Member.__init__": ("compute:member", None)},
    ".control_plane.nodes.probes": {"Probed.__init__": ("control_plane:probed", _if_given(6))},
    ".ground.postgres_majors": {"PostgresMajor.__init__": ("wal:postgres_major", None)},
    ".pageserver.import_datadir": {"import_data_directory": ("ingest:import_data_directory", None)},
    ".pageserver.index_part": {"IndexPart.__init__": ("pageserver:index_part", _if_a(10, dict))},
    ".pageserver.ingest.checkpoint_state": {"CheckpointState.saw_multixact": ("ingest:saw_multixact", None)},
    ".pageserver.ingest.clog": {"ClogTip.prefetch": ("ingest:prefetch", _if(1, lambda value: not hasattr(value, "dtype")))},
    ".pageserver.ingest_blocks": {
        "BlockRefs.__init__": ("ingest:block_refs", None),
        "group_refs": ("ingest:group_refs", None),
        "put_blocks": ("ingest:put_blocks", None),
    },
    ".pageserver.ingest_records": {"relations_needed": ("ingest:relations_needed", None)},
    ".pageserver.layers.delta": {"write_level0": ("pageserver:write_level0", _if_a(2, int))},
    ".pageserver.layers.format": {
        "LayerWriter.__init__": ("pageserver:layer_writer", None),
        "LayerWriter.add": ("pageserver:add_rows", _if_a(6, list, tuple)),
        "pack_header": ("pageserver:pack_header", None),
    },
    ".pageserver.layers.image": {"ImageLayerWriter.__init__": ("pageserver:layer_writer", None)},
    ".pageserver.layers.in_memory": {"InMemoryLayer.__init__": ("pageserver:in_memory_layer", None)},
    ".pageserver.layers.layer": {
        "Layer.__init__": ("pageserver:layer", None),
        "LayerEnvironment.__init__": ("pageserver:environment_0_1 environment_0_3", _is_old_environment),
    },
    ".pageserver.layers.layer_map": {"LayerMap.__init__": ("pageserver:layer_map", None)},
    ".pageserver.layers.reader": {
        "LayerFile.__init__": ("pageserver:layer_file", None),
        "LayerFile.open": ("pageserver:open_layer_file", None),
    },
    ".pageserver.page_service.requests": {"PageRequests.answer": ("pageserver:answer", _if_a(1, list, tuple))},
    ".pageserver.remote.upload_queue": {"UploadQueue.delete": ("pageserver:delete_objects", None)},
    ".pageserver.remote_layout": {"index_key": ("pageserver:index_key", None), "layer_key": ("pageserver:layer_key", None)},
    ".pageserver.settings": {"Settings.__init__": ("pageserver:settings_0_1 settings_0_2", _if_a(2, int))},
    ".pageserver.timeline": {
        "Timeline.__init__": ("pageserver:timeline", None),
        "TimelineResources.__init__": ("pageserver:timeline_resources", _if_a(4, int)),
    },
    ".pageserver.upcalls": {"ControlPlane.__init__": ("pageserver:control_plane", _if_a(2, str, type(None), keyword="token"))},
    ".pageserver.upload": {"UploadQueue.__init__": ("pageserver:upload_queue", None)},
    ".safekeeper.append_lane": {"AppendLane.__init__": ("safekeeper:append_lane", None)},
    ".safekeeper.connections": {
        "WalReceiverState.__init__": ("safekeeper:receiver_state", None),
        "WalSenderState.__init__": ("safekeeper:sender_state", None),
    },
    ".safekeeper.eviction": {"EvictionView.__init__": ("safekeeper:eviction_view", None)},
    ".safekeeper.http_access": {"HttpAccess.__init__": ("safekeeper:http_access", None)},
    ".safekeeper.pg_access": {"PgAccess.__init__": ("safekeeper:pg_access", None)},
    ".safekeeper.log.remote_wal": {"RemoteWal.has_segment": ("safekeeper:has_segment", None)},
    ".simulation.campaign": {
        "Outcome.__init__": ("simulated:outcome", _if_a(1, int)),
        "run_schedules": ("simulated:run_schedules", None),
    },
    ".simulation.disk": {
        "PowerLost.__init__": ("simulated:power_lost", None),
        "SimulatedDisk.__init__": ("simulated:disk", None),
    },
    ".simulation.platters": {"Platters.lose_power": ("simulated:lose_power", None)},
    ".simulation.real_storage": {"RealStorage.__init__": ("simulated:real_storage", None)},
    ".simulation.stats": {"Stats.__init__": ("simulated:stats", _if_given(9))},
    ".simulation.world": {"Kinds.__init__": ("simulated:kinds", _if(7, lambda value: not isinstance(value, type)))},
    ".walproposer.walproposer": {"WalProposer.lanes_worked": ("compute:lanes_worked", None)},
}

_NO_MAP_RECORDS = "the pageserver no longer applies such records; give Postgres's own record to WalIngest.ingest"

#: What cannot work any more, with the reason and the replacement. It can be imported; a call raises NotImplementedError.
REMOVED = {
    ".control_plane.api.services": {
        "Services.apply_catalog": "a change of a role or database is tentative until Postgres has applied it, so nothing is"
        " undone; use the routes of roles and databases in /api/v2",
    },
    ".pageserver.native_records": {"clear_visibility_map_flags": _NO_MAP_RECORDS, "truncate_visibility_map": _NO_MAP_RECORDS},
    ".protocols.lanes": {
        "CProcessors": "the C code no longer watches the processors and has no such structure; use CProposerLane without it"
    },
}
