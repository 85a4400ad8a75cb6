# `promtool test rules alerts.test.yaml`. The end-to-end tests run it, and add a case for every health check.
# Each expectation lists all alerts that fire at that time.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: nothing is scraped
    interval: 1m
    input_series:
    promql_expr_test:
      - {eval_time: 0m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 1m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnNoClusterMetrics"}', value: 1}

  - name: the quorum is lost, briefly and then for long
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x9}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0 stale 0 stale _ _ 0x3}
      - {series: 'cairn_meta_raft_leader{job="cairn", instance="a"}', values: 1 0 1 0 0 0 2x3}
    promql_expr_test:
      - {eval_time: 1m, expr: 'ALERTS{alertstate="firing"}'}
      - {eval_time: 3m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 4m
        expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnNoLeader", severity="critical"}', value: 1}
          - {labels: '{alertname="CairnNoClusterMetrics", severity="critical"}', value: 1}
      - {eval_time: 6m, expr: 'ALERTS{alertstate="firing"}'}

  - name: one member is cut off
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x9}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0x9}
      - {series: 'cairn_meta_raft_leader{job="cairn", instance="a"}', values: 1x9}
      - {series: 'cairn_meta_raft_leader{job="cairn", instance="b"}', values: 0x9}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertstate="firing"}'}

  - name: one of two clusters is silent
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x2}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0x2}
      - {series: 'up{job="cairn-two", instance="b"}', values: 1x2}
      - {series: 'up{job="other", instance="c"}', values: 0x2}
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnNoClusterMetrics", job="cairn-two"}', value: 1}

  - name: a change of leader, with a gap, restarts no timer
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x9}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 1 1 stale}
      - {series: 'cairn_health_status{job="cairn", instance="b"}', values: _ _ _ _ 1x5}
      - {series: 'cairn_health_check{job="cairn", instance="a", code="OSD_DOWN", muted="false"}', values: 1 1 stale}
      - {series: 'cairn_health_check{job="cairn", instance="a", code="META_DOWN", muted="false"}', values: 1 1 stale}
      - {series: 'cairn_osd_up{job="cairn", instance="a", osd="1"}', values: 0 0 stale}
      - {series: 'cairn_osd_in{job="cairn", instance="a", osd="1"}', values: 1 1 stale}
      - series: 'cairn_health_check{job="cairn", instance="b", code="OSD_DOWN", muted="false"}'
        values: _ _ _ _ 1 1 1 0x2
      - series: 'cairn_health_check{job="cairn", instance="b", code="META_DOWN", muted="false"}'
        values: _ _ _ _ 1 1 1 0x2
      - {series: 'cairn_osd_up{job="cairn", instance="b", osd="1"}', values: _ _ _ _ 0 0 0 1x2}
      - {series: 'cairn_osd_in{job="cairn", instance="b", osd="1"}', values: _ _ _ _ 1 1 1 0x2}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 5m
        expr: count by (alertname, osd, severity) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnOSDDown", osd="1", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnMetaDown", severity="warning"}', value: 1}
      - {eval_time: 7m, expr: 'ALERTS{alertstate="firing"}'}

  - name: a check is not held for ever without metrics
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x9}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 2 2 stale}
      - {series: 'cairn_health_check{job="cairn", instance="a", code="OSD_FULL", muted="false"}', values: 1 1 stale}
    promql_expr_test:
      - eval_time: 4m
        expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnOSDFull", severity="critical"}', value: 1}
          - {labels: '{alertname="CairnNoClusterMetrics", severity="critical"}', value: 1}
      - eval_time: 8m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnNoClusterMetrics"}', value: 1}

  - name: a rolling upgrade is silent, until it stalls with PGs degraded
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x60}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0x60}
      - {series: 'cairn_health_check{job="cairn", instance="a", code="OSD_DOWN", muted="false"}', values: 1x23 0x36}
      - {series: 'cairn_health_check{job="cairn", instance="a", code="PG_DEGRADED", muted="false"}', values: 1x60}
      - series: 'cairn_health_check{job="cairn", instance="a", code="UPGRADE_MIXED_VERSIONS", muted="false"}'
        values: 1x60
      - {series: 'cairn_osd_in{job="cairn", osd="0"}', values: 1x60}
      - {series: 'cairn_osd_up{job="cairn", osd="0"}', values: 0x3 1x56}
      - {series: 'cairn_build_info{job="cairn", role="osd", node="0", version="new"}', values: _x4 1x56}
      - {series: 'cairn_osd_in{job="cairn", osd="1"}', values: 1x60}
      - {series: 'cairn_osd_up{job="cairn", osd="1"}', values: 1x3 0x3 1x52}
      - {series: 'cairn_build_info{job="cairn", role="osd", node="1", version="new"}', values: _x8 1x52}
      - {series: 'cairn_osd_in{job="cairn", osd="2"}', values: 1x60}
      - {series: 'cairn_osd_up{job="cairn", osd="2"}', values: 1x7 0x3 1x48}
      - {series: 'cairn_build_info{job="cairn", role="osd", node="2", version="new"}', values: _x12 1x48}
      - {series: 'cairn_osd_in{job="cairn", osd="3"}', values: 1x60}
      - {series: 'cairn_osd_up{job="cairn", osd="3"}', values: 1x11 0x3 1x44}
      - {series: 'cairn_build_info{job="cairn", role="osd", node="3", version="new"}', values: _x16 1x44}
      - {series: 'cairn_osd_in{job="cairn", osd="4"}', values: 1x60}
      - {series: 'cairn_osd_up{job="cairn", osd="4"}', values: 1x15 0x3 1x40}
      - {series: 'cairn_build_info{job="cairn", role="osd", node="4", version="new"}', values: _x20 1x40}
      - {series: 'cairn_osd_in{job="cairn", osd="5"}', values: 1x60}
      - {series: 'cairn_osd_up{job="cairn", osd="5"}', values: 1x19 0x3 1x36}
      - {series: 'cairn_build_info{job="cairn", role="osd", node="5", version="new"}', values: _x24 1x36}
    promql_expr_test:
      - {eval_time: 6m, expr: 'ALERTS{alertstate="firing"}'}
      - {eval_time: 16m, expr: 'ALERTS{alertstate="firing"}'}
      - {eval_time: 23m, expr: 'ALERTS{alertstate="firing"}'}
      - {eval_time: 45m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 50m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnPGDegraded"}', value: 1}

  - name: a host and a daemon cannot be scraped
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x9}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0x9}
      - {series: 'up{job="cairn", instance="b"}', values: 0x6 1x2}
      - {series: 'cairn_daemon_up{job="cairn", instance="a", daemon="attach"}', values: 0x6 1x2}
      - {series: 'cairn_daemon_up{job="cairn", instance="a", daemon="csi"}', values: 0x3 1x5}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 5m
        expr: count by (alertname, daemon, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnDaemonUnreachable", instance="b"}', value: 1}
          - {labels: '{alertname="CairnDaemonUnreachable", instance="a", daemon="attach"}', value: 1}
      - {eval_time: 7m, expr: 'ALERTS{alertstate="firing"}'}

  - name: a request is stuck
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x3}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0x3}
      - {series: 'cairn_volume_oldest_request_seconds{job="cairn", volume="v", pvc="data"}', values: 0 29 89 0}
    promql_expr_test:
      - {eval_time: 1m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 2m
        expr: count by (alertname, pvc, severity) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnVolumeRequestStuck", pvc="data", severity="critical"}', value: 1}
      - {eval_time: 3m, expr: 'ALERTS{alertstate="firing"}'}

  - name: a pool fills in two days, one in four, and one has had an import
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x110}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0x110}
      - {series: 'cairn_pool_free_bytes{job="cairn", pool="fast", instance="a"}', values: 2880-1x30 stale}
      - {series: 'cairn_pool_free_bytes{job="cairn", pool="fast", instance="b"}', values: _x33 2847-1x37 9000x39}
      - {series: 'cairn_pool_free_bytes{job="cairn", pool="slow"}', values: 5760-1x110}
      - {series: 'cairn_pool_free_bytes{job="cairn", pool="step"}', values: 9000x5 4000x104}
    promql_expr_test:
      - {eval_time: 59m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 68m
        expr: count by (alertname, pool) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnPoolFillingUp", pool="fast"}', value: 1}
      - {eval_time: 75m, expr: 'ALERTS{alertstate="firing"}'}

  - name: certificates of 30 days have 6 and 8 days left, and one of a day is new
    interval: 1m
    input_series:
      - {series: 'up{job="cairn", instance="a"}', values: 1x9}
      - {series: 'cairn_health_status{job="cairn", instance="a"}', values: 0x9}
      - {series: 'cairn_certificate_issued_timestamp_seconds{job="cairn", principal="osd:a"}', values: -2073600x6 420x2}
      - series: 'cairn_certificate_expiry_timestamp_seconds{job="cairn", principal="osd:a"}'
        values: 518400x6 2592420x2
      - {series: 'cairn_certificate_issued_timestamp_seconds{job="cairn", principal="osd:b"}', values: -1900800x9}
      - {series: 'cairn_certificate_expiry_timestamp_seconds{job="cairn", principal="osd:b"}', values: 691200x9}
      - {series: 'cairn_certificate_issued_timestamp_seconds{job="cairn", principal="osd:c"}', values: 0x9}
      - {series: 'cairn_certificate_expiry_timestamp_seconds{job="cairn", principal="osd:c"}', values: 86400x9}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 5m
        expr: count by (alertname, principal) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="CairnCertificateExpiring", principal="osd:a"}', value: 1}
      - {eval_time: 7m, expr: 'ALERTS{alertstate="firing"}'}
