# Unit tests of alerts.yml: `promtool test rules alerts_test.yml`. Samples are a minute apart, unless
# a test says otherwise. In each test, the names of the sources say what happens to them.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a refused reload is not corrected
    interval: 1m
    input_series:
      - series: 'tidegate_config_reload_refused{job="tidegate", instance="left"}'
        values: 0 1x10
      - series: 'tidegate_config_reload_refused{job="tidegate", instance="corrected"}'
        values: 0 1 1 0x8
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateReloadRefused, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (instance) (ALERTS{alertname="TidegateReloadRefused", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{instance="left"}', value: 1 }

  - name: a member loses its lease
    interval: 1m
    input_series:
      - series: 'tidegate_group_lease_held{job="tidegate", instance="cut_off"}'
        values: 1 1 0x8
      - series: 'tidegate_group_lease_held{job="tidegate", instance="rejoined"}'
        values: 1 0 1x8
    alert_rule_test:
      - { eval_time: 2m, alertname: TidegateLeaseLost, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (instance) (ALERTS{alertname="TidegateLeaseLost", alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{instance="cut_off"}', value: 1 }

  - name: units stay without an owner, which two members report
    interval: 1m
    input_series:
      - series: 'tidegate_group_lease_held{job="tidegate", instance="a"}'
        values: 1x10
      - series: 'tidegate_group_lease_held{job="tidegate", instance="b"}'
        values: 1x10
      - series: 'tidegate_group_lease_held{job="tidegate", instance="c"}'
        values: 0x10
      - series: 'tidegate_group_units_unowned{job="tidegate", instance="a", source="orphaned"}'
        values: 0 4x9
      - series: 'tidegate_group_units_unowned{job="tidegate", instance="b", source="orphaned"}'
        values: 0 4x9
      - series: 'tidegate_group_units_unowned{job="tidegate", instance="a", source="taken_over"}'
        values: 0 4 0x8
      - series: 'tidegate_group_units_unowned{job="tidegate", instance="c", source="taken_over"}'
        values: 0 4x9
    alert_rule_test:
      - { eval_time: 2m, alertname: TidegateUnitsUnowned, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateUnitsUnowned", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{source="orphaned"}', value: 1 }

  - name: the snapshot of a table stays blocked
    interval: 1m
    input_series:
      - series: 'tidegate_capture_snapshot_tables{source="keyless", stage="blocked"}'
        values: 0 1x10
      - series: 'tidegate_capture_snapshot_tables{source="granted", stage="blocked"}'
        values: 0 1 1 0x8
      - series: 'tidegate_capture_snapshot_tables{source="large", stage="reading"}'
        values: 1x11
      - series: 'tidegate_capture_snapshot_tables{source="paused", stage="blocked"}'
        values: 1x11
      - series: 'tidegate_conditions{source="paused", reason="paused"}'
        values: 1x11
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateSnapshotBlocked, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSnapshotBlocked", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{source="keyless"}', value: 1 }

  - name: a daemon is down for longer than a restart takes
    interval: 1m
    input_series:
      - series: 'up{job="tidegate", instance="a"}'
        values: 1 0 1 1 0x10
      - series: 'up{job="postgres", instance="b"}'
        values: 0x15
    alert_rule_test:
      - { eval_time: 2m, alertname: TidegateDown, exp_alerts: [] }
      - { eval_time: 5m, alertname: TidegateDown, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (instance) (ALERTS{alertname="TidegateDown", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{instance="a"}', value: 1 }

  - name: no job scrapes a daemon
    interval: 1m
    input_series:
      - series: 'up{job="postgres", instance="b"}'
        values: 1x5
    promql_expr_test:
      - expr: sum by (instance) (ALERTS{alertname="TidegateDown", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{}', value: 1 }

  - name: the state disk hangs
    interval: 1m
    input_series:
      - series: 'tidegate_state_disk_hung{job="tidegate", instance="a"}'
        values: 0 1 0x3 1x5
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateStateDiskHung, exp_alerts: [] }
    promql_expr_test:
      - expr: sum(ALERTS{alertname="TidegateStateDiskHung", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{}', value: 1 }

  - name: one shard stays stuck
    interval: 1m
    input_series:
      - series: 'tidegate_shard_live{job="tidegate", instance="a", shard="0"}'
        values: 1 0 1x8
      - series: 'tidegate_shard_live{job="tidegate", instance="a", shard="1"}'
        values: 1x4 0x5
    alert_rule_test:
      - { eval_time: 1m, alertname: TidegateShardStuck, exp_alerts: [] }
      - { eval_time: 4m, alertname: TidegateShardStuck, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (shard) (ALERTS{alertname="TidegateShardStuck", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{shard="1"}', value: 1 }

  - name: one failed save is tolerated, and repeated failures are not
    interval: 1m
    input_series:
      - series: 'tidegate_state_save_failures_total{job="tidegate", instance="a", shard="0"}'
        values: 0 1x40
      - series: 'tidegate_state_save_failures_total{job="tidegate", instance="a", shard="1"}'
        values: 0x14 1+3x25
    alert_rule_test:
      - { eval_time: 5m, alertname: TidegateSavesFailing, exp_alerts: [] }
      - { eval_time: 12m, alertname: TidegateSavesFailing, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (shard) (ALERTS{alertname="TidegateSavesFailing", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{shard="1"}', value: 1 }

  - name: a source stops with an error
    interval: 1m
    input_series:
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="fails", status="Error"}'
        values: 0x4 1x5
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="runs", status="Error"}'
        values: 0x10
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="runs", status="Running"}'
        values: 1x10
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateSourceFailed, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSourceFailed", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{source="fails"}', value: 1 }

  - name: a source does not run, and is neither paused nor failed
    interval: 1m
    input_series:
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="alternates", status="Starting"}'
        values: 1 1 0 0 1 1 0 0 1
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="alternates", status="Degraded"}'
        values: 0 0 1 1 0 0 1 1 0
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="recovers", status="Degraded"}'
        values: 1 1 1 0x6
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="recovers", status="Running"}'
        values: 0 0 0 1x6
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="fails", status="Degraded"}'
        values: 0x9
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="fails", status="Error"}'
        values: 1x9
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="paused", status="Stopped"}'
        values: 1x9
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
      - series: 'tidegate_source_status{job="tidegate", instance="a", source="ended", status="Stopped"}'
        values: 1x9
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="ended", reason="cut_over"}'
        values: 1x9
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateSourceNotRunning, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSourceNotRunning", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{source="alternates"}', value: 1 }

  - name: a backlog does not move
    interval: 1m
    input_series:
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="stuck"}'
        values: 7x20
      - series: 'tidegate_mirror_messages_total{job="tidegate", instance="a", source="stuck"}'
        values: 0+9x3 27x17
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="busy"}'
        values: 7x20
      - series: 'tidegate_mirror_messages_total{job="tidegate", instance="a", source="busy"}'
        values: 0+9x20
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="idle"}'
        values: 0x20
      - series: 'tidegate_mirror_messages_total{job="tidegate", instance="a", source="idle"}'
        values: 5x20
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="paused"}'
        values: 7x20
      - series: 'tidegate_mirror_messages_total{job="tidegate", instance="a", source="paused"}'
        values: 5x20
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
      - series: 'tidegate_capture_oldest_pending_seconds{job="tidegate", instance="a", source="held"}'
        values: 0+60x20
      - series: 'tidegate_capture_oldest_pending_seconds{job="tidegate", instance="a", source="slow"}'
        values: 20x20
    alert_rule_test:
      - { eval_time: 9m, alertname: TidegateNoProgress, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateNoProgress", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{source="stuck"}', value: 1 }
          - { labels: '{source="held"}', value: 1 }

  - name: a lag grows steadily
    interval: 1m
    input_series:
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="mirror"}'
        values: 0+5000x60
      - series: 'tidegate_capture_lag_bytes{job="tidegate", instance="a", source="capture"}'
        values: 0+50000000x60
      - series: 'tidegate_file_backlog_bytes{job="tidegate", instance="a", source="files"}'
        values: 0+50000000x60
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="small"}'
        values: 0+10x60
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="steady"}'
        values: 900000x60
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="shrinks"}'
        values: 900000-5000x60
      - series: 'tidegate_mirror_lag_messages{job="tidegate", instance="a", source="burst"}'
        values: 0x29 900000-30000x30
      - series: 'tidegate_capture_lag_bytes{job="tidegate", instance="a", source="paused"}'
        values: 0+50000000x60
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
    alert_rule_test:
      - { eval_time: 25m, alertname: TidegateLagGrowing, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateLagGrowing", alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - { labels: '{source="mirror"}', value: 1 }
          - { labels: '{source="capture"}', value: 1 }
          - { labels: '{source="files"}', value: 1 }

  - name: a backlog grows old
    interval: 1m
    input_series:
      - series: 'tidegate_mirror_lag_seconds{job="tidegate", instance="a", source="behind"}'
        values: 0+60x30
      - series: 'tidegate_mirror_lag_seconds{job="tidegate", instance="a", source="idle"}'
        values: 0x30
      - series: 'tidegate_mirror_lag_seconds{job="tidegate", instance="a", source="paused"}'
        values: 0+60x30
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
    alert_rule_test:
      - { eval_time: 18m, alertname: TidegateLagOld, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateLagOld", alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - { labels: '{source="behind"}', value: 1 }

  - name: a failover would lose too much, or an unknown amount
    interval: 1m
    input_series:
      - series: 'tidegate_mirror_failover_loss_seconds{job="tidegate", instance="a", source="unseen"}'
        values: 0+60x20
      - series: 'tidegate_mirror_failover_loss_seconds{job="tidegate", instance="a", source="idle"}'
        values: 1x20
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="idle", status="Running"}'
        values: 3x20
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="unknown", status="Running"}'
        values: 3x20
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="elsewhere", status="Running"}'
        values: 0x20
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="ended", status="Stopped"}'
        values: 3x20
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="ended", reason="cut_over"}'
        values: 1x20
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateRpoExceeded, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateRpoExceeded", alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{source="unseen"}', value: 1 }
          - { labels: '{source="unknown"}', value: 1 }

  - name: retention approaches a backlog
    interval: 1m
    input_series:
      - series: 'tidegate_mirror_lag_seconds{job="tidegate", instance="a", source="paused"}'
        values: 0+60x50
      - series: 'tidegate_mirror_retention_headroom_seconds{job="tidegate", instance="a", source="paused"}'
        values: 3600-60x50
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
      - series: 'tidegate_mirror_lag_seconds{job="tidegate", instance="a", source="ended"}'
        values: 0+60x50
      - series: 'tidegate_mirror_retention_headroom_seconds{job="tidegate", instance="a", source="ended"}'
        values: 3600-60x50
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="ended", reason="cut_over"}'
        values: 1x60
      - series: 'tidegate_mirror_lag_seconds{job="tidegate", instance="a", source="short_expiry"}'
        values: 1x50
      - series: 'tidegate_mirror_retention_headroom_seconds{job="tidegate", instance="a", source="short_expiry"}'
        values: 599x50
      - series: 'tidegate_mirror_lag_seconds{job="tidegate", instance="a", source="long_expiry"}'
        values: 9000+60x50
      - series: 'tidegate_mirror_retention_headroom_seconds{job="tidegate", instance="a", source="long_expiry"}'
        values: 8000-60x50
    alert_rule_test:
      - { eval_time: 25m, alertname: TidegateRetentionNear, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateRetentionNear", alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - { labels: '{source="paused"}', value: 1 }

  - name: a circuit breaker stays open
    interval: 1m
    input_series:
      - series: 'iggy_connector_destination_circuit_open{job="tidegate", instance="a", connector_key="open"}'
        values: 0 1x10
      - series: 'iggy_connector_destination_circuit_open{job="tidegate", instance="a", connector_key="closes"}'
        values: 1 1 1 0x8
      - series: 'iggy_connector_destination_circuit_open{job="tidegate", instance="a", connector_key="paused"}'
        values: 1x10
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
    alert_rule_test:
      - { eval_time: 5m, alertname: TidegateCircuitOpen, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateCircuitOpen", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{source="open"}', value: 1 }

  - name: webhooks keep getting 503
    interval: 1m
    input_series:
      - series: 'tidegate_http_requests_total{job="tidegate", instance="a", source="unavailable", status="503"}'
        values: 0+5x20
      - series: 'tidegate_http_requests_total{job="tidegate", instance="a", source="once", status="503"}'
        values: 0 9x20
      - series: 'tidegate_http_requests_total{job="tidegate", instance="a", source="once", status="401"}'
        values: 0+5x20
      - series: 'tidegate_http_requests_total{job="tidegate", instance="a", source="paused", status="503"}'
        values: 0+5x20
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
    alert_rule_test:
      - { eval_time: 8m, alertname: TidegateWebhooksUnavailable, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateWebhooksUnavailable", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{source="unavailable"}', value: 1 }

  - name: losses are found, and acknowledged three hours later
    interval: 4m
    input_series:
      - series: 'tidegate_source_unacknowledged_losses{job="tidegate", instance="a", source="skipped", kind="skipped"}'
        values: 0 0 1x45 0x10
      - series: 'tidegate_source_unacknowledged_losses{job="tidegate", instance="a", source="destination", kind="destination"}'
        values: 0 0 1x45 0x10
      - series: 'tidegate_source_unacknowledged_losses{job="tidegate", instance="a", source="suspected", kind="suspected"}'
        values: 0 0 1x45 0x10
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateDataSkipped, exp_alerts: [] }
      - { eval_time: 200m, alertname: TidegateDataSkipped, exp_alerts: [] }
      - { eval_time: 4m, alertname: TidegateDestinationLostMessages, exp_alerts: [] }
      - { eval_time: 200m, alertname: TidegateDestinationLostMessages, exp_alerts: [] }
      - { eval_time: 4m, alertname: TidegateLossSuspected, exp_alerts: [] }
      - { eval_time: 200m, alertname: TidegateLossSuspected, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateDataSkipped", alertstate="firing"})
        eval_time: 180m
        exp_samples:
          - { labels: '{source="skipped"}', value: 1 }
      - expr: sum by (source) (ALERTS{alertname="TidegateDestinationLostMessages", alertstate="firing"})
        eval_time: 180m
        exp_samples:
          - { labels: '{source="destination"}', value: 1 }
      - expr: sum by (source) (ALERTS{alertname="TidegateLossSuspected", alertstate="firing"})
        eval_time: 180m
        exp_samples:
          - { labels: '{source="suspected"}', value: 1 }

  - name: offsets stop syncing and an obstacle stays, in a standby but not after a cutover
    interval: 1m
    input_series:
      - series: 'tidegate_mirror_consumer_offsets_round_timestamp_seconds{job="tidegate", instance="a", source="well"}'
        values: 0+60x30
      - series: 'tidegate_mirror_consumer_offsets_round_timestamp_seconds{job="tidegate", instance="a", source="stuck"}'
        values: 0x30
      - series: 'tidegate_mirror_consumer_offsets_round_timestamp_seconds{job="tidegate", instance="a", source="moved"}'
        values: 0x30
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="well", status="Running"}'
        values: 2x30
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="stuck", status="Running"}'
        values: 2x30
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="moved", status="Running"}'
        values: 2x30
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="never", status="Running"}'
        values: 2x30
      - series: 'tidegate_feeds{job="tidegate", instance="a", source="idle", status="Running"}'
        values: 0x30
      - series: 'tidegate_mirror_consumer_offsets_round_timestamp_seconds{job="tidegate", instance="a", source="idle"}'
        values: 0x30
      - series: 'tidegate_mirror_consumer_offsets_stored_total{job="tidegate", instance="a", source="well"}'
        values: 0x30
      - series: 'tidegate_mirror_consumer_offsets_stored_total{job="tidegate", instance="a", source="never"}'
        values: 0x30
      - series: 'tidegate_mirror_cutover_obstacles{job="tidegate", instance="a", source="well"}'
        values: 1x5 0x25
      - series: 'tidegate_mirror_cutover_obstacles{job="tidegate", instance="a", source="stuck"}'
        values: 1x30
      - series: 'tidegate_mirror_cutover_obstacles{job="tidegate", instance="a", source="moved"}'
        values: 1x30
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="moved", reason="cut_over"}'
        values: 1x30
    alert_rule_test:
      - { eval_time: 14m, alertname: TidegateOffsetSyncStalled, exp_alerts: [] }
      - { eval_time: 14m, alertname: TidegateCutoverObstacle, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateOffsetSyncStalled", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{source="never"}', value: 1 }
          - { labels: '{source="stuck"}', value: 1 }
      - expr: sum by (source) (ALERTS{alertname="TidegateCutoverObstacle", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{source="stuck"}', value: 1 }

  - name: dead letters wait, and are replayed three hours later
    interval: 4m
    input_series:
      - series: 'tidegate_source_dead_letters{job="tidegate", instance="a", source="shop", state="waiting"}'
        values: 0 0 137x45 0x10
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateDeadLettersUnsettled, exp_alerts: [] }
      - { eval_time: 200m, alertname: TidegateDeadLettersUnsettled, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateDeadLettersUnsettled", alertstate="firing"})
        eval_time: 180m
        exp_samples:
          - { labels: '{source="shop"}', value: 1 }

  - name: messages are rejected in an old process
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="tidegate", instance="a"}'
        values: -9000x80
      - series: 'iggy_connector_destinations_rejected_total{job="tidegate", instance="a", connector_key="new", reason="denylist"}'
        values: 0x4 1x75
      - series: 'iggy_connector_destinations_rejected_total{job="tidegate", instance="a", connector_key="old", reason="denylist"}'
        values: 4x80
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateMessagesRejected, exp_alerts: [] }
      - { eval_time: 70m, alertname: TidegateMessagesRejected, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesRejected", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="new"}', value: 1 }

  - name: messages are rejected before the first scrape
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="tidegate", instance="a"}'
        values: 0x80
      - series: 'iggy_connector_destinations_rejected_total{job="tidegate", instance="a", connector_key="early", reason="denylist"}'
        values: 1x80
      - series: 'iggy_connector_destinations_rejected_total{job="tidegate", instance="a", connector_key="never", reason="denylist"}'
        values: 0x80
    alert_rule_test:
      - { eval_time: 70m, alertname: TidegateMessagesRejected, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesRejected", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="early"}', value: 1 }

  - name: messages are dropped in an old process
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="tidegate", instance="a"}'
        values: -9000x80
      - series: 'iggy_connector_routing_unmatched_total{job="tidegate", instance="a", connector_key="new", action="drop"}'
        values: 0x4 1x75
      - series: 'iggy_connector_routing_unmatched_total{job="tidegate", instance="a", connector_key="old", action="drop"}'
        values: 4x80
      - series: 'iggy_connector_routing_unmatched_total{job="tidegate", instance="a", connector_key="old", action="default"}'
        values: 0+1x80
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateMessagesDropped, exp_alerts: [] }
      - { eval_time: 70m, alertname: TidegateMessagesDropped, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesDropped", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="new"}', value: 1 }

  - name: messages are dropped before the first scrape
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="tidegate", instance="a"}'
        values: 0x80
      - series: 'iggy_connector_routing_unmatched_total{job="tidegate", instance="a", connector_key="early", action="drop"}'
        values: 1x80
      - series: 'iggy_connector_routing_unmatched_total{job="tidegate", instance="a", connector_key="never", action="drop"}'
        values: 0x80
    alert_rule_test:
      - { eval_time: 70m, alertname: TidegateMessagesDropped, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesDropped", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="early"}', value: 1 }

  - name: messages are refused or unmatched in an old process
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="tidegate", instance="a"}'
        values: -9000x80
      - series: 'tidegate_message_outcomes_total{job="tidegate", instance="a", source="hooks", outcome="refused"}'
        values: 0x4 1x75
      - series: 'tidegate_message_outcomes_total{job="tidegate", instance="a", source="logs", outcome="unmatched"}'
        values: 0x4 1x75
      - series: 'tidegate_message_outcomes_total{job="tidegate", instance="a", source="old", outcome="dropped"}'
        values: 4x80
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateMessagesUndelivered, exp_alerts: [] }
      - { eval_time: 4m, alertname: TidegateMessagesUnmatched, exp_alerts: [] }
      - { eval_time: 70m, alertname: TidegateMessagesUndelivered, exp_alerts: [] }
      - { eval_time: 70m, alertname: TidegateMessagesUnmatched, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesUndelivered", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="hooks"}', value: 1 }
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesUnmatched", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="logs"}', value: 1 }

  - name: messages are refused or unmatched before the first scrape
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="tidegate", instance="a"}'
        values: 0x80
      - series: 'tidegate_message_outcomes_total{job="tidegate", instance="a", source="hooks", outcome="refused"}'
        values: 1x80
      - series: 'tidegate_message_outcomes_total{job="tidegate", instance="a", source="logs", outcome="unmatched"}'
        values: 1x80
      - series: 'tidegate_message_outcomes_total{job="tidegate", instance="a", source="never", outcome="dropped"}'
        values: 0x80
    alert_rule_test:
      - { eval_time: 70m, alertname: TidegateMessagesUndelivered, exp_alerts: [] }
      - { eval_time: 70m, alertname: TidegateMessagesUnmatched, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesUndelivered", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="hooks"}', value: 1 }
      - expr: sum by (source) (ALERTS{alertname="TidegateMessagesUnmatched", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{source="logs"}', value: 1 }

  - name: a slot retains much WAL, also while paused
    interval: 1m
    input_series:
      - series: 'tidegate_capture_wal_retained_bytes{job="tidegate", instance="a", source="paused"}'
        values: 21474836480x20
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x60
      - series: 'tidegate_capture_wal_retained_bytes{job="tidegate", instance="a", source="small"}'
        values: 1000000000x20
    alert_rule_test:
      - { eval_time: 10m, alertname: TidegateSlotRetainsWal, exp_alerts: [] }
      - eval_time: 16m
        alertname: TidegateSlotRetainsWal
        exp_alerts:
          - exp_labels: { severity: warning, job: tidegate, instance: a, source: paused }
            exp_annotations:
              summary: The slot of source paused retains 20GiB of WAL
              description: >-
                Check the free space of the database. If the capture is paused or has stopped,
                resume it. If it has little lag, end the oldest open transaction in
                pg_stat_activity.
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSlotRetainsWal", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{source="paused"}', value: 1 }

  - name: a slot approaches its limit
    interval: 1m
    input_series:
      - series: 'tidegate_capture_wal_retained_bytes{job="tidegate", instance="a", source="fills"}'
        values: 0+100x12
      - series: 'tidegate_capture_wal_safe_bytes{job="tidegate", instance="a", source="fills"}'
        values: 1000-100x12
      - series: 'tidegate_capture_wal_retained_bytes{job="tidegate", instance="a", source="steady"}'
        values: 10x12
      - series: 'tidegate_capture_wal_safe_bytes{job="tidegate", instance="a", source="steady"}'
        values: 990x12
      - series: 'tidegate_capture_wal_retained_bytes{job="tidegate", instance="a", source="unlimited"}'
        values: 0+100x12
    alert_rule_test:
      - { eval_time: 8m, alertname: TidegateSlotNearLimit, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSlotNearLimit", alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{source="fills"}', value: 1 }

  - name: a slot will reach its limit within the hour
    interval: 1m
    input_series:
      - series: 'tidegate_capture_wal_headroom_seconds{job="tidegate", instance="a", source="paused"}'
        values: 3840-60x10
      - series: 'tidegate_capture_wal_headroom_seconds{job="tidegate", instance="a", source="distant"}'
        values: 90000-60x10
      - series: 'tidegate_capture_wal_headroom_seconds{job="tidegate", instance="a", source="brief"}'
        values: _ _ _ 900 840 stale _ 900 840 stale
    alert_rule_test:
      - { eval_time: 6m, alertname: TidegateSlotLostSoon, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSlotLostSoon", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{source="paused"}', value: 1 }

  - name: a slot is invalidated
    interval: 1m
    input_series:
      - series: 'tidegate_capture_wal_status{job="tidegate", instance="a", source="lost", status="lost"}'
        values: 0 0 1 1
      - series: 'tidegate_capture_wal_status{job="tidegate", instance="a", source="kept", status="lost"}'
        values: 0x3
      - series: 'tidegate_capture_wal_status{job="tidegate", instance="a", source="kept", status="reserved"}'
        values: 1x3
    alert_rule_test:
      - { eval_time: 1m, alertname: TidegateSlotLost, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSlotLost", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{source="lost"}', value: 1 }

  - name: a slot cannot be queried
    interval: 1m
    input_series:
      - series: 'tidegate_capture_lag_bytes{job="tidegate", instance="a", source="unknown"}'
        values: 0x20
      - series: 'tidegate_capture_wal_retained_bytes{job="tidegate", instance="a", source="unknown"}'
        values: 5 5 stale
      - series: 'tidegate_capture_lag_bytes{job="tidegate", instance="a", source="known"}'
        values: 0x20
      - series: 'tidegate_capture_wal_retained_bytes{job="tidegate", instance="a", source="known"}'
        values: 5x20
    alert_rule_test:
      - { eval_time: 10m, alertname: TidegateSlotNotMonitored, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (source) (ALERTS{alertname="TidegateSlotNotMonitored", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{source="unknown"}', value: 1 }

  - name: one topic falls behind
    interval: 1m
    input_series:
      - series: 'tidegate_mirror_topic_lag_seconds{job="tidegate", instance="a", source="runs", stream="s", topic="behind"}'
        values: 400x10
      - series: 'tidegate_mirror_topic_lag_seconds{job="tidegate", instance="a", source="runs", stream="s", topic="current"}'
        values: 400 400 1x8
      - series: 'tidegate_mirror_topic_lag_seconds{job="tidegate", instance="a", source="paused", stream="s", topic="waiting"}'
        values: 400x10
      - series: 'tidegate_conditions{job="tidegate", instance="a", source="paused", reason="paused"}'
        values: 1x10
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateTopicLagOld, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (topic) (ALERTS{alertname="TidegateTopicLagOld", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{topic="behind"}', value: 1 }

  - name: a gateway runs out of connections
    interval: 1m
    input_series:
      - series: 'tidegate_gateway_connections{job="tidegate", instance="full", state="logged_in"}'
        values: 95x10
      - series: 'tidegate_gateway_max_connections{job="tidegate", instance="full"}'
        values: 100x10
      - series: 'tidegate_gateway_connections{job="tidegate", instance="scanned", state="logged_in"}'
        values: 10x10
      - series: 'tidegate_gateway_connections{job="tidegate", instance="scanned", state="opening"}'
        values: 500x10
      - series: 'tidegate_gateway_max_connections{job="tidegate", instance="scanned"}'
        values: 100x10
    alert_rule_test:
      - { eval_time: 4m, alertname: TidegateGatewayNearLimit, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (instance) (ALERTS{alertname="TidegateGatewayNearLimit", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{instance="full"}', value: 1 }

  - name: a gateway keeps refusing or resetting connections
    interval: 1m
    input_series:
      - series: 'tidegate_gateway_refusals_total{job="tidegate", instance="refusing", cause="node_unreachable"}'
        values: 0+1x20
      - series: 'tidegate_gateway_resets_total{job="tidegate", instance="stalling", cause="stalled"}'
        values: 0+1x20
      - series: 'tidegate_gateway_resets_total{job="tidegate", instance="once", cause="node_failed"}'
        values: 0 1x19
      - series: 'tidegate_gateway_refusals_total{job="tidegate", instance="scanned", cause="protocol"}'
        values: 0+1x20
    alert_rule_test:
      - { eval_time: 9m, alertname: TidegateGatewayFailing, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (instance) (ALERTS{alertname="TidegateGatewayFailing", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{instance="refusing"}', value: 1 }
          - { labels: '{instance="stalling"}', value: 1 }

  - name: the traffic with a cluster grows tenfold after a day
    interval: 10m
    input_series:
      - series: 'tidegate_cluster_sent_bytes_total{job="tidegate", instance="a", cluster="surging"}'
        values: 0x171
      - series: 'tidegate_cluster_received_bytes_total{job="tidegate", instance="a", cluster="surging"}'
        values: 0+60000000x150 9600000000+600000000x20
      - series: 'tidegate_cluster_sent_bytes_total{job="tidegate", instance="a", cluster="steady"}'
        values: 0x171
      - series: 'tidegate_cluster_received_bytes_total{job="tidegate", instance="a", cluster="steady"}'
        values: 0+600000000x171
      - series: 'tidegate_cluster_sent_bytes_total{job="tidegate", instance="a", cluster="quiet"}'
        values: 0x171
      - series: 'tidegate_cluster_received_bytes_total{job="tidegate", instance="a", cluster="quiet"}'
        values: 0+600x150 96000+6000x20
    alert_rule_test:
      - { eval_time: 25h, alertname: TidegateLinkTrafficHigh, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (cluster) (ALERTS{alertname="TidegateLinkTrafficHigh", alertstate="firing"})
        eval_time: 28h
        exp_samples:
          - { labels: '{cluster="surging"}', value: 1 }

  - name: a node stays silent, is restarted, or is hidden by a load balancer
    interval: 1m
    input_series:
      - series: 'tidegate_cluster_nodes{job="tidegate", instance="a", cluster="broken", state="silent"}'
        values: 1x20
      - series: 'tidegate_cluster_majority{job="tidegate", instance="a", cluster="broken"}'
        values: 1x20
      - series: 'tidegate_cluster_nodes{job="tidegate", instance="a", cluster="restarted", state="silent"}'
        values: 1x5 0x14
      - series: 'tidegate_cluster_majority{job="tidegate", instance="a", cluster="restarted"}'
        values: 1x20
      - series: 'tidegate_cluster_nodes{job="tidegate", instance="a", cluster="balanced", state="silent"}'
        values: 3x20
    alert_rule_test:
      - { eval_time: 14m, alertname: TidegateClusterNodeUnhealthy, exp_alerts: [] }
    promql_expr_test:
      - expr: sum by (cluster) (ALERTS{alertname="TidegateClusterNodeUnhealthy", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{cluster="broken"}', value: 1 }
