# For `promtool test rules`. Most series are well for an hour and then are not. Each alert is silent until its time is over, then fires.
rule_files: [../../deploy/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'dos_ready{job="dos-cluster", instance="n1"}', values: 1x60 0x120 }
      - { series: 'dos_ready{job="dos-cluster", instance="n2"}', values: 0x181 }
    alert_rule_test:
      - { alertname: DosNoLeader, eval_time: 61m, exp_alerts: [] }
      - alertname: DosNoLeader
        eval_time: 66m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: critical }
            exp_annotations:
              summary: "No server of the cluster is ready: nothing can be written"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-cluster-does-not-serve
  - interval: 1m
    input_series:
      - { series: 'dos_no_new_data{job="dos-cluster", instance="n1"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosClusterFull, eval_time: 61m, exp_alerts: [] }
      - alertname: DosClusterFull
        eval_time: 66m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: critical }
            exp_annotations:
              summary: "A majority of the disks is full: appends wait"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#when-disks-fill-up
  - interval: 1m
    input_series:
      - { series: 'up{job="dos-cluster", instance="n1"}', values: 1x181 }
      - { series: 'up{job="dos-cluster", instance="n2"}', values: 0x181 }
      - { series: 'up{job="dos-cluster", instance="n3"}', values: 1x60 0x120 }
    alert_rule_test:
      - { alertname: DosMajorityDown, eval_time: 61m, exp_alerts: [] }
      - alertname: DosMajorityDown
        eval_time: 66m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: critical }
            exp_annotations:
              summary: "Half of the servers or more do not answer"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-cluster-does-not-serve
  - interval: 1m
    input_series:
      - { series: 'up{job="dos-cluster", instance="n1"}', values: 1x60 0x120 }
    alert_rule_test:
      - { alertname: DosMemberDown, eval_time: 65m, exp_alerts: [] }
      - alertname: DosMemberDown
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, instance: n1 }
            exp_annotations:
              summary: "n1 is down, or not ready"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-down
  - interval: 1m
    input_series:
      - { series: 'dos_member_lag_entries{job="dos-cluster", instance="n1", member="n2"}', values: 900x60 1100x120 }
    alert_rule_test:
      - { alertname: DosMemberBehind, eval_time: 65m, exp_alerts: [] }
      - alertname: DosMemberBehind
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, member: n2 }
            exp_annotations:
              summary: "n2 stays more than 1,000 log entries behind"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-behind
  - interval: 1m
    input_series:
      - { series: 'dos_lag_seconds{job="dos-cluster", instance="n2"}', values: 5x60 90x120 }
    alert_rule_test:
      - { alertname: DosMemberStalled, eval_time: 60m, exp_alerts: [] }
      - alertname: DosMemberStalled
        eval_time: 65m
        exp_alerts:
          - exp_labels: { job: dos-cluster, instance: n2, severity: warning }
            exp_annotations:
              summary: "n2 is more than a minute behind the cluster"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-behind
  - interval: 1m
    input_series:
      - { series: 'dos_disk_band{job="dos-cluster", instance="n1"}', values: 1x60 2x120 }
    alert_rule_test:
      - { alertname: DosDiskLow, eval_time: 65m, exp_alerts: [] }
      - alertname: DosDiskLow
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, instance: n1 }
            exp_annotations:
              summary: "The disk of n1 is full, or nearly so"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#when-disks-fill-up
  - interval: 1m
    input_series:
      - { series: 'dos_disk_full_in_seconds{job="dos-cluster", instance="n1"}', values: 90000x60 80000x120 }
    alert_rule_test:
      - { alertname: DosDiskFillsUp, eval_time: 90m, exp_alerts: [] }
      - alertname: DosDiskFillsUp
        eval_time: 95m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, instance: n1 }
            exp_annotations:
              summary: "The disk of n1 will be full within a day"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#when-disks-fill-up
  - interval: 1m
    input_series:
      - { series: 'dos_log_sync_seconds_sum{job="dos-cluster", instance="n1"}', values: 0+9x60 560+20x120 }
      - { series: 'dos_log_sync_seconds_count{job="dos-cluster", instance="n1"}', values: 0+100x181 }
    alert_rule_test:
      - { alertname: DosDiskSlow, eval_time: 70m, exp_alerts: [] }
      - alertname: DosDiskSlow
        eval_time: 75m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, instance: n1 }
            exp_annotations:
              summary: "A sync on n1 takes more than 100 ms"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#slow-disks-and-networks
  - interval: 1m
    input_series:
      - { series: 'dos_append_durable_seconds_bucket{job="dos-cluster", instance="n1", le="0.512"}', values: 0+100x60 6090+90x120 }
      - { series: 'dos_append_durable_seconds_bucket{job="dos-cluster", instance="n1", le="2.048"}', values: 0+100x181 }
      - { series: 'dos_append_durable_seconds_bucket{job="dos-cluster", instance="n1", le="+Inf"}', values: 0+100x181 }
    alert_rule_test:
      - { alertname: DosAppendsSlow, eval_time: 70m, exp_alerts: [] }
      - alertname: DosAppendsSlow
        eval_time: 75m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "More than 1 % of the appends take over a second to become durable"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#slow-disks-and-networks
  - interval: 1m
    input_series:
      - { series: 'dos_damaged_journals{job="dos-cluster", instance="n1"}', values: 0x181 }
      - { series: 'dos_damaged_records_total{job="dos-cluster", instance="n1"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosDataDamaged, eval_time: 65m, exp_alerts: [] }
      - alertname: DosDataDamaged
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, instance: n1 }
            exp_annotations:
              summary: "The disk of n1 returns corrupt data"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-server-reports-a-problem
  - interval: 1m
    input_series:
      - { series: 'dos_job_late_workers{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosWorkerLate, eval_time: 65m, exp_alerts: [] }
      - alertname: DosWorkerLate
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "The recovery line of shop waits for a worker"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-worker-is-late
  - interval: 1m
    input_series:
      - { series: 'dos_job_silent_holders{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
      - { series: 'dos_job_silent_holders{job="dos-cluster", instance="behind", job_name="shop"}', values: 1x181 }
    alert_rule_test:
      - { alertname: DosHolderSilent, eval_time: 61m, exp_alerts: [] }
      - alertname: DosHolderSilent
        eval_time: 66m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "A program of shop is gone, and no standby has taken over"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-is-gone
  - interval: 1m
    input_series:
      - { series: 'dos_job_failing_programs{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosProgramFailing, eval_time: 62m, exp_alerts: [] }
      - alertname: DosProgramFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "A program of shop exits or fails its check again and again"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-keeps-failing
  - interval: 1m
    input_series:
      - { series: 'dos_job_blocked_programs{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosProgramBlocked, eval_time: 60m, exp_alerts: [] }
      - alertname: DosProgramBlocked
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: critical, job_name: shop }
            exp_annotations:
              summary: "A program of shop answers no client, because the cluster has no room for its writes"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-answers-no-client
  - interval: 1m
    input_series:
      - { series: 'dos_job_programs_near_max_size{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosProgramNearMaxSize, eval_time: 60m, exp_alerts: [] }
      - alertname: DosProgramNearMaxSize
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "A program of shop is near its --max-size, or its writes fail there"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-is-running-out-of-space
  - interval: 1m
    input_series:
      - { series: 'dos_job_differing_max_sizes{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosMaxSizeDiffers, eval_time: 60m, exp_alerts: [] }
      - alertname: DosMaxSizeDiffers
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "The hosts of a program of shop have different values of --max-size"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-is-running-out-of-space
  - interval: 1m
    input_series:
      - { series: 'dos_job_workers_down{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosWorkersDown, eval_time: 60m, exp_alerts: [] }
      - alertname: DosWorkersDown
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "All workers of shop are gone"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#all-workers-of-a-job-are-gone
  - interval: 1m
    input_series:
      - { series: 'dos_job_rollback_loop{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x20 0x20 }
    alert_rule_test:
      - { alertname: DosRollbackLoop, eval_time: 60m, exp_alerts: [] }
      - alertname: DosRollbackLoop
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "shop is rolled back again and again, and confirms no checkpoint"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-job-is-rolled-back-again-and-again
      - { alertname: DosRollbackLoop, eval_time: 85m, exp_alerts: [] }
  - interval: 1m
    input_series:
      - { series: 'dos_job_lost_standbys{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosStandbyLost, eval_time: 65m, exp_alerts: [] }
      - alertname: DosStandbyLost
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "A program of shop has lost its last standby"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-has-no-standby
  - interval: 1m
    input_series:
      - { series: 'dos_job_history_problems{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosHistoryUnbounded, eval_time: 65m, exp_alerts: [] }
      - alertname: DosHistoryUnbounded
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "A history of shop grows beyond its bound"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-history-grows-beyond-its-bound
  - interval: 1m
    input_series:
      - { series: 'dos_job_limit_used_percent{job="dos-cluster", instance="n1", job_name="shop"}', values: 79x60 80x120 }
    alert_rule_test:
      - { alertname: DosJobNearLimit, eval_time: 61m, exp_alerts: [] }
      - alertname: DosJobNearLimit
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "shop is near its size limit"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-job-runs-out-of-space
  - interval: 1m
    input_series:
      - { series: 'dos_job_no_new_data{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosJobFull, eval_time: 61m, exp_alerts: [] }
      - alertname: DosJobFull
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: critical, job_name: shop }
            exp_annotations:
              summary: "shop is out of space: its appends wait"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-job-runs-out-of-space
  - interval: 1m
    input_series:
      - { series: 'dos_job_histories_dropped{job="dos-cluster", instance="n1", job_name="shop"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosHistoryDropped, eval_time: 61m, exp_alerts: [] }
      - alertname: DosHistoryDropped
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning, job_name: shop }
            exp_annotations:
              summary: "Old history of shop was dropped to make room"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#old-history-was-dropped-to-make-room
  - interval: 1m
    input_series:
      - { series: 'dos_restore_failed_workers{job="dos-cluster", instance="n1"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosRestoreFails, eval_time: 65m, exp_alerts: [] }
      - alertname: DosRestoreFails
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: critical }
            exp_annotations:
              summary: "A worker cannot be restored"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#know-that-a-restore-works
  - interval: 1m
    input_series:
      - { series: 'dos_restore_skipped_workers{job="dos-cluster", instance="n1"}', values: 0x60 1x120 }
    alert_rule_test:
      - { alertname: DosRestoreSkipped, eval_time: 120m, exp_alerts: [] }
      - alertname: DosRestoreSkipped
        eval_time: 125m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "The restore test of a worker is skipped"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#know-that-a-restore-works
  - interval: 1m
    input_series:
      - { series: 'dos_backup_age_seconds{job="dos-cluster", instance="n1"}', values: 90000+60x181 }
      - { series: 'dos_backup_old_after_seconds{job="dos-cluster", instance="n1"}', values: 93600x181 }
    alert_rule_test:
      - { alertname: DosBackupOld, eval_time: 65m, exp_alerts: [] }
      - alertname: DosBackupOld
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "The newest backup is older than backup_old_after"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-newest-backup-is-old
  - interval: 1m
    input_series:
      - { series: 'dos_backup_old_after_seconds{job="dos-cluster", instance="n1"}', values: 93600x1700 }
      - { series: 'dos_backup_old_after_seconds{job="other"}', values: 93600x1700 }
      - { series: 'dos_backup_age_seconds{job="other"}', values: 1x1700 }
    alert_rule_test:
      - { alertname: DosBackupMissing, eval_time: 1559m, exp_alerts: [] }
      - alertname: DosBackupMissing
        eval_time: 1564m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "The cluster was never backed up"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-newest-backup-is-old
  - interval: 1m
    input_series:
      - { series: 'dos_backup_age_seconds{job="dos-cluster", instance="n1"}', values: 60x1700 }
      - { series: 'dos_backup_restored_age_seconds{job="dos-cluster", instance="n1"}', values: 687540+60x1700 }
    alert_rule_test:
      - { alertname: DosBackupNotRestored, eval_time: 1500m, exp_alerts: [] }
      - alertname: DosBackupNotRestored
        eval_time: 1505m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "No backup of the last eight days was restored as a test"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-newest-backup-is-old
  # Under the name that a ServiceMonitor gives: one server after the other leaves service discovery.
  - interval: 1m
    input_series:
      - { series: 'up{job="dos", instance="n1"}', values: 1x30 stale }
      - { series: 'dos_ready{job="dos", instance="n1"}', values: 1x30 stale }
      - { series: 'dos_raft_voters{job="dos", instance="n1"}', values: 3x30 stale }
      - { series: 'up{job="dos", instance="n2"}', values: 1x60 stale }
      - { series: 'dos_ready{job="dos", instance="n2"}', values: 1x60 stale }
      - { series: 'dos_raft_voters{job="dos", instance="n2"}', values: 3x60 stale }
      - { series: 'up{job="dos", instance="n3"}', values: 1x90 stale }
      - { series: 'dos_ready{job="dos", instance="n3"}', values: 1x90 stale }
      - { series: 'dos_raft_voters{job="dos", instance="n3"}', values: 3x90 stale }
    alert_rule_test:
      - { alertname: DosMemberMissing, eval_time: 35m, exp_alerts: [] }
      - alertname: DosMemberMissing
        eval_time: 40m
        exp_alerts:
          - exp_labels: { job: dos, severity: warning }
            exp_annotations:
              summary: "The cluster has more members than Prometheus has targets for it"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-down
      - { alertname: DosMajorityDown, eval_time: 60m, exp_alerts: [] }
      - alertname: DosMajorityDown
        eval_time: 65m
        exp_alerts:
          - exp_labels: { job: dos, severity: critical }
            exp_annotations:
              summary: "Half of the servers or more do not answer"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-cluster-does-not-serve
      - { alertname: DosClusterMissing, eval_time: 90m, exp_alerts: [] }
      - alertname: DosClusterMissing
        eval_time: 95m
        exp_alerts:
          - exp_labels: { job: dos, severity: critical }
            exp_annotations:
              summary: "Prometheus gets metrics from no server of the cluster"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-cluster-does-not-serve
  - interval: 1m
    input_series:
      - { series: 'up{job="dos", instance="n1"}', values: 1x60 0x120 }
      - { series: 'dos_ready{job="dos", instance="n1"}', values: 1x60 stale }
      - { series: 'dos_restore_failed_workers{job="dos", instance="n1"}', values: 0x30 1x29 stale _x4 1x60 }
    alert_rule_test:
      - { alertname: DosMemberDown, eval_time: 65m, exp_alerts: [] }
      - alertname: DosMemberDown
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos, severity: warning, instance: n1 }
            exp_annotations:
              summary: "n1 is down, or not ready"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-down
      - { alertname: DosRestoreFails, eval_time: 30m, exp_alerts: [] }
      - alertname: DosRestoreFails
        eval_time: 67m
        exp_alerts:
          - exp_labels: { job: dos, severity: critical }
            exp_annotations:
              summary: "A worker cannot be restored"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#know-that-a-restore-works
  - interval: 1m
    input_series:
      - { series: 'dos_certificate_expiry_timestamp_seconds{job="dos", instance="n1"}', values: 86400x181 }
      - { series: 'dos_certificate_renew_timestamp_seconds{job="dos", instance="n1"}', values: 3600x181 }
    alert_rule_test:
      - { alertname: DosCertificateExpires, eval_time: 60m, exp_alerts: [] }
      - alertname: DosCertificateExpires
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos, severity: warning, instance: n1 }
            exp_annotations:
              summary: "The certificate of n1 needs renewal"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#certificates
  - interval: 1m
    input_series:
      - { series: 'dos_client_certificates_due{job="dos", instance="n1"}', values: 0x60 1x60 }
      - { series: 'dos_client_certificates_due{job="dos", instance="n2"}', values: 0x60 1x60 }
    alert_rule_test:
      - { alertname: DosClientCertificateExpires, eval_time: 60m, exp_alerts: [] }
      - alertname: DosClientCertificateExpires
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos, severity: warning }
            exp_annotations:
              summary: "The certificate of a client needs renewal"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#certificates
  - interval: 1m
    input_series:
      - { series: 'dos_archive_lag_seconds{job="dos-cluster", instance="n1"}', values: 9x60 61x60 }
      - { series: 'dos_archive_every_seconds{job="dos-cluster", instance="n1"}', values: 10x121 }
    alert_rule_test:
      - { alertname: DosArchiveBehind, eval_time: 65m, exp_alerts: [] }
      - alertname: DosArchiveBehind
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "The archive is behind, or no leader writes it"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-behind-or-has-a-gap
  - interval: 1m
    input_series:
      - { series: 'dos_archive_gap_workers{job="dos-cluster", instance="n1"}', values: 0x60 1x60 }
    alert_rule_test:
      - { alertname: DosArchiveGap, eval_time: 65m, exp_alerts: [] }
      - alertname: DosArchiveGap
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "The archive has a gap"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-behind-or-has-a-gap
  - interval: 1m
    input_series:
      - { series: 'dos_archive_restore_failed{job="dos-cluster", instance="n1"}', values: 0x60 1x60 }
    alert_rule_test:
      - { alertname: DosArchiveUnreadable, eval_time: 65m, exp_alerts: [] }
      - alertname: DosArchiveUnreadable
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: critical }
            exp_annotations:
              summary: "A worker cannot be restored from the archive"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-behind-or-has-a-gap
  - interval: 1m
    input_series:
      - { series: 'dos_archive_unshared{job="dos-cluster", instance="n1"}', values: 0x60 1x60 }
    alert_rule_test:
      - { alertname: DosArchiveUnshared, eval_time: 65m, exp_alerts: [] }
      - alertname: DosArchiveUnshared
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "The servers do not share the archive"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-set-up-wrongly
  - interval: 1m
    input_series:
      - { series: 'dos_archive_other_writers{job="dos-cluster", instance="n1"}', values: 0x60 1x60 }
    alert_rule_test:
      - { alertname: DosArchiveSecondWriter, eval_time: 65m, exp_alerts: [] }
      - alertname: DosArchiveSecondWriter
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "Another cluster writes to the archive"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-set-up-wrongly
  - interval: 1m
    input_series:
      - { series: 'dos_archive_unpruned{job="dos-cluster", instance="n1"}', values: 0x60 1x60 }
    alert_rule_test:
      - { alertname: DosArchiveUnpruned, eval_time: 65m, exp_alerts: [] }
      - alertname: DosArchiveUnpruned
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: dos-cluster, severity: warning }
            exp_annotations:
              summary: "The archive is not pruned"
              runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-set-up-wrongly
