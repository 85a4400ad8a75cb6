# Prometheus rules for Cairn; docs/operating/monitoring.md describes them. Each cluster is one job, named `cairn` or
# `cairn-NAME`. After a change, `cargo xtask chart --write` copies this file into the chart.
groups:
  # One group, so that each alert sees the recorded series of the same evaluation.
  - name: cairn
    rules:
      # Only the leader exports the cluster's metrics. These rules drop its labels, and the first two keep their last
      # result for up to 5 minutes while no member exports any. So a change of leader restarts no alert's timer.
      - record: cairn:health_check:raised
        expr: |
          max by (job, code) (cairn_health_check{muted="false"} == 1)
          or (cairn:health_check:raised unless on (job) cairn_health_status
            and on (job) max_over_time(cairn_health_status[5m]))
      - record: cairn:osd:down
        expr: |
          max by (job, osd, host) (cairn_osd_in == 1 and cairn_osd_up == 0)
          or (cairn:osd:down unless on (job) cairn_health_status
            and on (job) max_over_time(cairn_health_status[5m]))
      - record: cairn:pool_free_bytes:min
        expr: min by (job, pool) (cairn_pool_free_bytes)
      # Builds are mixed, and an OSD has changed its build in the last 10 minutes.
      - record: cairn:upgrade:progressing
        expr: |
          group by (job) (
            cairn_build_info{role="osd"}
            unless on (job, node, daemon, version) max_over_time(cairn_build_info{role="osd"}[1h] offset 10m)
          )
          and on (job) cairn_health_check{code="UPGRADE_MIXED_VERSIONS"} == 1

      # Conditions that `cairn health` cannot report.
      - alert: CairnNoLeader
        expr: max by (job) (cairn_meta_raft_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No metadata member knows a leader.
          runbook_url: docs/operating/monitoring.md#cairnnoleader
      - alert: CairnNoClusterMetrics
        expr: |
          (group by (job) (up{job=~"cairn(-.+)?"}) unless on (job) cairn_health_status)
          or absent(up{job=~"cairn(-.+)?"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster's health is unknown, because no member exports it.
          runbook_url: docs/operating/monitoring.md#cairnnoclustermetrics
      - alert: CairnDaemonUnreachable
        expr: max by (job, instance, node, daemon) (up{job=~"cairn(-.+)?"} == 0 or cairn_daemon_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The metrics of {{ or $labels.daemon "all daemons" }} at {{ $labels.instance }} cannot be read.
          runbook_url: docs/operating/monitoring.md#cairndaemonunreachable
      - alert: CairnVolumeRequestStuck
        expr: max by (job, node, volume, pool, namespace, pvc) (cairn_volume_oldest_request_seconds) > 30
        labels: {severity: critical}
        annotations:
          summary: A request of volume {{ $labels.volume }} has waited for {{ $value | humanizeDuration }}.
          runbook_url: docs/operating/monitoring.md#cairnvolumerequeststuck
      - alert: CairnPoolFillingUp
        # The short range keeps one step, such as an import, from counting as a trend.
        expr: |
          predict_linear(cairn:pool_free_bytes:min[6h], 3 * 86400) < 0
          and predict_linear(cairn:pool_free_bytes:min[30m], 3 * 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Pool {{ $labels.pool }} will be full within 3 days at the current rate.
          runbook_url: docs/operating/monitoring.md#cairnpoolfillingup
      - alert: CairnCertificateExpiring
        # A certificate is renewed when two thirds of its lifetime are left.
        expr: |
          min by (job, node, principal) (
            cairn_certificate_expiry_timestamp_seconds - time() < clamp_max(
              (cairn_certificate_expiry_timestamp_seconds - cairn_certificate_issued_timestamp_seconds) / 3, 7 * 86400)
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.principal }} is not being renewed.
          runbook_url: docs/operating/monitoring.md#cairncertificateexpiring

      # One alert for each health check. `cairn health mute CODE` silences it.
      - alert: CairnBackupDamaged
        expr: cairn:health_check:raised{code="BACKUP_DAMAGED"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Backups cannot be restored in full.
          runbook_url: docs/operating/health.md#backup_damaged
      - alert: CairnBackupFailed
        expr: cairn:health_check:raised{code="BACKUP_FAILED"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A backup policy or a backup target has failed.
          runbook_url: docs/operating/health.md#backup_failed
      - alert: CairnBackupOverdue
        expr: cairn:health_check:raised{code="BACKUP_OVERDUE"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Backups do not run on time.
          runbook_url: docs/operating/health.md#backup_overdue
      - alert: CairnBackupRestoreFailed
        expr: cairn:health_check:raised{code="BACKUP_RESTORE_FAILED"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The restore of a volume does not advance.
          runbook_url: docs/operating/health.md#backup_restore_failed
      - alert: CairnMetaClockSkew
        expr: cairn:health_check:raised{code="META_CLOCK_SKEW"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The clocks of metadata members differ.
          runbook_url: docs/operating/health.md#meta_clock_skew
      - alert: CairnMetaDiskFull
        expr: cairn:health_check:raised{code="META_DISK_FULL"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The filesystem of a metadata member is full.
          runbook_url: docs/operating/health.md#meta_disk_full
      - alert: CairnMetaDiskLow
        expr: cairn:health_check:raised{code="META_DISK_LOW"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The filesystem of a metadata member is nearly full.
          runbook_url: docs/operating/health.md#meta_disk_low
      - alert: CairnMetaDown
        expr: cairn:health_check:raised{code="META_DOWN"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Metadata members cannot be reached.
          runbook_url: docs/operating/health.md#meta_down
      - alert: CairnMetaEven
        expr: cairn:health_check:raised{code="META_EVEN"}
        for: 1h
        labels: {severity: info}
        annotations:
          summary: The number of voting metadata members is even.
          runbook_url: docs/operating/health.md#meta_even
      - alert: CairnMetaLearner
        expr: cairn:health_check:raised{code="META_LEARNER"}
        for: 1h
        labels: {severity: info}
        annotations:
          summary: A metadata member has been added and does not vote yet.
          runbook_url: docs/operating/health.md#meta_learner
      - alert: CairnMetaRestored
        expr: cairn:health_check:raised{code="META_RESTORED"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The metadata was restored from a backup, and OSDs have yet to report their state.
          runbook_url: docs/operating/health.md#meta_restored
      - alert: CairnMetaSingle
        expr: cairn:health_check:raised{code="META_SINGLE"}
        for: 1h
        labels: {severity: info}
        annotations:
          summary: There is only one metadata member.
          runbook_url: docs/operating/health.md#meta_single
      - alert: CairnNodeFenced
        expr: cairn:health_check:raised{code="NODE_FENCED"}
        for: 1h
        labels: {severity: info}
        annotations:
          summary: Nodes are fenced off, and can attach no volume.
          runbook_url: docs/operating/health.md#node_fenced
      - alert: CairnNoOSDs
        expr: cairn:health_check:raised{code="NO_OSDS"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: There is no OSD.
          runbook_url: docs/operating/health.md#no_osds
      - alert: CairnNoPools
        expr: cairn:health_check:raised{code="NO_POOLS"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: There is no pool.
          runbook_url: docs/operating/health.md#no_pools
      - alert: CairnOSDMapFlags
        expr: cairn:health_check:raised{code="OSDMAP_FLAGS"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A maintenance flag is set.
          runbook_url: docs/operating/health.md#osdmap_flags
      - alert: CairnOSDDiskError
        expr: cairn:health_check:raised{code="OSD_DISK_ERROR"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Disks of OSDs return errors.
          runbook_url: docs/operating/health.md#osd_disk_error
      - alert: CairnOSDDiskUnused
        expr: cairn:health_check:raised{code="OSD_DISK_UNUSED"}
        for: 1h
        labels: {severity: info}
        annotations:
          summary: Disks of OSDs have grown, and the new space is unused.
          runbook_url: docs/operating/health.md#osd_disk_unused
      - alert: CairnOSDDown
        # Each OSD has its own timer, because some OSD is down for most of a rolling restart.
        expr: cairn:osd:down * on (job) group_left (code) cairn:health_check:raised{code="OSD_DOWN"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: OSD {{ $labels.osd }} on host {{ $labels.host }} is down.
          runbook_url: docs/operating/health.md#osd_down
      - alert: CairnOSDFull
        expr: cairn:health_check:raised{code="OSD_FULL"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: OSDs are full, and take no more writes.
          runbook_url: docs/operating/health.md#osd_full
      - alert: CairnOSDHostFull
        expr: cairn:health_check:raised{code="OSD_HOST_FULL"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The host filesystem under an OSD's file is full.
          runbook_url: docs/operating/health.md#osd_host_full
      - alert: CairnOSDHostNearFull
        expr: cairn:health_check:raised{code="OSD_HOST_NEARFULL"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The host filesystem under an OSD's file is nearly full.
          runbook_url: docs/operating/health.md#osd_host_nearfull
      - alert: CairnOSDNearFull
        expr: cairn:health_check:raised{code="OSD_NEARFULL"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: OSDs are nearly full.
          runbook_url: docs/operating/health.md#osd_nearfull
      - alert: CairnOSDOut
        expr: cairn:health_check:raised{code="OSD_OUT"}
        for: 12h
        labels: {severity: info}
        annotations:
          summary: OSDs are out of placement and still hold copies.
          runbook_url: docs/operating/health.md#osd_out
      - alert: CairnOSDScrubErrors
        expr: cairn:health_check:raised{code="OSD_SCRUB_ERRORS"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Scrubs found bad copies on OSDs.
          runbook_url: docs/operating/health.md#osd_scrub_errors
      - alert: CairnPGAvailability
        expr: cairn:health_check:raised{code="PG_AVAILABILITY"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Placement groups serve no I/O.
          runbook_url: docs/operating/health.md#pg_availability
      - alert: CairnPGBackfillFull
        expr: cairn:health_check:raised{code="PG_BACKFILL_FULL"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Backfill target OSDs are full.
          runbook_url: docs/operating/health.md#pg_backfill_full
      - alert: CairnPGDamaged
        expr: cairn:health_check:raised{code="PG_DAMAGED"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Blocks have no good copy.
          runbook_url: docs/operating/health.md#pg_damaged
      - alert: CairnPGDegraded
        expr: cairn:health_check:raised{code="PG_DEGRADED"} unless on (job) cairn:upgrade:progressing
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Placement groups have fewer copies than wanted.
          runbook_url: docs/operating/health.md#pg_degraded
      - alert: CairnPGMisplaced
        expr: cairn:health_check:raised{code="PG_MISPLACED"}
        for: 12h
        labels: {severity: info}
        annotations:
          summary: Placement groups have all copies, but not where placement wants them.
          runbook_url: docs/operating/health.md#pg_misplaced
      - alert: CairnPoolNearFull
        expr: cairn:health_check:raised{code="POOL_NEAR_FULL"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A pool is close to its quota of volumes or bytes.
          runbook_url: docs/operating/health.md#pool_near_full
      - alert: CairnPoolSingleHost
        expr: cairn:health_check:raised{code="POOL_SINGLE_HOST"}
        for: 1h
        labels: {severity: info}
        annotations:
          summary: All copies of a pool are on one host.
          runbook_url: docs/operating/health.md#pool_single_host
      - alert: CairnPoolTooFewDomains
        expr: cairn:health_check:raised{code="POOL_TOO_FEW_DOMAINS"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A pool cannot place all its copies.
          runbook_url: docs/operating/health.md#pool_too_few_domains
      - alert: CairnPoolTooFewPGs
        expr: cairn:health_check:raised{code="POOL_TOO_FEW_PGS"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A pool has far fewer placement groups than it would be given today.
          runbook_url: docs/operating/health.md#pool_too_few_pgs
      - alert: CairnSlowOps
        expr: cairn:health_check:raised{code="SLOW_OPS"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Disk operations are slow.
          runbook_url: docs/operating/health.md#slow_ops
      - alert: CairnUpgradeMixedVersions
        expr: cairn:health_check:raised{code="UPGRADE_MIXED_VERSIONS"}
        for: 12h
        labels: {severity: info}
        annotations:
          summary: Daemons run different builds.
          runbook_url: docs/operating/health.md#upgrade_mixed_versions
      - alert: CairnUpgradeNotFinalized
        expr: cairn:health_check:raised{code="UPGRADE_NOT_FINALIZED"}
        for: 12h
        labels: {severity: info}
        annotations:
          summary: An upgrade is not finalized, so its new features are off.
          runbook_url: docs/operating/health.md#upgrade_not_finalized
      - alert: CairnVolumeDeviceFailed
        expr: cairn:health_check:raised{code="VOLUME_DEVICE_FAILED"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Devices of attached volumes have failed.
          runbook_url: docs/operating/health.md#volume_device_failed
      - alert: CairnVolumeFlattenFailed
        expr: cairn:health_check:raised{code="VOLUME_FLATTEN_FAILED"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Clones with many parents cannot be flattened in the background.
          runbook_url: docs/operating/health.md#volume_flatten_failed
      - alert: CairnVolumeIOStalled
        expr: cairn:health_check:raised{code="VOLUME_IO_STALLED"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Requests of attached volumes have waited for a long time.
          runbook_url: docs/operating/health.md#volume_io_stalled
