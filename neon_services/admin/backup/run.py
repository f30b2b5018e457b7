"""One run of ``neon-admin backup``. A branch that fails does not hold up the others."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from neon_services.admin.backup import metrics, reports
from neon_services.admin.backup.age import checked_recipients
from neon_services.admin.backup.branch import BranchBackup, Placement, Policy
from neon_services.admin.backup.catalog import format_time
from neon_services.admin.backup.reports import EVERY_DEFAULT
from neon_services.admin.backup.source import WalSource
from neon_services.admin.backup.target import Target
from neon_services.admin.cluster import Cluster, Node, Tenant, Timeline, branch_names
from neon_services.developer.output import Result
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.lsn import format_lsn
from neon_services.protocols.backup_reports import BackupReport, BranchReport


class Run:
    def __init__(self, cluster: Cluster, names: list[str], target: Target, policy: Policy, reports_dir: Path | None) -> None:
        self._cluster, self._target, self._policy, self._reports_dir = cluster, target, policy, reports_dir
        self._wanted, self._names = names, [name for name in dict.fromkeys(names) if name != EVERY_DEFAULT]
        self._backups: dict[str, BranchBackup] = {}
        self._placements: dict[str, Placement] = {}  # of the branches whose last copy of WAL succeeded
        self._errors: dict[str, Exception] = {}  # of this run

    def check(self) -> Result:
        """Check the recipients and the branches without writing anything. Raises ConfigError."""
        checked_recipients(self._policy.recipients, None)
        tenants = self._cluster.tenants()
        for name in self._names:
            self._find(name, tenants)
        return Result(message="The branches exist, and all recipients are valid.")

    def perform(self, identity: Path | None, *, new_base: bool) -> Result:
        """Back up the branches.

        The key in ``identity`` is a further recipient. Raises the first error if every branch has failed.
        """
        if EVERY_DEFAULT in self._wanted:
            self._add_default_branches()
        if not self._names:
            self._report(ended=True)
            return Result(message="There is no project to back up.")
        with self._attempt(*self._names):
            self._policy = replace(self._policy, recipients=checked_recipients(self._policy.recipients, identity))
            self._copy_wal()
        for name in self._names:
            if name in self._placements and (new_base or self._backups[name].base_is_due(self._placements[name])):
                with self._attempt(name):
                    self._backups[name].take_base(self._placements[name], self._copy_wal)
                self._copy_wal()
        for name in self._placements:
            with self._attempt(name):
                self._backups[name].expire()
        self._report(ended=True)
        if len(self._errors) == len(self._names):
            raise next(iter(self._errors.values()))
        return Result(
            [_row(name, backup) for name, backup in self._backups.items() if backup.catalog.bases()],
            problems=[f"{name}: {error}" for name, error in self._errors.items()],
            notes=[f"{name}: {event}." for name, backup in self._backups.items() for event in backup.events],
        )

    def _add_default_branches(self) -> None:
        """Add every project's default branch to the run.

        If the projects cannot be listed, the last report stays and becomes overdue. Raises NeonError.
        """
        self._cluster.require_control_plane()
        tenants = [tenant for tenant in self._cluster.tenants() if not tenant.deleted]
        uses = Counter(tenant.name for tenant in tenants)
        for tenant in tenants:
            for timeline in (timeline for timeline in tenant.timelines if timeline.default):
                spellings = branch_names((tenant.name, tenant.project_id), (timeline.branch, timeline.branch_id))
                if not any(name in self._wanted for name in spellings):
                    self._names.append(f"{tenant.name if uses[tenant.name] == 1 else tenant.project_id}/{timeline.branch}")

    @contextlib.contextmanager
    def _attempt(self, *names: str) -> Iterator[None]:
        try:
            yield
        except (NeonError, OSError) as error:
            self._errors |= dict.fromkeys(names, error)

    def _copy_wal(self) -> None:
        self._placements = {}
        with self._attempt(*self._names):
            self._target.check()
            self._cluster.require_control_plane()
            tenants, nodes = self._cluster.tenants(), self._cluster.nodes()
            for name in self._names:
                with self._attempt(name):
                    self._copy_branch(name, tenants, nodes)
        self._report(ended=False)

    def _find(self, name: str, tenants: list[Tenant]) -> tuple[Tenant, Timeline]:
        tenant, timeline = self._cluster.timeline(name, tenants)
        if tenant.deleted:
            raise ConfigError(f"the project of {name!r} is deleted: recover it, or end its backup")
        if not timeline.branch_id:
            raise ConfigError(f"{name!r} is not a branch")
        return tenant, timeline

    def _copy_branch(self, name: str, tenants: list[Tenant], nodes: list[Node]) -> None:
        tenant, timeline = self._find(name, tenants)
        placement = Placement(nodes, tenant, timeline, self._cluster.settings(timeline))
        if name not in self._backups:
            self._backups[name] = BranchBackup(self._cluster.client, self._target, self._policy, placement)
        if self._backups[name].ids != (tenant.project_id, timeline.branch_id):
            raise NeonError("another branch got this name during the run")
        source = WalSource(self._cluster.client, nodes, tenant, timeline)
        if source.flush_lsn > source.commit_lsn:
            self._cluster.confirm_commits(timeline)
        self._backups[name].copy_wal(placement)
        self._placements[name] = placement

    def _report(self, *, ended: bool) -> None:
        if self._reports_dir is None:
            return
        earlier = reports.read_backups(self._reports_dir).branches
        branches = {name: earlier.get(name, BranchReport()) for name in self._names}
        for name, report in branches.items():
            if name in self._errors or ended:
                report.error = str(self._errors.get(name, ""))
            # After an error, the catalog in memory may be ahead of the stored one.
            if name in self._placements and (bases := self._backups[name].catalog.bases()):
                chain, base = bases[-1]
                report.complete_s, report.base_s = chain.complete_s, base.time_s
        whole = BackupReport(self._policy.interval_s, branches)
        reports.write_backups(self._reports_dir, whole)
        reports.write_metrics(self._reports_dir, metrics.exposition(whole, reports.read_drills(self._reports_dir)))


def _row(name: str, backup: BranchBackup) -> dict[str, Any]:
    bases = backup.catalog.bases()
    return {
        "branch": name,
        "bases": len(bases),
        "from": format_time(bases[0][1].time_s),
        "until": format_time(bases[-1][0].complete_s),
        "end_lsn": format_lsn(bases[-1][0].end_lsn),
        "location": f"{backup.folder.location}/{bases[-1][0].name}",
    }
