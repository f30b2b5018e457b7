# The alerts, and the rules behind the status page. docs/operate/alerts.md says for each alert what to do.
groups:
  - name: timelines
    rules:
      # Every timeline that is in use, with the names of its project and branch when a control plane knows them.
      - record: timeline:commit_lsn
        expr: |
          max by (tenant_id, timeline_id) (safekeeper_commit_lsn)
            * on (tenant_id, timeline_id) group_left (project, branch)
              topk by (tenant_id, timeline_id) (1, control_plane_branch_info)
          or on (tenant_id, timeline_id) max by (tenant_id, timeline_id) (safekeeper_commit_lsn)
      # Of a pageserver that does not answer the safekeepers know how far it had stored everything.
      - record: timeline:last_record_lsn
        expr: |
          max by (tenant_id, timeline_id) (pageserver_last_record_lsn)
          or max by (tenant_id, timeline_id) (safekeeper_remote_consistent_lsn)
      - record: timeline:pageserver_lag_bytes
        expr: clamp_min(timeline:commit_lsn - on (tenant_id, timeline_id) group_left () timeline:last_record_lsn, 0)
      - record: timeline:backup_lag_bytes
        expr: |
          clamp_min(timeline:commit_lsn - on (tenant_id, timeline_id) group_left ()
            max by (tenant_id, timeline_id) (safekeeper_backup_lsn), 0)
      - record: timeline:remote_consistent_lag_bytes
        expr: |
          clamp_min(timeline:commit_lsn - on (tenant_id, timeline_id) group_left ()
            max by (tenant_id, timeline_id) (safekeeper_remote_consistent_lsn), 0)

  - name: clients
    interval: 1s
    rules:
      - alert: ClientsFail
        expr: |
          max by (cause) (control_plane_problems{blocks_clients="true"}) > 0
          or label_replace(max(up{job="control_plane"}) == 0, "cause", "control_plane", "", "")
        for: 5s
        labels: {severity: critical}
        annotations:
          summary: "Clients fail, and the cause is: {{ $labels.cause }}. `neon-admin status` has the details"
          runbook_url: "{{ $externalURL }}/consoles/index.html#ClientsFail"

  - name: alerts
    rules:
      - alert: CommitsWait
        expr: count(up{job="safekeeper"} == 0) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} safekeepers are unreachable: commits are blocked"
          runbook_url: "{{ $externalURL }}/consoles/index.html#CommitsWait"
      - alert: WalRefused
        expr: safekeeper_wal_refused > 0
        labels: {severity: critical}
        annotations:
          summary: "Safekeeper {{ $labels.instance }} refuses WAL, because its disk is too full"
          runbook_url: "{{ $externalURL }}/consoles/index.html#WalRefused"
      - alert: DataDamaged
        expr: |
          pageserver_damaged_timelines > 0 or pageserver_lost_objects > 0 or safekeeper_broken_timelines > 0
          or safekeeper_lost_objects > 0 or control_plane_problems{cause=~"lost_objects|verification"} > 0
          or pageserver_unverified_timelines > 0
          or (pageserver_scrub_damage_total{mended="false"} unless pageserver_scrub_damage_total offset 1d) > 0
          or increase(pageserver_scrub_damage_total{mended="false"}[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found corrupt data"
          runbook_url: "{{ $externalURL }}/consoles/index.html#DataDamaged"
      - alert: SafekeepersDiverged
        expr: safekeeper_diverged_timelines > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has commits that the other safekeepers have lost"
          runbook_url: "{{ $externalURL }}/consoles/index.html#SafekeepersDiverged"
      - alert: PageserverBehind # what was committed a minute ago; the last pages of WAL may have nothing for it
        expr: (timeline:commit_lsn offset 1m) - on (tenant_id, timeline_id) group_left () timeline:last_record_lsn > 65536
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.branch }}, timeline {{ $labels.timeline_id }}: the pageserver is behind"
          runbook_url: "{{ $externalURL }}/consoles/index.html#PageserverBehind"
      - alert: ClientsTurnedAway
        expr: sum by (instance, type) (increase(proxy_errors_total{type=~"control_plane|compute|internal|limit|left"}[5m])) > 5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Proxy {{ $labels.instance }} is rejecting clients: {{ $labels.type }}"
          runbook_url: "{{ $externalURL }}/consoles/index.html#ClientsTurnedAway"
      - alert: ServiceDown
        expr: up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} is unreachable"
          runbook_url: "{{ $externalURL }}/consoles/index.html#ServiceDown"
      - alert: WalNotInBucket # the median: one member may lag, or not hear of the others' uploads
        expr: |
          (timeline:commit_lsn * 0) + on (tenant_id, timeline_id) group_left ()
            quantile by (tenant_id, timeline_id) (0.5, safekeeper_upload_lag_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.branch }}, timeline {{ $labels.timeline_id }}: WAL is not being uploaded to the bucket"
          runbook_url: "{{ $externalURL }}/consoles/index.html#WalNotInBucket"
      - alert: MirrorLags
        expr: mirror_lag_seconds > 60 or mirror_problems > 0 or up{job="bucket_mirror"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror {{ $labels.instance }} lags, is down, or cannot copy something. `neon-admin status` has the details"
          runbook_url: "{{ $externalURL }}/consoles/index.html#MirrorLags"
      - alert: SourceNotFollowed
        expr: max by (project) (control_plane_follow_lag_seconds > 60 or control_plane_follow_stopped == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Project {{ $labels.project }} lags behind its source, or has stopped following it"
          runbook_url: "{{ $externalURL }}/consoles/index.html#SourceNotFollowed"
      - alert: SourceHoldsWal
        expr: max by (project) (control_plane_follow_slot_bytes) > 5 * 2^30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The slot of project {{ $labels.project }} holds {{ humanize1024 $value }}B of WAL on its source"
          runbook_url: "{{ $externalURL }}/consoles/index.html#SourceHoldsWal"
      - alert: LayersNotInBucket
        expr: pageserver_upload_consecutive_failures > 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Pageserver {{ $labels.instance }} cannot write to the bucket"
          runbook_url: "{{ $externalURL }}/consoles/index.html#LayersNotInBucket"
      - alert: ProjectsNotAsDecided
        expr: control_plane_failing_projects > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Control plane {{ $labels.instance }} cannot reconcile {{ $value }} projects with their desired state"
          runbook_url: "{{ $externalURL }}/consoles/index.html#ProjectsNotAsDecided"
      - alert: EndpointBelowMinimum
        expr: compute_agent_endpoint_missing_units > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Endpoint {{ $labels.endpoint_id }} on {{ $labels.instance }} lacks {{ $value }} of its compute units"
          runbook_url: "{{ $externalURL }}/consoles/index.html#EndpointBelowMinimum"
      - alert: StandbyMissing
        expr: min(control_plane_missing_standbys) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} endpoints lack the standby that they have asked for"
          runbook_url: "{{ $externalURL }}/consoles/index.html#StandbyMissing"
      - alert: FrequentFailovers
        expr: max(changes(control_plane_failovers_total[1h])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Endpoints or tenants have failed over {{ $value }} times within an hour"
          runbook_url: "{{ $externalURL }}/consoles/index.html#FrequentFailovers"
      - alert: CollationVersionMismatch
        expr: compute_agent_endpoint_collation_mismatch > 0
        labels: {severity: warning}
        annotations:
          summary: "Endpoint {{ $labels.endpoint_id }} on {{ $labels.instance }} needs a REINDEX of {{ $labels.indexes }}"
          runbook_url: "{{ $externalURL }}/consoles/index.html#CollationVersionMismatch"
      - alert: PoolerFailed
        expr: compute_agent_endpoint_pooler_failed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "PgBouncer of endpoint {{ $labels.endpoint_id }} on {{ $labels.instance }} does not start"
          runbook_url: "{{ $externalURL }}/consoles/index.html#PoolerFailed"
      - alert: ReplicaBehind
        expr: compute_agent_endpoint_replica_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica or standby {{ $labels.endpoint_id }} lags by {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalURL }}/consoles/index.html#ReplicaBehind"
      - alert: DiskFills
        expr: |
          node_filesystem_avail_bytes / node_filesystem_size_bytes < 0.1
          or (node_filesystem_avail_bytes / node_filesystem_size_bytes < 0.5
              and predict_linear(node_filesystem_avail_bytes[6h], 86400) < 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk {{ $labels.mountpoint }} of {{ $labels.instance }} has {{ humanizePercentage $value }} left"
          runbook_url: "{{ $externalURL }}/consoles/index.html#DiskFills"
      - alert: RecoveryDrillFails # the last case: none has ever come as far as to say how it ended
        expr: |
          recovery_drill_success == 0 or time() - recovery_drill_last_success_timestamp_seconds > 3 * 86400
          or (up{job="pageserver"} and up offset 3d unless on () last_over_time(recovery_drill_success[3d]))
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not restored a branch from the bucket"
          runbook_url: "{{ $externalURL }}/consoles/index.html#RecoveryDrillFails"
      - alert: BackupStale
        expr: |
          backup_failed == 1
          or time() - backup_complete_timestamp_seconds > on (instance) group_left () backup_interval_seconds + 900
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.branch }} on {{ $labels.instance }} fails or is overdue"
          runbook_url: "{{ $externalURL }}/consoles/index.html#BackupStale"
      - alert: BackupDrillFails
        expr: |
          backup_drill_failed == 1
          or (time() - max by (instance) (backup_drill_last_success_timestamp_seconds) > 3 * 86400
              and on (instance) backup_interval_seconds offset 3d)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not restored {{ or $labels.branch `any backup` }} with stock Postgres"
          runbook_url: "{{ $externalURL }}/consoles/index.html#BackupDrillFails"
      - alert: CertificateExpires
        expr: (tls_certificate_not_after_seconds - time()) / 86400 < 14
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ humanize $value }} days"
          runbook_url: "{{ $externalURL }}/consoles/index.html#CertificateExpires"
      - alert: CertificateNotRenewed # half of its life has passed, or a host lacks the newest one
        expr: |
          max(control_plane_acme_not_before_seconds + control_plane_acme_not_after_seconds) / 2 < time()
          or tls_certificate_not_after_seconds{job=~"proxy|compute_agent"} < scalar(max(control_plane_acme_not_after_seconds))
        for: 360m
        labels: {severity: warning}
        annotations:
          summary: "The ACME certificate of {{ or $labels.instance `the cluster` }} has not been renewed"
          runbook_url: "{{ $externalURL }}/consoles/index.html#CertificateNotRenewed"
      - alert: TokensNotAsked
        expr: neon_tokens_asked == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not require authentication"
          runbook_url: "{{ $externalURL }}/consoles/index.html#TokensNotAsked"
      - alert: TaskKeepsFailing
        expr: increase(neon_background_task_failures_total[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.task }} keeps failing"
          runbook_url: "{{ $externalURL }}/consoles/index.html#TaskKeepsFailing"
