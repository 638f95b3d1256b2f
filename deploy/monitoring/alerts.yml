# Alert rules for Prometheus. Each cluster is one scrape job. With "dos-cluster" in its name, a target that has never answered counts too.
# The runbook is the manual as the Debian package installs it; it is src/docs/monitoring.md in the source.
groups:
  - name: dos-cluster
    rules:
      - alert: DosNoLeader
        expr: max by (job) (dos_ready) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No server of the cluster is ready: nothing can be written"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-cluster-does-not-serve
      - alert: DosClusterFull
        expr: max by (job) (dos_no_new_data) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A majority of the disks is full: appends wait"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#when-disks-fill-up
      - alert: DosMajorityDown
        expr: >-
          avg by (job) (up{job=~".*dos-cluster.*"}) <= 0.5
          or count by (job) (dos_ready) / max by (job) (dos_raft_voters) <= 0.5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Half of the servers or more do not answer"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-cluster-does-not-serve
      - alert: DosMemberDown
        expr: >-
          up{job=~".*dos-cluster.*"} == 0
          or (up == 0 and on (job, instance) last_over_time(dos_ready[1d]))
          or dos_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down, or not ready"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-down
      - alert: DosMemberMissing
        expr: max by (job) (dos_raft_voters) > count by (job) (up)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has more members than Prometheus has targets for it"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-down
      - alert: DosClusterMissing
        expr: >-
          (count by (job) (last_over_time(dos_ready[1d])) unless on (job) dos_ready)
          or absent(last_over_time(dos_ready[1d]))
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus gets metrics from no server of the cluster"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-cluster-does-not-serve
      - alert: DosMemberBehind
        expr: max by (job, member) (dos_member_lag_entries) > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} stays more than 1,000 log entries behind"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-behind
      - alert: DosMemberStalled
        expr: dos_lag_seconds > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind the cluster"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-member-is-behind
      - alert: DosDiskLow
        expr: dos_disk_band >= 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, or nearly so"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#when-disks-fill-up
      - alert: DosDiskFillsUp
        expr: dos_disk_full_in_seconds < 86400
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#when-disks-fill-up
      - alert: DosJobNearLimit
        expr: min by (job, job_name) (dos_job_limit_used_percent) >= 80
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job_name }} is near its size limit"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-job-runs-out-of-space
      - alert: DosJobFull
        expr: min by (job, job_name) (dos_job_no_new_data) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job_name }} is out of space: its appends wait"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-job-runs-out-of-space
      - alert: DosDiskSlow
        expr: rate(dos_log_sync_seconds_sum[5m]) / rate(dos_log_sync_seconds_count[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A sync on {{ $labels.instance }} takes more than 100 ms"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#slow-disks-and-networks
      - alert: DosAppendsSlow
        expr: histogram_quantile(0.99, sum by (job, le) (rate(dos_append_durable_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 1 % of the appends take over a second to become durable"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#slow-disks-and-networks
      - alert: DosDataDamaged
        expr: dos_damaged_journals > 0 or increase(dos_damaged_records_total[1h]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} returns corrupt data"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-server-reports-a-problem
      - alert: DosWorkerLate
        expr: min by (job, job_name) (dos_job_late_workers) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The recovery line of {{ $labels.job_name }} waits for a worker"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-worker-is-late
      - alert: DosHolderSilent
        expr: min by (job, job_name) (dos_job_silent_holders) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A program of {{ $labels.job_name }} is gone, and no standby has taken over"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-is-gone
      - alert: DosProgramFailing
        expr: min by (job, job_name) (dos_job_failing_programs) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A program of {{ $labels.job_name }} exits or fails its check again and again"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-keeps-failing
      - alert: DosProgramBlocked
        expr: min by (job, job_name) (dos_job_blocked_programs) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A program of {{ $labels.job_name }} answers no client, because the cluster has no room for its writes"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-answers-no-client
      - alert: DosProgramNearMaxSize
        expr: min by (job, job_name) (dos_job_programs_near_max_size) > 0
        labels: { severity: warning }
        annotations:
          summary: "A program of {{ $labels.job_name }} is near its --max-size, or its writes fail there"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-is-running-out-of-space
      - alert: DosMaxSizeDiffers
        expr: min by (job, job_name) (dos_job_differing_max_sizes) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The hosts of a program of {{ $labels.job_name }} have different values of --max-size"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-is-running-out-of-space
      - alert: DosWorkersDown
        expr: min by (job, job_name) (dos_job_workers_down) > 0
        labels: { severity: warning }
        annotations:
          summary: "All workers of {{ $labels.job_name }} are gone"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#all-workers-of-a-job-are-gone
      - alert: DosRollbackLoop
        expr: min by (job, job_name) (dos_job_rollback_loop) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job_name }} is rolled back again and again, and confirms no checkpoint"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-job-is-rolled-back-again-and-again
      - alert: DosStandbyLost
        expr: min by (job, job_name) (dos_job_lost_standbys) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A program of {{ $labels.job_name }} has lost its last standby"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-program-under-run-has-no-standby
      - alert: DosHistoryUnbounded
        expr: min by (job, job_name) (dos_job_history_problems) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A history of {{ $labels.job_name }} grows beyond its bound"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#a-history-grows-beyond-its-bound
      - alert: DosHistoryDropped
        expr: min by (job, job_name) (dos_job_histories_dropped) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Old history of {{ $labels.job_name }} was dropped to make room"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#old-history-was-dropped-to-make-room
      - alert: DosRestoreFails
        expr: max by (job) (last_over_time(dos_restore_failed_workers[10m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A worker cannot be restored"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#know-that-a-restore-works
      - alert: DosRestoreSkipped
        expr: max by (job) (last_over_time(dos_restore_skipped_workers[10m])) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The restore test of a worker is skipped"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#know-that-a-restore-works
      - alert: DosArchiveBehind
        expr: max by (job) (dos_archive_every_seconds) unless max by (job) (dos_archive_lag_seconds) <= 6 * max by (job) (dos_archive_every_seconds)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The archive is behind, or no leader writes it"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-behind-or-has-a-gap
      - alert: DosArchiveGap
        expr: max by (job) (last_over_time(dos_archive_gap_workers[10m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The archive has a gap"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-behind-or-has-a-gap
      - alert: DosArchiveUnreadable
        expr: max by (job) (last_over_time(dos_archive_restore_failed[10m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A worker cannot be restored from the archive"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-behind-or-has-a-gap
      - alert: DosArchiveUnshared
        expr: max by (job) (last_over_time(dos_archive_unshared[10m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The servers do not share the archive"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-set-up-wrongly
      - alert: DosArchiveSecondWriter
        expr: max by (job) (last_over_time(dos_archive_other_writers[10m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Another cluster writes to the archive"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-set-up-wrongly
      - alert: DosArchiveUnpruned
        expr: max by (job) (last_over_time(dos_archive_unpruned[10m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The archive is not pruned"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-archive-is-set-up-wrongly
      - alert: DosBackupOld
        expr: min by (job) (dos_backup_age_seconds - dos_backup_old_after_seconds) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The newest backup is older than backup_old_after"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-newest-backup-is-old
      - alert: DosBackupMissing
        expr: max by (job) (dos_backup_old_after_seconds unless on (job) dos_backup_age_seconds)
        for: 26h
        labels: { severity: warning }
        annotations:
          summary: "The cluster was never backed up"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-newest-backup-is-old
      - alert: DosBackupNotRestored
        expr: max by (job) (dos_backup_age_seconds) unless min by (job) (dos_backup_restored_age_seconds) < 8 * 86400
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "No backup of the last eight days was restored as a test"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#the-newest-backup-is-old
      - alert: DosClientCertificateExpires
        expr: max by (job) (dos_client_certificates_due) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of a client needs renewal"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#certificates
      - alert: DosCertificateExpires
        expr: dos_certificate_renew_timestamp_seconds - time() < 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} needs renewal"
          runbook_url: file:///usr/share/doc/dos-cluster/monitoring.md#certificates
