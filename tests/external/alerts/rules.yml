# Unit tests of docs/operations/alerts.yml, for `promtool test rules`. `run` replaces RULES by that file, and
# EVALUATE and SCRAPE by the intervals. They differ by a second, because real evaluations and scrapes never coincide:
# a range of one interval holds only one sample. Series change uniformly, so each test holds for every interval.
rule_files: [RULES]
evaluation_interval: EVALUATE
tests:
  - name: a ring that is well raises nothing
    interval: SCRAPE
    input_series:
      - { series: 'up{job="dynamo", instance="a"}', values: '1x200' }
      - { series: 'up{job="dynamo", instance="b"}', values: '1x200' }
      - { series: 'dynamo_phase{phase="serving", instance="a"}', values: '1x200' }
      - { series: 'dynamo_ready{instance="a"}', values: '1x200' }
      - { series: 'dynamo_level{instance="a"}', values: '1x200' }
      - { series: 'dynamo_peer_suspected{peer="5554", instance="a"}', values: '0x200' }
      - { series: 'dynamo_peer_clock_offset_seconds{peer="5554", instance="a"}', values: '-0.4x200' }
      - { series: 'dynamo_certificate_expiry_time_seconds{instance="a"}', values: '2592000x200' }
      - { series: 'dynamo_requests_total{outcome="ok", instance="a"}', values: '0+900x200' }
      - { series: 'dynamo_requests_total{outcome="error", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_requests_total{outcome="not_applied", instance="a"}', values: '7x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.001", instance="a"}', values: '0+900x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="+Inf", instance="a"}', values: '0+900x200' }
      - { series: 'dynamo_commit_duration_seconds_bucket{le="0.001", instance="a"}', values: '0+900x200' }
      - { series: 'dynamo_commit_duration_seconds_bucket{le="+Inf", instance="a"}', values: '0+900x200' }
      - { series: 'dynamo_disk_size_bytes{instance="a"}', values: '100e9x200' }
      - { series: 'dynamo_disk_free_bytes{instance="a"}', values: '20e9x200' }
      - { series: 'dynamo_disk_reserve_bytes{instance="a"}', values: '1e9x200' }
      - { series: 'dynamo_disk_full{instance="a"}', values: '0x200' }
      - { series: 'dynamo_writer_queue_operations{instance="a"}', values: '30x200' }
      - { series: 'dynamo_bridge_dropped_messages_total{reason="unconnected", instance="a"}', values: '0+5x200' }
      - { series: 'dynamo_client_rejections_total{instance="a"}', values: '3x200' }
      - { series: 'dynamo_flow_dropped_records_total{instance="a"}', values: '3x200' }
    promql_expr_test:
      - { eval_time: 45m, expr: 'count_over_time(ALERTS[45m])', exp_samples: [] }

  - name: what is wrong all the time raises its alert
    interval: SCRAPE
    input_series:
      - { series: 'up{job="dynamo", instance="a"}', values: '0x200' }
      - { series: 'up{job="dynamo", instance="b"}', values: '0x200' }
      - { series: 'dynamo_phase{phase="serving", instance="a"}', values: '0x200' }
      - { series: 'dynamo_phase{phase="serving", instance="b"}', values: '1x200' }
      - { series: 'dynamo_ready{instance="b"}', values: '0x200' }
      - { series: 'dynamo_level{instance="a"}', values: '0x200' }
      - { series: 'dynamo_peer_suspected{peer="5554", instance="a"}', values: '1x200' }
      - { series: 'dynamo_peer_suspected{peer="5554", instance="b"}', values: '1x200' }
      - { series: 'dynamo_peer_clock_offset_seconds{peer="5554", instance="b"}', values: '-7200x200' }
      - { series: 'dynamo_certificate_expiry_time_seconds{instance="b"}', values: '86400x200' }
      - { series: 'dynamo_requests_total{outcome="unknown", instance="a"}', values: '0+1x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.1", instance="a"}', values: '0x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.2", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="+Inf", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_commit_duration_seconds_bucket{le="0.25", instance="a"}', values: '0x200' }
      - { series: 'dynamo_commit_duration_seconds_bucket{le="0.5", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_commit_duration_seconds_bucket{le="+Inf", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_disk_size_bytes{instance="a"}', values: '5e9x200' }
      - { series: 'dynamo_disk_free_bytes{instance="a"}', values: '1.9e9x200' }
      - { series: 'dynamo_disk_reserve_bytes{instance="a"}', values: '1e9x200' }
      - { series: 'dynamo_disk_full{instance="a"}', values: '0x200' }
      - { series: 'dynamo_disk_full{instance="b"}', values: '1x200' }
      - { series: 'dynamo_disk_full{instance="c"}', values: '1x200' }
      - { series: 'dynamo_damaged_stores{instance="c"}', values: '1x200' }
      - { series: 'dynamo_pages_lost_total{instance="c"}', values: '1x200' }
      - { series: 'dynamo_writer_queue_operations{instance="a"}', values: '9000x200' }
      - { series: 'dynamo_bridge_dropped_messages_total{reason="full", instance="a"}', values: '0+1x200' }
      - { series: 'dynamo_client_rejections_total{instance="a"}', values: '0+1x200' }
      - { series: 'dynamo_flow_dropped_records_total{instance="a"}', values: '0+1x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoNodeDown"}', value: 1 }
          - { labels: '{alertname="DynamoTwoNodesDown"}', value: 1 }
          - { labels: '{alertname="DynamoNotServing"}', value: 1 }
          - { labels: '{alertname="DynamoNotReady"}', value: 1 }
          - { labels: '{alertname="DynamoBehind"}', value: 1 }
          - { labels: '{alertname="DynamoSuspected"}', value: 1 }
          - { labels: '{alertname="DynamoRequestsFail"}', value: 1 }
          - { labels: '{alertname="DynamoSlow"}', value: 1 }
          - { labels: '{alertname="DynamoSlowDisk"}', value: 1 }
          - { labels: '{alertname="DynamoDiskSoonFull"}', value: 1 }
          - { labels: '{alertname="DynamoDiskFull"}', value: 1 }
          - { labels: '{alertname="DynamoTwoDisksFull"}', value: 1 }
          - { labels: '{alertname="DynamoStoreDamaged"}', value: 1 }
          - { labels: '{alertname="DynamoPagesLost"}', value: 1 }
          - { labels: '{alertname="DynamoQueueLong"}', value: 1 }
          - { labels: '{alertname="DynamoMessagesDropped"}', value: 1 }
          - { labels: '{alertname="DynamoClocksDiffer"}', value: 1 }
          - { labels: '{alertname="DynamoCertificateExpires"}', value: 1 }
          - { labels: '{alertname="DynamoClientsTurnedAway"}', value: 1 }
          - { labels: '{alertname="DynamoFlowRecordsLost"}', value: 1 }
      # The alert must fire early enough to be useful.
      - eval_time: 6m
        expr: 'group by (alertname) (ALERTS{alertstate="firing", severity="critical"})'
        exp_samples:
          - { labels: '{alertname="DynamoTwoNodesDown"}', value: 1 }
          - { labels: '{alertname="DynamoTwoDisksFull"}', value: 1 }
          - { labels: '{alertname="DynamoPagesLost"}', value: 1 }
          - { labels: '{alertname="DynamoRequestsFail"}', value: 1 }

  - name: requests that failed in one moment wake nobody
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_requests_total{outcome="not_applied", instance="a"}', values: '0x20 50x180' }
    promql_expr_test:
      - { eval_time: 45m, expr: 'count_over_time(ALERTS{alertstate="firing"}[45m])', exp_samples: [] }

  - name: three round trips between distant nodes are not slow
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_peer_round_trip_seconds{instance="a", peer="2"}', values: '0.001x200' }
      - { series: 'dynamo_peer_round_trip_seconds{instance="b", peer="3"}', values: '0.09x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.262144", instance="a"}', values: '0x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.524288", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="+Inf", instance="a"}', values: '0+9x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples: []

  - name: distant nodes can be slow too
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_peer_round_trip_seconds{instance="a", peer="2"}', values: '0.001x200' }
      - { series: 'dynamo_peer_round_trip_seconds{instance="b", peer="3"}', values: '0.09x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.524288", instance="a"}', values: '0x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="1.048576", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="+Inf", instance="a"}', values: '0+9x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoSlow"}', value: 1 }

  - name: queues at the peers do not raise the limit on latency
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_peer_round_trip_seconds{instance="a", peer="2"}', values: '0.001x200' }
      - { series: 'dynamo_peer_round_trip_seconds{instance="b", peer="3"}', values: '0.001x11 0.2x189' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.262144", instance="a"}', values: '0x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="0.524288", instance="a"}', values: '0+9x200' }
      - { series: 'dynamo_request_duration_seconds_bucket{le="+Inf", instance="a"}', values: '0+9x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoSlow"}', value: 1 }

  - name: a cut link between running nodes raises an alert, but a dead peer or a short cut does not
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_info{job="dynamo", instance="a", node="1"}', values: '1x200' }
      - { series: 'dynamo_info{job="dynamo", instance="b", node="2"}', values: '1x200' }
      - { series: 'dynamo_info{job="dynamo", instance="c", node="3"}', values: '1x200' }
      - { series: 'dynamo_info{job="dynamo", instance="d", node="4"}', values: '1x3 stale' }
      - { series: 'dynamo_peer_suspected{job="dynamo", instance="a", peer="2"}', values: '1x200' }
      - { series: 'dynamo_peer_connected{job="dynamo", instance="a", peer="2"}', values: '1x3 0x197' }
      - { series: 'dynamo_peer_connected{job="dynamo", instance="b", peer="1"}', values: '0x200' }
      - { series: 'dynamo_peer_suspected{job="dynamo", instance="a", peer="3"}', values: '0x9 1 0x190' }
      - { series: 'dynamo_peer_connected{job="dynamo", instance="a", peer="3"}', values: '1x200' }
      - { series: 'dynamo_peer_suspected{job="dynamo", instance="a", peer="4"}', values: '0x3 1x197' }
      - { series: 'dynamo_peer_connected{job="dynamo", instance="a", peer="4"}', values: '1x3 0x197' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname, instance, peer) (count_over_time(ALERTS{alertstate="firing"}[20m]))'
        exp_samples:
          - { labels: '{alertname="DynamoLinkCut", instance="a", peer="2"}', value: 1 }
          - { labels: '{alertname="DynamoLinkCut", instance="b", peer="1"}', value: 1 }

  - name: a large disk warns long before its reserve is touched
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_disk_size_bytes{instance="a"}', values: '1000e9x200' }
      - { series: 'dynamo_disk_free_bytes{instance="a"}', values: '90e9x200' }
      - { series: 'dynamo_disk_reserve_bytes{instance="a"}', values: '1e9x200' }
      - { series: 'dynamo_disk_full{instance="a"}', values: '0x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoDiskSoonFull"}', value: 1 }

  - name: each backlog of a service raises its alert, and a busy one does not
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_jobs_oldest_waiting_seconds{job="dynamo", name="a"}', values: '900x200' }
      - { series: 'dynamo_jobs_oldest_waiting_seconds{job="dynamo", name="b"}', values: '20x200' }
      - { series: 'dynamo_jobs_overdue{job="dynamo", name="a"}', values: '1x200' }
      - { series: 'dynamo_jobs_overdue{job="dynamo", name="b"}', values: '0x200' }
      - { series: 'dynamo_jobs_failing{job="dynamo", name="a"}', values: '50x200' }
      - { series: 'dynamo_jobs_failing{job="dynamo", name="b"}', values: '2x200' }
      - { series: 'dynamo_subscription_lag_messages{job="dynamo", entity="a", topic="t"}', values: '800x200' }
      - { series: 'dynamo_subscription_lag_messages{job="dynamo", entity="b", topic="t"}', values: '9x200' }
      - { series: 'dynamo_singleton_events_total{job="dynamo", actor="a", event="start", cause="failover"}', values: '0+1x200' }
      - { series: 'dynamo_singleton_events_total{job="dynamo", actor="b", event="start", cause="handover"}', values: '0+1x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoJobsWaiting"}', value: 1 }
          - { labels: '{alertname="DynamoJobsOverdue"}', value: 1 }
          - { labels: '{alertname="DynamoJobsFailing"}', value: 1 }
          - { labels: '{alertname="DynamoSubscriberBehind"}', value: 1 }
          - { labels: '{alertname="DynamoSingletonRestarts"}', value: 1 }

  - name: only a lasting backlog of the sweep raises an alert
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_sweep_expiry_backlog_seconds{job="dynamo", instance="a"}', values: '90x200' }
      - { series: 'dynamo_sweep_expiry_backlog_seconds{job="dynamo", instance="b"}', values: '90 0x200' }
      - { series: 'dynamo_sweep_tombstone_backlog_seconds{job="dynamo", instance="c"}', values: '900x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoSweepBehind"}', value: 2 }

  - name: only a lasting overload raises an alert, which names its cause
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_overloaded{cause="capacity", instance="a"}', values: '1x200' }
      - { series: 'dynamo_overloaded{cause="expiry", instance="a"}', values: '0x200' }
      - { series: 'dynamo_overloaded{cause="capacity", instance="burst"}', values: '0x9 1 1 0x190' }
      - { series: 'dynamo_overloaded{cause="expiry", instance="with-gaps"}', values: '1x8 0 1x8 0 1x8 0 1x8 0 1x8 0 1x8 0 1x8 0 1x8 0 1x8 0' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname, instance, cause) (count_over_time(ALERTS{alertstate="firing"}[20m]))'
        exp_samples:
          - { labels: '{alertname="DynamoOverloaded", instance="a", cause="capacity"}', value: 1 }
          - { labels: '{alertname="DynamoOverloaded", instance="with-gaps", cause="expiry"}', value: 1 }
      - eval_time: 20m
        expr: 'ALERTS{alertstate="pending"}'
        exp_samples: []

  - name: entities that are well raise nothing
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_dead_letters{job="dynamo", instance="a"}', values: '0x200' }
      - { series: 'dynamo_quarantined_message_types{job="dynamo", instance="a"}', values: '0x200' }
      - { series: 'dynamo_entity_waiting_keys{job="dynamo", entity="order", instance="a"}', values: '20x200' }
    promql_expr_test:
      - { eval_time: 45m, expr: 'count_over_time(ALERTS{alertstate="firing"}[45m])', exp_samples: [] }

  - name: one replica's report of entity faults is enough
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_dead_letters{job="dynamo", instance="a"}', values: '3x200' }
      - { series: 'dynamo_dead_letters{job="dynamo", instance="b"}', values: '0x200' }
      - { series: 'dynamo_quarantined_message_types{job="dynamo", instance="a"}', values: '1x200' }
      - { series: 'dynamo_entity_waiting_keys{job="dynamo", entity="order", instance="a"}', values: '500x200' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoDeadLetters"}', value: 1 }
          - { labels: '{alertname="DynamoMessageTypeInQuarantine"}', value: 1 }
          - { labels: '{alertname="DynamoEntityMessagesWaiting"}', value: 1 }

  - name: stuck runs and new failures are reported, but not old ones that move to another replica
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_workflow_runs_stuck{job="dynamo", workflow="broken", instance="a"}', values: '2x200' }
      - { series: 'dynamo_workflow_runs_stuck{job="dynamo", workflow="broken", instance="b"}', values: '0x200' }
      - { series: 'dynamo_workflow_runs_stuck{job="dynamo", workflow="moved", instance="a"}', values: '0x200' }
      - { series: 'dynamo_workflow_runs_failed_total{job="dynamo", workflow="broken", instance="a"}', values: '0x20 1x180' }
      - { series: 'dynamo_workflow_runs_failed_total{job="dynamo", workflow="moved", instance="a"}', values: '7x20 0x180' }
      - { series: 'dynamo_workflow_runs_failed_total{job="dynamo", workflow="moved", instance="b"}', values: '0x22 7x178' }
    promql_expr_test:
      - eval_time: 45m
        expr: 'group by (alertname, workflow) (count_over_time(ALERTS{alertstate="firing"}[45m]))'
        exp_samples:
          - { labels: '{alertname="DynamoWorkflowRunsStuck", workflow="broken"}', value: 1 }
          - { labels: '{alertname="DynamoWorkflowRunsFailed", workflow="broken"}', value: 1 }
      - { eval_time: 45m, expr: 'ALERTS{alertname="DynamoWorkflowRunsFailed"}', exp_samples: [] }

  - name: a ring change that makes progress raises nothing
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_ring_epoch{job="steps", instance="a"}', values: '3+5x200' }
      - { series: 'dynamo_ring_epoch{job="steps", instance="b"}', values: '1+5x200' }
      - { series: 'dynamo_ring_ranges_moving{job="steps", instance="a", phase="joint"}', values: '4x200' }
      - { series: 'dynamo_ring_copied_bytes_total{job="steps", instance="a"}', values: '0x200' }
      - { series: 'dynamo_ring_epoch{job="bytes", instance="a"}', values: '3x200' }
      - { series: 'dynamo_ring_ranges_moving{job="bytes", instance="a", phase="copying"}', values: '4x200' }
      - { series: 'dynamo_ring_copied_bytes_total{job="bytes", instance="a"}', values: '0+1000x200' }
      - { series: 'dynamo_ring_epoch{job="rest", instance="a"}', values: '3x200' }
      - { series: 'dynamo_ring_ranges_moving{job="rest", instance="a", phase="copying"}', values: '0x200' }
      - { series: 'dynamo_ring_copied_bytes_total{job="rest", instance="a"}', values: '9x200' }
    promql_expr_test:
      - { eval_time: 45m, expr: 'count_over_time(ALERTS{alertstate="firing"}[45m])', exp_samples: [] }

  - name: a stalled ring change and an old map are reported
    interval: SCRAPE
    input_series:
      - { series: 'dynamo_ring_epoch{job="dynamo", instance="a"}', values: '7x200' }
      - { series: 'dynamo_ring_epoch{job="dynamo", instance="b"}', values: '5x200' }
      - { series: 'dynamo_ring_ranges_moving{job="dynamo", instance="a", phase="planned"}', values: '4x200' }
      - { series: 'dynamo_ring_copied_bytes_total{job="dynamo", instance="a"}', values: '9x200' }
    promql_expr_test:
      - eval_time: 5m
        expr: 'group by (alertname, instance) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoRingEpochBehind", instance="b"}', value: 1 }
      - eval_time: 20m
        expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - { labels: '{alertname="DynamoRingChangeStalled"}', value: 1 }
          - { labels: '{alertname="DynamoRingEpochBehind"}', value: 1 }
