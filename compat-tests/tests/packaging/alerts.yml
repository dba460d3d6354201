# Scenarios for `promtool test rules`, run by alerts.rs. Each series has one sample per minute.
rule_files: [../../../scripts/package/alerts.yml]
tests:
  - name: a healthy cluster raises nothing, even next to another application that is down
    interval: 1m
    input_series:
      - {series: 'up{job="pods",instance="a"}', values: 1x30}
      - {series: 'up{job="pods",instance="web"}', values: 0x30}
      - {series: 'up{job="dqueue",instance="b"}', values: 0x30}
      - {series: 'dq_info{job="pods",instance="a",id="1"}', values: 1x30}
      - {series: 'dq_leading{job="pods",instance="a"}', values: 1x30}
      - {series: 'dq_member{job="pods",instance="a",id="1"}', values: 1x30}
      # A member that exports no metrics, such as a C dqlite node.
      - {series: 'dq_member{job="pods",instance="a",id="2"}', values: 1x30}
      - {series: 'dq_member_silent_seconds{job="pods",instance="a",id="2"}', values: 0.5x30}
      - {series: 'dq_member_lag_entries{job="pods",instance="a",id="2"}', values: 10x30}
      - {series: 'dq_disk_full{job="pods",instance="a"}', values: 0x30}
      - {series: 'dq_disk_free_bytes{job="pods",instance="a"}', values: 9e9x30}
      - {series: 'dq_database_bytes{job="pods",instance="a"}', values: 2e9x30}
      - {series: 'dq_certificate_expiry_timestamp_seconds{job="pods",instance="a",file="f"}', values: 9e6x30}
      - {series: 'dq_backup_info{job="pods",instance="a",store="1f",keep="7"}', values: 1x30}
      - {series: 'dq_backup_info{job="pods",instance="c",store="1f",keep="7"}', values: 1x30}
      - {series: 'dq_backup_failures_total{job="pods",instance="a"}', values: 3x30}
      - {series: 'dq_backup_last_success_timestamp_seconds{job="pods",instance="a"}', values: 1x30}
      - {series: 'dq_backup_restorable_timestamp_seconds{job="pods",instance="a"}', values: -60+60x30}
      - {series: 'dq_leader_changes_total{job="pods",instance="a"}', values: 9x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m, exp_samples: []}

  - name: all nodes die
    interval: 1m
    input_series:
      - {series: 'up{job="db",instance="a"}', values: 1 1 0x120}
      - {series: 'dq_info{job="db",instance="a",id="1"}', values: 1 1 stale}
    alert_rule_test:
      - {alertname: DqClusterDown, eval_time: 2m, exp_alerts: []}
      - alertname: DqClusterDown
        eval_time: 3m
        exp_alerts: &cluster_down
          - exp_labels: {job: db, severity: critical}
            exp_annotations: {summary: Prometheus cannot reach any node of db}
      - {alertname: DqClusterDown, eval_time: 2h, exp_alerts: *cluster_down}

  - name: all targets disappear
    interval: 1m
    input_series:
      - {series: 'up{job="db",instance="a"}', values: 1 1 stale}
      - {series: 'dq_info{job="db",instance="a",id="1"}', values: 1 1 stale}
    alert_rule_test:
      - {alertname: DqClusterDown, eval_time: 10m, exp_alerts: *cluster_down}

  - name: a node is down that the leader does not report, or that has never responded
    interval: 1m
    input_series:
      - {series: 'up{job="db",instance="a"}', values: 1x10}
      - {series: 'dq_info{job="db",instance="a",id="1"}', values: 1x10}
      - {series: 'dq_member{job="db",instance="a",id="4",role="spare"}', values: 1x10}
      - {series: 'up{job="db",instance="d"}', values: 1 1 0x8}
      - {series: 'dq_info{job="db",instance="d",id="4"}', values: 1 1 stale}
      - {series: 'up{job="dq-new",instance="e"}', values: 1x10}
      - {series: 'up{job="dq-new",instance="f"}', values: 0x10}
    alert_rule_test:
      - alertname: DqNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: db, instance: d, severity: warning}
            exp_annotations: {summary: The node at d is down or unreachable}
          - exp_labels: {job: dq-new, instance: f, severity: warning}
            exp_annotations: {summary: The node at f is down or unreachable}
      - {alertname: DqClusterDown, eval_time: 10m, exp_alerts: []}
      - {alertname: DqMemberMissing, eval_time: 10m, exp_alerts: []}

  - name: the pod of node 2 is deleted, that of node 3 moves, and node 4 is removed from the cluster
    interval: 1m
    input_series:
      - {series: 'up{job="dq",instance="a"}', values: 1x15}
      - {series: 'dq_info{job="dq",instance="a",id="1"}', values: 1x15}
      - {series: 'dq_member{job="dq",instance="a",id="2"}', values: 1x15}
      - {series: 'dq_member{job="dq",instance="a",id="3"}', values: 1x15}
      - {series: 'dq_member{job="dq",instance="a",id="4"}', values: 1 1 stale}
      - {series: 'up{job="dq",instance="b"}', values: 1 1 stale}
      - {series: 'dq_info{job="dq",instance="b",id="2"}', values: 1 1 stale}
      - {series: 'up{job="dq",instance="c"}', values: 1 1 stale}
      - {series: 'dq_info{job="dq",instance="c",id="3"}', values: 1 1 stale}
      - {series: 'up{job="dq",instance="moved"}', values: _ _ _ 1x12}
      - {series: 'dq_info{job="dq",instance="moved",id="3"}', values: _ _ _ 1x12}
      - {series: 'up{job="dq",instance="d"}', values: 1 1 stale}
      - {series: 'dq_info{job="dq",instance="d",id="4"}', values: 1 1 stale}
    alert_rule_test:
      - alertname: DqMemberMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, id: "2", severity: warning}
            exp_annotations: {summary: "Node 2 is still a member, but has disappeared from Prometheus's targets"}
      - {alertname: DqNodeDown, eval_time: 15m, exp_alerts: []}

  - name: the pod of node 3 is deleted, and that of node 2 gets its address
    interval: 1m
    input_series:
      - {series: 'dq_member{job="dq",instance="a",id="2"}', values: 1x15}
      - {series: 'dq_member{job="dq",instance="a",id="3"}', values: 1x15}
      - {series: 'up{job="dq",instance="c"}', values: 1x15}
      - {series: 'dq_info{job="dq",instance="c",id="3"}', values: 1 1 stale}
      - {series: 'dq_info{job="dq",instance="c",id="2"}', values: _ _ _ 1x12}
    alert_rule_test:
      - alertname: DqMemberMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, id: "3", severity: warning}
            exp_annotations: {summary: "Node 3 is still a member, but has disappeared from Prometheus's targets"}

  - name: problems that a running node reports
    interval: 1m
    input_series:
      - {series: 'dq_leading{job="dq",instance="a"}', values: 0x15}
      - {series: 'dq_member_silent_seconds{job="dq",instance="a",id="2"}', values: 0+60x15}
      - {series: 'dq_member_lag_entries{job="dq",instance="a",id="2"}', values: 5000x15}
      - {series: 'dq_disk_full{job="dq",instance="a"}', values: 1x15}
      - {series: 'dq_disk_free_bytes{job="dq",instance="a"}', values: 1048576x15}
      - {series: 'dq_disk_free_bytes{job="dq",instance="b"}', values: 2147483648x15}
      - {series: 'dq_database_bytes{job="dq",instance="b"}', values: 3e9x15}
      - {series: 'dq_certificate_expiry_timestamp_seconds{job="dq",instance="a",file="node.crt"}', values: 87300x15}
      - {series: 'dq_certificate_expiry_timestamp_seconds{job="dq",instance="a",file="ca.crt"}', values: 60x15}
      - {series: 'dq_backup_failures_total{job="dq",instance="a"}', values: 0 1x14}
      - {series: 'dq_backup_last_success_timestamp_seconds{job="dq",instance="a"}', values: -258300x15}
      - {series: 'dq_backup_restorable_timestamp_seconds{job="dq",instance="a"}', values: 0 60 stale}
      - {series: 'dq_leader_changes_total{job="dq",instance="a"}', values: 0+1x15}
    alert_rule_test:
      - alertname: DqNoLeader
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, severity: critical}
            exp_annotations: {summary: "The cluster has no leader, so writes are failing"}
      - alertname: DqMemberSilent
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, id: "2", severity: warning}
            exp_annotations: {summary: "Node 2 is not responding to the leader"}
      - alertname: DqMemberLags
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, id: "2", severity: warning}
            exp_annotations: {summary: "Node 2 is 5000 log entries behind the leader"}
      - alertname: DqDiskFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: a, severity: critical}
            exp_annotations: {summary: "The disk on a is full"}
      - alertname: DqDiskLow
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: a, severity: warning}
            exp_annotations: {summary: "The disk on a has only 1MiB free"}
          - exp_labels: {job: dq, instance: b, severity: warning}
            exp_annotations: {summary: "The disk on b has only 2GiB free"}
      - alertname: DqCertificateExpires
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: a, file: node.crt, severity: warning}
            exp_annotations: {summary: "A certificate in node.crt on a expires in 1d 0h 0m 0s"}
          - exp_labels: {job: dq, instance: a, file: ca.crt, severity: warning}
            exp_annotations: {summary: "A certificate in ca.crt on a has expired"}
      - alertname: DqBackupFails
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: a, severity: warning}
            exp_annotations: {summary: "A backup failed on a; see its log for the cause"}
      - alertname: DqBackupOld
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, severity: warning}
            exp_annotations: {summary: "The last successful backup was 3d 0h 0m 0s ago"}
      - alertname: DqBackupChangesOld
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, severity: warning}
            exp_annotations: {summary: "The changes of the last 14m 0s are not backed up"}
      - alertname: DqLeaderChanges
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: a, severity: warning}
            exp_annotations: {summary: "The leader keeps changing; check for slow disks or overloaded CPUs, or raise --network-latency-ms"}

  - name: one node has another store, and one has none
    interval: 1m
    input_series:
      - {series: 'dq_backup_info{job="dq",instance="a",store="1f",keep="7"}', values: 1x15}
      - {series: 'dq_backup_info{job="dq",instance="b",store="2e",keep="7"}', values: 1x15}
      - {series: 'dq_info{job="dq",instance="c",id="3"}', values: 1x15}
      - {series: 'dq_info{job="dq-without-backups",instance="d",id="1"}', values: 1x15}
    alert_rule_test:
      - alertname: DqBackupOptionsDiffer
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, severity: warning}
            exp_annotations: {summary: "The nodes have different backup options or stores"}
      - alertname: DqBackupOptionsMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: c, severity: warning}
            exp_annotations: {summary: "Nothing is backed up while c leads, since it lacks --backup-to"}

  - name: a forgotten transaction blocks the writers, and a capped replica needs no backup options
    interval: 1m
    input_series:
      - {series: 'dq_writers_blocked_seconds{job="dq",instance="a"}', values: 0 25 0 15 75 0x15}
      - {series: 'dq_backup_info{job="dq",instance="a"}', values: 1x20}
      - {series: 'dq_info{job="dq",instance="far",id="4"}', values: 1x20}
      - {series: 'dq_standby_only{job="dq",instance="far"}', values: 1x20}
    alert_rule_test:
      - {alertname: DqWritersBlocked, eval_time: 1m, exp_alerts: []}
      - alertname: DqWritersBlocked
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: dq, severity: critical}
            exp_annotations: {summary: "An open transaction has blocked other writers for 1m 15s; see `dq-server statements`"}
      - {alertname: DqWritersBlocked, eval_time: 5m, exp_alerts: []}
      - {alertname: DqBackupOptionsMissing, eval_time: 15m, exp_alerts: []}

  - name: a volume loses its standbys one by one
    interval: 1m
    input_series:
      - {series: 'dq_volume_active{job="gitea",instance="a"}', values: 1x30}
      - {series: 'dq_volume_standbys{job="gitea",instance="a"}', values: 2 1x10 0x18}
      # An instance that cannot fetch its copy.
      - {series: 'dq_volume_active{job="gitea",instance="b"}', values: 0x30}
      - {series: 'dq_volume_standbys{job="gitea",instance="b"}', values: 0x30}
    alert_rule_test:
      - {alertname: DqVolumeNoStandby, eval_time: 14m, exp_alerts: []}
      - alertname: DqVolumeNoStandby
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: gitea, instance: a, severity: warning}
            exp_annotations: {summary: "The volume on a has no standby, so its application cannot fail over"}

  - name: a disk damages pages, and a checkpoint needs no room for all data
    interval: 1m
    input_series:
      - {series: 'dq_damaged_pages{job="dq",instance="a"}', values: 3x30}
      - {series: 'dq_repaired_pages_total{job="dq",instance="a"}', values: 0x30}
      - {series: 'dq_damaged_pages{job="dq",instance="b"}', values: 0x30}
      - {series: 'dq_repaired_pages_total{job="dq",instance="b"}', values: 0x5 1x25}
      - {series: 'dq_last_rebuild_timestamp_seconds{job="dq",instance="a"}', values: -86400x30}
      - {series: 'dq_last_rebuild_timestamp_seconds{job="dq",instance="b"}', values: _x5 300x25}
      - {series: 'dq_damaged_files_total{job="dq",instance="a"}', values: 0x5 1x25}
      - {series: 'dq_damaged_files_total{job="dq",instance="b"}', values: 2x30}
      - {series: 'dq_disk_free_bytes{job="dq",instance="a"}', values: 2147483648x30}
      - {series: 'dq_database_bytes{job="dq",instance="a"}', values: 8589934592x30}
      - {series: 'dq_checkpoints{job="dq",instance="a"}', values: 1x30}
    alert_rule_test:
      - alertname: DqPagesDamaged
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: a, severity: critical}
            exp_annotations: {summary: "3 pages on a are damaged, and no other member has them"}
      - alertname: DqPagesRepaired
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: b, severity: warning}
            exp_annotations: {summary: "The disk on b has damaged pages, which were repaired; check it"}
      - alertname: DqFilesDamaged
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: a, severity: warning}
            exp_annotations: {summary: "The disk on a has damaged the log or a snapshot; check it"}
      - alertname: DqMemberRebuilt
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: dq, instance: b, severity: warning}
            exp_annotations: {summary: "The disk on b damaged a file, and the node has fetched its data again; check the disk"}
      - {alertname: DqDiskLow, eval_time: 15m}
