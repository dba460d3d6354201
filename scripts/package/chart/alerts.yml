# Prometheus alert rules for dq. Load them in prometheus.yml with: rule_files: [alerts.yml]
#
# Scrape every node, and use one job per cluster. Name the job "dq" or "dq-SOMETHING": under any other name, a target counts
# as a dq node only for a day after it last responded. A ServiceMonitor names the job after the Service, so give clusters in
# different namespaces different names with its jobLabel. When an alert fires, start with `dq-server status`.
groups:
  - name: dq
    rules:
      # A dead node exports nothing, so its alerts rely on what it exported earlier, and on Prometheus's own `up`.
      - record: dq:seen
        expr: max by (job, instance, id) (last_over_time(dq_info[1d]))
      - record: dq:up
        expr: up{job=~"(.*/)?dq([-_].*)?"} or (up and on (job, instance) dq:seen)

      - alert: DqClusterDown
        # The second part covers service discovery, which drops the targets of deleted pods.
        expr: max by (job) (dq:up) == 0 or (max by (job) (dq:seen) unless on (job) dq:up)
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Prometheus cannot reach any node of {{ $labels.job }}"}
      - alert: DqNodeDown
        expr: dq:up == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The node at {{ $labels.instance }} is down or unreachable"}
      - alert: DqMemberMissing
        # Another node may have taken over the address of the missing one.
        expr: >-
          (max by (job, id) (dq_member) and on (job, id) dq:seen)
          unless on (job, id) (dq_info or ((dq:seen and on (job, instance) dq:up) unless on (job, instance) dq_info))
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.id }} is still a member, but has disappeared from Prometheus's targets"}
      - alert: DqNoLeader
        expr: max by (job) (dq_leading) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The cluster has no leader, so writes are failing"}
      - alert: DqMemberSilent
        expr: max by (job, id) (dq_member_silent_seconds) > 30
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.id }} is not responding to the leader"}
      - alert: DqMemberLags
        expr: max by (job, id) (dq_member_lag_entries) > 1000
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.id }} is {{ $value }} log entries behind the leader"}
      - alert: DqWritersBlocked
        expr: max by (job) (dq_writers_blocked_seconds) > 30
        labels: {severity: critical}
        annotations: {summary: "An open transaction has blocked other writers for {{ $value | humanizeDuration }}; see `dq-server statements`"}
      - alert: DqDiskFull
        expr: dq_disk_full == 1
        labels: {severity: critical}
        annotations: {summary: "The disk on {{ $labels.instance }} is full"}
      - alert: DqPagesDamaged
        expr: dq_damaged_pages > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} pages on {{ $labels.instance }} are damaged, and no other member has them"}
      - alert: DqPagesRepaired
        expr: increase(dq_repaired_pages_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: "The disk on {{ $labels.instance }} has damaged pages, which were repaired; check it"}
      - alert: DqFilesDamaged
        expr: increase(dq_damaged_files_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: "The disk on {{ $labels.instance }} has damaged the log or a snapshot; check it"}
      - alert: DqMemberRebuilt
        # The counter may begin at 1, if the damage was found in an upgrade.
        expr: time() - dq_last_rebuild_timestamp_seconds < 86400
        labels: {severity: warning}
        annotations: {summary: "The disk on {{ $labels.instance }} damaged a file, and the node has fetched its data again; check the disk"}
      - alert: DqDiskLow
        # A snapshot needs as much space as the databases, unless it is a checkpoint.
        expr: dq_disk_free_bytes < 536870912 or (dq_disk_free_bytes < dq_database_bytes unless dq_checkpoints == 1)
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The disk on {{ $labels.instance }} has only {{ $value | humanize1024 }}B free"}
      - alert: DqCertificateExpires
        expr: dq_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: >-
            A certificate in {{ $labels.file }} on {{ $labels.instance }}
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}
      - alert: DqBackupFails
        expr: increase(dq_backup_failures_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: "A backup failed on {{ $labels.instance }}; see its log for the cause"}
      - alert: DqBackupOld
        # Set this to twice --backup-every.
        expr: time() - max by (job) (dq_backup_last_success_timestamp_seconds) > 2 * 86400
        labels: {severity: warning}
        annotations: {summary: "The last successful backup was {{ $value | humanizeDuration }} ago"}
      - alert: DqBackupChangesOld
        # The range remembers a leader that has died.
        expr: time() - max by (job) (last_over_time(dq_backup_restorable_timestamp_seconds[6h])) > 120
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The changes of the last {{ $value | humanizeDuration }} are not backed up"}
      - alert: DqBackupOptionsDiffer
        expr: count by (job) (count by (job, store, every_ms, keep, changes_every_ms, compress, encrypt_to) (dq_backup_info unless on (job, instance) dq_standby_only == 1)) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The nodes have different backup options or stores"}
      - alert: DqBackupOptionsMissing
        expr: max by (job, instance) (dq_info unless on (job, instance) (dq_backup_failures_total or dq_standby_only == 1)) and on (job) dq_backup_info
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Nothing is backed up while {{ $labels.instance }} leads, since it lacks --backup-to"}
      - alert: DqLeaderChanges
        expr: increase(dq_leader_changes_total[1h]) > 5
        labels: {severity: warning}
        annotations: {summary: "The leader keeps changing; check for slow disks or overloaded CPUs, or raise --network-latency-ms"}
      - alert: DqVolumeNoStandby
        # Scrape `exec --metrics` of every instance, in a job that is not named like those of the nodes.
        expr: dq_volume_standbys == 0 and dq_volume_active == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The volume on {{ $labels.instance }} has no standby, so its application cannot fail over"}
