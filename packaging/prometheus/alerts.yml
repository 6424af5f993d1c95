# Prometheus alerts for Tidegate. The name of the scrape job must contain "tidegate", and the scrape
# interval must be at most a minute. After a change, run `promtool test rules alerts_test.yml`.
groups:
  - name: tidegate-daemon
    rules:
      - alert: TidegateDown
        expr: |
          up{job=~".*tidegate.*"} == 0 or absent(up{job=~".*tidegate.*"})
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape {{ or $labels.instance "any job named tidegate" }}
          description: >-
            Start the daemon, or read its log for the cause of its exit. If it runs, check the
            address and the token of the scrape job. Replication slots retain WAL meanwhile.

      - alert: TidegateReloadRefused
        expr: |
          tidegate_config_reload_refused == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The daemon at {{ $labels.instance }} has refused its configuration file
          description: >-
            The daemon runs its earlier configuration, and its next start may fail. Correct what
            `tidegate status` prints, then reload.

      - alert: TidegateShardStuck
        expr: |
          tidegate_shard_live == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Shard {{ $labels.shard }} of {{ $labels.instance }} is stuck
          description: >-
            The shard's sources make no progress. Restart the daemon, and report the fault with
            the log.

      # This has no `for`, because a watchdog restarts the daemon after 30 s.
      - alert: TidegateStateDiskHung
        expr: |
          max_over_time(tidegate_state_disk_hung[2m]) == 1
        labels:
          severity: critical
        annotations:
          summary: The state disk of {{ $labels.instance }} does not answer
          description: >-
            The disk has blocked the daemon for at least 5 s, and the other metrics are out of date
            meanwhile. Repair the disk or network volume of state_dir.

      - alert: TidegateSavesFailing
        expr: |
          increase(tidegate_state_save_failures_total[5m]) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: Shard {{ $labels.shard }} of {{ $labels.instance }} cannot save its state
          description: Free or repair the disk of state_dir. The daemon retries by itself.

      # Without a majority the sources are Degraded, which has its own alert.
      - alert: TidegateClusterNodeUnhealthy
        expr: |
          sum without (state) (tidegate_cluster_nodes{state=~"silent|behind"}) > 0
          and tidegate_cluster_majority == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A node of cluster {{ $labels.cluster }} has been silent or behind for 15 minutes
          description: >-
            A majority still answers, but the loss of another node may stop the sources.
            `tidegate status` names the node. Start it, or repair the network to it.

  - name: tidegate-group
    rules:
      - alert: TidegateLeaseLost
        expr: |
          tidegate_group_lease_held == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The member at {{ $labels.instance }} has no lease in etcd
          description: >-
            It runs no shared source. If every member reports this, nothing is copied. Restore etcd
            or the route to it; `tidegate status` prints the error. The member rejoins by itself.

      # A member without a lease has an old view.
      - alert: TidegateUnitsUnowned
        expr: |
          max without (instance) (
            tidegate_group_units_unowned and on (job, instance) tidegate_group_lease_held == 1
          ) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No member runs {{ $value }} units of source {{ $labels.source }}
          description: >-
            Their lag is in no metric. `tidegate status` lists the units, and prints on each member
            why it does not take them.

  - name: tidegate-sources
    rules:
      - alert: TidegateSourceFailed
        expr: |
          tidegate_source_status{status="Error"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Source {{ $labels.source }} has stopped with an error
          description: >-
            The source, or one of its partitions, does not retry. Follow the advice that
            `tidegate status` prints.

      # The sum drops the status, so that a change between these statuses does not restart `for`.
      - alert: TidegateSourceNotRunning
        expr: |
          sum without (status) (tidegate_source_status{status!~"Running|Error"}) == 1
          unless ignoring (reason) tidegate_conditions{reason=~"paused|cut_over"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} has not been Running for 5 minutes
          description: >-
            `tidegate status` prints the reason and the fix. Usually a server or a disk is
            unavailable, and the source resumes when it is back.

      - alert: TidegateNoProgress
        expr: |
          (
            tidegate_mirror_lag_messages > 0 and changes(tidegate_mirror_messages_total[5m]) == 0
            or tidegate_capture_oldest_pending_seconds > 300
          )
          unless ignoring (reason) tidegate_conditions{reason=~"paused|cut_over"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Source {{ $labels.source }} has a backlog and its position does not move
          description: >-
            `tidegate status` prints what the source waits for. Remove the cause before upstream
            retention deletes the backlog or the database's disk fills.

      # The lowest lag now exceeds the highest lag of 15 minutes ago, so bursts do not fire.
      - alert: TidegateLagGrowing
        expr: |
          (
            min_over_time(tidegate_mirror_lag_messages[5m])
              > max_over_time(tidegate_mirror_lag_messages[5m] offset 15m) > 10000
            or min_over_time(tidegate_capture_lag_bytes[5m])
              > max_over_time(tidegate_capture_lag_bytes[5m] offset 15m) > 64 * 2^20
            or min_over_time(tidegate_file_backlog_bytes[5m])
              > max_over_time(tidegate_file_backlog_bytes[5m] offset 15m) > 64 * 2^20
          )
          unless ignoring (reason) tidegate_conditions{reason=~"paused|cut_over"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The lag of source {{ $labels.source }} keeps growing
          description: >-
            Upstream writes faster than the source delivers. Check the load of the destination, the
            network and the daemon's CPU, and see tuning.md.

      - alert: TidegateLagOld
        expr: |
          tidegate_mirror_lag_seconds > 900
          unless ignoring (reason) tidegate_conditions{reason=~"paused|cut_over"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The copy of source {{ $labels.source }} is more than 15 minutes behind
          description: >-
            A failover now would lose these messages. `tidegate status {{ $labels.source }}` shows
            the partitions that are behind, and whether they catch up.

      # Only a mirror with topic_lag_metrics has these series.
      - alert: TidegateTopicLagOld
        expr: |
          tidegate_mirror_topic_lag_seconds > 300
          unless ignoring (reason, stream, topic) tidegate_conditions{reason=~"paused|cut_over"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The copy of {{ $labels.stream }}/{{ $labels.topic }} is more than 5 minutes behind
          description: >-
            `tidegate status {{ $labels.source }}` shows the partitions that are behind, and whether
            they catch up.

      # Set the limit to your recovery point objective. Unlike the lag, this time also grows while
      # upstream is unreachable. A mirror that has partitions but no such series cannot tell its loss.
      - alert: TidegateRpoExceeded
        expr: |
          (
            tidegate_mirror_failover_loss_seconds > 300
            or (
              sum without (status) (tidegate_feeds) > 0
              unless tidegate_mirror_failover_loss_seconds
            )
          )
          unless ignoring (reason) tidegate_conditions{reason="cut_over"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: A failover of source {{ $labels.source }} may lose more than 5 minutes of writes
          description: >-
            The copy is behind, paused or stopped, or upstream has not been seen for that long.
            `tidegate status {{ $labels.source }}` shows the cause.

      # Raise the limit if consumer_offsets_interval is above a few minutes. The second case is a
      # sync that has never completed. A daemon without feeds, such as an idle member, has none to do.
      - alert: TidegateOffsetSyncStalled
        expr: |
          (
            time() - tidegate_mirror_consumer_offsets_round_timestamp_seconds > 600
            or tidegate_mirror_consumer_offsets_stored_total offset 10m
            and tidegate_mirror_consumer_offsets_stored_total
            unless tidegate_mirror_consumer_offsets_round_timestamp_seconds
          )
          and ignoring (status) tidegate_feeds > 0
          unless ignoring (reason) tidegate_conditions{reason=~"paused|cut_over"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The consumer offsets of source {{ $labels.source }} have not synced for 15 minutes
          description: >-
            After a failover, consumers would repeat all that they have read since.
            `tidegate status {{ $labels.source }}` shows the cause.

      - alert: TidegateCutoverObstacle
        expr: |
          tidegate_mirror_cutover_obstacles > 0
          unless ignoring (reason) tidegate_conditions{reason="cut_over"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A cutover of source {{ $labels.source }} would be refused
          description: >-
            Clients would lose messages, or see the wrong ones. `tidegate status {{ $labels.source }}`
            lists each obstacle. Remove it now, because that may need upstream.

      # Retention does not wait for a paused source. With a short expiry the headroom is always
      # small, so the backlog must also have used up half of its time.
      - alert: TidegateRetentionNear
        expr: |
          tidegate_mirror_retention_headroom_seconds < 3600
          and tidegate_mirror_retention_headroom_seconds <= tidegate_mirror_lag_seconds
          unless ignoring (reason) tidegate_conditions{reason="cut_over"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Upstream retention will soon remove uncopied messages of source {{ $labels.source }}
          description: >-
            Raise message_expiry or max_topic_size of the upstream topics that
            `tidegate status {{ $labels.source }}` lists, or get the source to copy again.

      - alert: TidegateCircuitOpen
        expr: |
          label_replace(
            iggy_connector_destination_circuit_open > 0, "source", "$1", "connector_key", "(.*)"
          )
          unless ignoring (reason, connector_key) tidegate_conditions{reason="paused"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A destination of source {{ $labels.source }} keeps failing
          description: >-
            GET /connectors/{{ $labels.source }}/destinations shows the topic and its last error.
            Fix that error, and the circuit breaker closes by itself.

      - alert: TidegateSnapshotBlocked
        expr: |
          tidegate_capture_snapshot_tables{stage="blocked"} > 0
          unless ignoring (reason, stage) tidegate_conditions{reason="paused"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} cannot read the existing rows of a table
          description: >-
            Changes are still delivered, but consumers lack the table's older rows.
            `tidegate status` prints the table, the cause and the fix.

      - alert: TidegateWebhooksUnavailable
        expr: |
          increase(tidegate_http_requests_total{status="503"}[5m]) > 0
          unless ignoring (reason, status) tidegate_conditions{reason="paused"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} keeps answering webhooks with 503
          description: >-
            Senders that do not retry lose these events. Check the destination with
            `tidegate status`. If the source is Running, raise max_connections or ack_timeout.

  # Add each gateway's --admin address to the scrape job. TidegateDown then covers it too.
  - name: tidegate-links
    rules:
      - alert: TidegateGatewayNearLimit
        expr: |
          tidegate_gateway_connections{state="logged_in"}
            > ignoring (state) 0.9 * tidegate_gateway_max_connections
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The gateway at {{ $labels.instance }} has used 90% of its connections
          description: It refuses connections at the limit. Raise --max-connections.

      # A port scanner causes refusals for `protocol` and unfinished logins, so these are left out.
      - alert: TidegateGatewayFailing
        expr: |
          increase(tidegate_gateway_refusals_total{cause!="protocol"}[5m]) > 0
          or increase(
            tidegate_gateway_resets_total{cause=~"stalled|node_failed|link_failed"}[5m]
          ) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The gateway at {{ $labels.instance }} keeps ending connections ({{ $labels.cause }})
          description: The gateway's log names the peer and the error of each refusal and reset.

      # The cost of a link follows its bytes, which a refill or a lost gateway multiplies. The floor
      # of 100 kB/s keeps a nearly idle link from firing.
      - alert: TidegateLinkTrafficHigh
        expr: |
          rate(tidegate_cluster_sent_bytes_total[1h])
            + rate(tidegate_cluster_received_bytes_total[1h])
          > 3 * (
            rate(tidegate_cluster_sent_bytes_total[1h] offset 1d)
              + rate(tidegate_cluster_received_bytes_total[1h] offset 1d)
          ) > 100000
        for: 1h
        labels:
          severity: info
        annotations:
          summary: The traffic with cluster {{ $labels.cluster }} is over three times that of yesterday
          description: >-
            `tidegate status` shows the traffic, its compression and any backlog. Limit a mirror
            with max_bytes_per_second, or remove this alert if the link is not metered.

  # These alerts fire until an operator runs `tidegate acknowledge`.
  - name: tidegate-data-loss
    rules:
      - alert: TidegateDataSkipped
        expr: |
          tidegate_source_unacknowledged_losses{kind="skipped"} > 0
        labels:
          severity: critical
        annotations:
          summary: Source {{ $labels.source }} skipped data that it will never deliver
          description: >-
            `tidegate status` names the range. Backfill it from another copy, and run
            `tidegate acknowledge`. If retention or rotation removed it, keep upstream data longer.

      - alert: TidegateDestinationLostMessages
        expr: |
          tidegate_source_unacknowledged_losses{kind="destination"} > 0
        labels:
          severity: critical
        annotations:
          summary: A destination of source {{ $labels.source }} lost acknowledged messages
          description: >-
            `tidegate status` names the topic. Backfill it, give it durability = "persisted", and
            run `tidegate acknowledge`.

      - alert: TidegateLossSuspected
        expr: |
          tidegate_source_unacknowledged_losses{kind="suspected"} > 0
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} may have missed messages
          description: >-
            `tidegate status` says why. Compare the destination with upstream, and run
            `tidegate acknowledge`.

  # This alert fires until an operator replays or discards the letters.
  - name: tidegate-dead-letters
    rules:
      - alert: TidegateDeadLettersUnsettled
        expr: |
          tidegate_source_dead_letters > 0
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} has {{ $value }} {{ $labels.state }} dead letters
          description: >-
            These messages have not reached their topic. `tidegate dead-letters list` says why.
            Correct the routing and run `tidegate dead-letters replay`, or give them up with
            `tidegate dead-letters discard`. Expired letters can only be discarded.

  # These alerts report events, and resolve after an hour. Events are likely right after a start,
  # before the first scrape, where increase() cannot see them. So each counter is also read directly
  # while the process is young.
  - name: tidegate-undelivered-messages
    rules:
      - alert: TidegateMessagesRejected
        expr: |
          label_replace(
            increase(iggy_connector_destinations_rejected_total[1h]) > 0
            or iggy_connector_destinations_rejected_total > 0
              and on (job, instance) time() - process_start_time_seconds < 3600,
            "source", "$1", "connector_key", "(.*)"
          )
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} rejected messages ({{ $labels.reason }})
          description: >-
            The messages were dropped, dead-lettered or held, as on_admission_failure says. The log
            or `tidegate status` names the first. Correct the data, or admit the destination.

      - alert: TidegateMessagesDropped
        expr: |
          label_replace(
            increase(iggy_connector_routing_unmatched_total{action="drop"}[1h]) > 0
            or iggy_connector_routing_unmatched_total{action="drop"} > 0
              and on (job, instance) time() - process_start_time_seconds < 3600,
            "source", "$1", "connector_key", "(.*)"
          )
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} dropped messages that name no destination
          description: >-
            Correct the routing, or set a default destination. Remove this alert if
            on_missing_destination = "drop" serves as a filter.

      - alert: TidegateMessagesUndelivered
        expr: |
          increase(tidegate_message_outcomes_total{outcome!="unmatched", outcome!="lost"}[1h]) > 0
          or tidegate_message_outcomes_total{outcome!="unmatched", outcome!="lost"} > 0
            and on (job, instance) time() - process_start_time_seconds < 3600
        labels:
          severity: warning
        annotations:
          summary: Source {{ $labels.source }} has messages that were {{ $labels.outcome }}
          description: >-
            `tidegate status` prints their number and the last cause. After you have removed the
            cause, have the sender deliver them again, or run `tidegate dead-letters replay`.

      - alert: TidegateMessagesUnmatched
        expr: |
          increase(tidegate_message_outcomes_total{outcome="unmatched"}[1h]) > 0
          or tidegate_message_outcomes_total{outcome="unmatched"} > 0
            and on (job, instance) time() - process_start_time_seconds < 3600
        labels:
          severity: info
        annotations:
          summary: Source {{ $labels.source }} has messages that no routing rule matches
          description: >-
            They went to the default destination, or are held. `tidegate status` prints the last
            value. Remove this alert if the default destination is meant to take them.

  # A paused capture retains WAL too, so these alerts ignore a pause.
  - name: tidegate-replication-slots
    rules:
      - alert: TidegateSlotRetainsWal
        expr: |
          tidegate_capture_wal_retained_bytes > 10 * 2^30
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The slot of source {{ $labels.source }} retains {{ humanize1024 $value }}B of WAL
          description: >-
            Check the free space of the database. If the capture is paused or has stopped, resume
            it. If it has little lag, end the oldest open transaction in pg_stat_activity.

      - alert: TidegateSlotNearLimit
        expr: |
          tidegate_capture_wal_safe_bytes < tidegate_capture_wal_retained_bytes / 4
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The slot of source {{ $labels.source }} has used 80% of max_slot_wal_keep_size
          description: >-
            Postgres invalidates the slot at the limit, and changes are then lost. Raise
            max_slot_wal_keep_size, then remove the cause that `tidegate status` prints.

      # The estimate is absent while the slot keeps up. One large transaction can show it briefly.
      - alert: TidegateSlotLostSoon
        expr: |
          tidegate_capture_wal_headroom_seconds < 3600
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The slot of source {{ $labels.source }} reaches max_slot_wal_keep_size in about {{ humanizeDuration $value }}
          description: >-
            Postgres then invalidates the slot, and changes are lost. Resume the capture, remove
            the cause that `tidegate status` prints, or raise max_slot_wal_keep_size.

      - alert: TidegateSlotLost
        expr: |
          tidegate_capture_wal_status{status="lost"} == 1
        labels:
          severity: critical
        annotations:
          summary: Postgres has invalidated the slot of source {{ $labels.source }}
          description: >-
            The changes after the saved position are gone. Drop the slot, start the daemon with
            --accept-gap as `tidegate status` advises, and backfill the tables.

      # Only a capture has a lag in bytes.
      - alert: TidegateSlotNotMonitored
        expr: |
          tidegate_capture_lag_bytes unless tidegate_capture_wal_retained_bytes
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The WAL that source {{ $labels.source }} retains is unknown
          description: >-
            The daemon cannot query the slot, so the other alerts on it cannot fire. Check
            pg_replication_slots yourself, and restore the daemon's access to the database.
