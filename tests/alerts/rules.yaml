# promtool test rules: the shipped delays, and histories that take hours.
rule_files: [../../deploy/prometheus/alerts.yaml]
tests:
  - name: a syncer is down only if its run was last seen unfinished and has no other leader
    interval: 1m
    input_series:
      - {series: 'diloco_run_state{run="crashed", instance="a", state="finished"}', values: 0x9 stale}
      - {series: 'diloco_syncer_status_timestamp_seconds{run="crashed", instance="a"}', values: 0+60x9 stale}
      - {series: 'diloco_syncer_leader{run="crashed", instance="a"}', values: 1x9 stale}
      - {series: 'diloco_syncer_leader{run="crashed", instance="stuck-spare"}', values: 0x120}
      # The spare takes over, and finishes the run at minute 30.
      - {series: 'diloco_run_state{run="failover", instance="b", state="finished"}', values: 0x9 stale}
      - {series: 'diloco_syncer_status_timestamp_seconds{run="failover", instance="b"}', values: 0+60x9 stale}
      - {series: 'diloco_syncer_leader{run="failover", instance="b"}', values: 1x9 stale}
      - {series: 'diloco_run_state{run="failover", instance="c", state="finished"}', values: _x11 0x18 1 stale}
      - {series: 'diloco_syncer_status_timestamp_seconds{run="failover", instance="c"}', values: _x11 660+60x19 stale}
      - {series: 'diloco_syncer_leader{run="failover", instance="c"}', values: 0x10 1x19 stale}
      # A finished run is extended on another machine, whose syncer crashes at minute 20.
      - {series: 'diloco_run_state{run="extended", instance="d", state="finished"}', values: 0x4 1 stale}
      - {series: 'diloco_syncer_status_timestamp_seconds{run="extended", instance="d"}', values: 0+60x5 stale}
      - {series: 'diloco_syncer_leader{run="extended", instance="d"}', values: 1x5 stale}
      - {series: 'diloco_run_state{run="extended", instance="e", state="finished"}', values: _x15 0x4 stale}
      - {series: 'diloco_syncer_status_timestamp_seconds{run="extended", instance="e"}', values: _x15 900+60x4 stale}
      - {series: 'diloco_syncer_leader{run="extended", instance="e"}', values: _x15 1x4 stale}
    promql_expr_test:
      - &firing {expr: 'count by (alertname, run) (ALERTS{alertstate="firing"})', eval_time: 11m}
      - <<: *firing
        eval_time: 13m
        exp_samples: [{labels: '{alertname="DilocoSyncerDown", run="crashed"}', value: 1}]
      - <<: *firing
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="DilocoSyncerDown", run="crashed"}', value: 1}
          - {labels: '{alertname="DilocoSyncerDown", run="extended"}', value: 1}

  - name: a merge is overdue relative to the run's own interval
    interval: 1m
    input_series:
      - {series: 'diloco_run_state{run="fast", state="running"}', values: 1x60}
      - {series: 'diloco_run_merge_interval_seconds{run="fast"}', values: 0.05x60}
      - {series: 'diloco_run_last_merge_timestamp_seconds{run="fast"}', values: -1+60x30 1799x30}
      - {series: 'diloco_run_state{run="slow", state="running"}', values: 1x60}
      - {series: 'diloco_run_merge_interval_seconds{run="slow"}', values: 1200x60}
      - {series: 'diloco_run_last_merge_timestamp_seconds{run="slow"}', values: 0x19 1200x19 2400x20}
    alert_rule_test:
      - {alertname: DilocoNoRecentMerge, eval_time: 35m}
      - alertname: DilocoNoRecentMerge
        eval_time: 39m
        exp_alerts:
          - exp_labels: {run: fast, severity: critical}
            exp_annotations:
              summary: Run fast has not merged for 9m 1s.
              description: The global model is not being updated. `diloco status` shows what the run is waiting for.

  - name: short faults are ignored, and so is a finished run that is still being served
    interval: 1m
    input_series:
      - {series: 'diloco_run_state{run="it", state="running"}', values: 1x29 0x30}
      - {series: 'diloco_run_quorum_met{run="it"}', values: 0x3 1x10 0x45}
      - {series: 'diloco_learner_work_wasted{run="it", learner="far"}', values: 1x7 0x5 1x46}
      - {series: 'diloco_run_storage_failing{run="it", target="log"}', values: 0x4 1 0x14 1x5 0x30}
      - {series: 'diloco_run_merge_interval_seconds{run="it"}', values: 1x60}
      - {series: 'diloco_run_last_merge_timestamp_seconds{run="it"}', values: 0+60x29 1740x30}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[19m])', eval_time: 19m}
      - <<: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="DilocoBelowQuorum", run="it"}', value: 1}
          - {labels: '{alertname="DilocoLearnerWorkDiscarded", run="it"}', value: 1}
          - {labels: '{alertname="DilocoStorageFailing", run="it"}', value: 1}
      - {<<: *firing, eval_time: 55m}
