# Alert rules for Prometheus: `rule_files: [alerts.yml]`. They expect one scrape job named `dynamo`, with an interval
# of at most a minute, so that the range of each rate spans three scrapes.
groups:
  - name: simpledynamo
    rules:
      - alert: DynamoNodeDown
        expr: up{job="dynamo"} == 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "All keys remain available, because each needs only two of its three replicas. Restart the node before another fails: dynamo start ID."

      - alert: DynamoTwoNodesDown
        expr: count(up{job="dynamo"} == 0) >= 2
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} nodes do not answer"
          description: "Keys with two replicas down are refused with -NOQUORUM until one is back."

      - alert: DynamoNotServing
        expr: dynamo_phase{phase="serving"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been starting or learning for five minutes"
          description: "A starting node waits for all other nodes. A learner copies back lost data and does not vote meanwhile; its log names the peers that it waits for. See docs/recovery.md."

      - alert: DynamoNotReady
        expr: dynamo_ready == 0 and on (instance) dynamo_phase{phase="serving"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot serve all of its ranges"
          description: "Too few replicas of some ranges are reachable and voting. The node's /ready page names them and gives the reason."

      - alert: DynamoBehind
        expr: dynamo_level == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been out of sync for ten minutes"
          description: "Replies are still correct, but the writes that the node missed have too few replicas."

      - alert: DynamoSuspected
        expr: sum by (peer) (dynamo_peer_suspected) >= 2
        for: 15s
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.peer }} is suspected by {{ $value }} peers"
          description: "The node is dead, paused, partitioned, or on an overloaded host. Its keys fail over to their next replica."

      # Only a running peer has dynamo_info, so a dead one raises no alert for each of its links.
      - alert: DynamoLinkCut
        expr: >-
          (dynamo_peer_suspected == 1 or dynamo_peer_connected == 0)
          and on (job, peer) label_replace(dynamo_info, "peer", "$1", "node", "(.+)")
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not reach node {{ $labels.peer }}, although both run"
          description: "Requests take other paths, but one more failure can stop some keys. Check the network and the peer port between both hosts, and both logs. `dynamo status` shows each link."

      - alert: DynamoRequestsFail
        expr: sum by (instance) (rate(dynamo_requests_total{outcome=~"not_applied|unknown"}[3m])) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanize }} operations per second"
          description: "not_applied: too few replicas answer, or the node is overloaded. unknown: the operation may or may not have been applied."

      # The limit is 100 ms plus six round trips of the longest link: a write takes up to three, and a bucket's bound is
      # up to twice its times. The low quantile leaves out the queues of an overload. The last bucket ends at 4.2 s.
      - alert: DynamoSlow
        expr: >-
          histogram_quantile(0.99, sum by (le, instance) (rate(dynamo_request_duration_seconds_bucket[5m])))
          > scalar(clamp_max(
          0.1 + 6 * (max(quantile_over_time(0.1, dynamo_peer_round_trip_seconds[1h])) or vector(0)), 4))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "p99 latency at {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Compare dynamo_commit_duration_seconds (the disk) with dynamo_requests_in_flight (the load) and dynamo_peer_round_trip_seconds (the network)."

      # A node at its limit alternates between overloaded and not, so the share of the time counts.
      - alert: DynamoOverloaded
        expr: avg_over_time(dynamo_overloaded[5m]) > 0.5
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is overloaded: {{ $labels.cause }}"
          description: "capacity: commands wait for admission. write limit: background work is behind at some node. Any other cause names the work that is behind at this node. `dynamo status` gives the next step. See docs/overload.md."

      - alert: DynamoClocksDiffer
        expr: abs(dynamo_peer_clock_offset_seconds) > 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the clock of node {{ $labels.peer }} is {{ $value | humanizeDuration }} ahead of that of {{ $labels.instance }}"
          description: "Keys expire by the clock of the node that answers. Nothing else depends on clocks. Synchronize them, for example with NTP."

      - alert: DynamoCertificateExpires
        expr: dynamo_certificate_expiry_time_seconds - time() < 7 * 86400
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the certificate and key files. The node reloads them within seconds."

      - alert: DynamoSlowDisk
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(dynamo_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "commits at {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: "With quorums, writes wait for two of three disks, so one slow disk is tolerated, but not two. With chains, they wait for all three."

      - alert: DynamoDiskSoonFull
        expr: (dynamo_disk_free_bytes < 2 * dynamo_disk_reserve_bytes or dynamo_disk_free_bytes < 0.1 * dynamo_disk_size_bytes) and dynamo_disk_full == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize1024 }}B are free on the disk of {{ $labels.instance }}"
          description: "Below dynamo_disk_reserve_bytes the node refuses new values. Free space on the disk, or enlarge it."

      - alert: DynamoDiskFull
        expr: dynamo_disk_full == 1
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses new values: its disk is nearly full"
          description: "Reads and deletes still work. With quorums, new values get two replicas instead of three; with chains, they are refused with -OOM. Free space on the disk; the node then catches up automatically. See docs/recovery.md."

      - alert: DynamoTwoDisksFull
        expr: count(dynamo_disk_full == 1) >= 2
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "the disks of {{ $value }} nodes are nearly full"
          description: "New values for keys with two full replicas are refused with -OOM. Free space on the disks, or delete keys."

      - alert: DynamoStoreDamaged
        expr: dynamo_damaged_stores > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has set a damaged store aside"
          description: "Check the disk. Delete store.damaged-N once the cluster is in sync, or see dynamo restore-store."

      - alert: DynamoPagesLost
        expr: dynamo_pages_lost_total > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has found a large collection whose pages no replica has"
          description: "The node's log names the key. Delete the key or restore it from a backup. The alert ends when the node restarts."

      - alert: DynamoQueueLong
        expr: dynamo_writer_queue_operations > 8192
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} operations wait for the disk of {{ $labels.instance }}"
          description: "At 16384 queued operations the node stops voting, and the other replicas decide without it."

      - alert: DynamoMessagesDropped
        expr: sum by (instance) (rate(dynamo_bridge_dropped_messages_total{reason=~"full|large"}[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops messages to its peers"
          description: "full: a peer reads too slowly (limits.peer_bytes). large: a message exceeds limits.frame_bytes. The protocol retries."

      - alert: DynamoClientsTurnedAway
        expr: rate(dynamo_client_rejections_total[5m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejects client connections"
          description: "limits.clients is reached."

      - alert: DynamoSweepBehind
        expr: dynamo_sweep_expiry_backlog_seconds > 60 or dynamo_sweep_tombstone_backlog_seconds > 600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} removes expired keys or tombstones {{ $value }} s late"
          description: "Tombstones need all replicas. If those run, raise limits.cache_bytes or add nodes."

      - alert: DynamoDeadLetters
        expr: max by (job) (dynamo_dead_letters) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} messages, timers or jobs have failed too often"
          description: "`dynamo status` names the causes. After a fix, run `dynamo dead-letters retry --all`, or drop them."

      - alert: DynamoMessageTypeInQuarantine
        expr: max by (job) (dynamo_quarantined_message_types) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "an entity's handler has crashed or hung"
          description: "`dynamo status` names the message type. After a fix, run `dynamo entities release TYPE/MESSAGE`."

      - alert: DynamoWorkflowRunsStuck
        expr: max by (job, workflow) (dynamo_workflow_runs_stuck) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} runs of {{ $labels.workflow }} wait for a fix"
          description: "`dynamo workflows list --status stuck` names the causes. The runs continue after a deploy that fixes them."

      # A node's own count jumps when it becomes a replica of the counts, so `increase` would mislead.
      - alert: DynamoWorkflowRunsFailed
        expr: >-
          max by (job, workflow) (dynamo_workflow_runs_failed_total)
          - max by (job, workflow) (max_over_time(dynamo_workflow_runs_failed_total[1h] offset 15m)) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} runs of {{ $labels.workflow }} have failed within 15 minutes"
          description: "`dynamo workflows list --status failed` names the errors. Raise the threshold for a workflow whose errors are normal outcomes."

      - alert: DynamoEntityMessagesWaiting
        expr: max by (job, entity) (min_over_time(dynamo_entity_waiting_keys[5m])) > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "messages, timers or jobs of {{ $labels.entity }} are piling up"
          description: "Delivery is too slow, or no node has the receiver's type or the job's worker. See `dynamo entities`."

      - alert: DynamoJobsWaiting
        expr: max by (job, name) (dynamo_jobs_oldest_waiting_seconds) > 300
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "jobs named {{ $labels.name }} have waited for over five minutes"
          description: "Their workers are busy or hung, or no node has their function. See `dynamo status`."

      - alert: DynamoJobsOverdue
        expr: sum by (job, name) (dynamo_jobs_overdue) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} jobs named {{ $labels.name }} run unusually long"
          description: "A service that they call may be silent. A retry policy can set a time-out."

      - alert: DynamoJobsFailing
        expr: sum by (job, name) (dynamo_jobs_failing) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} jobs named {{ $labels.name }} keep failing"
          description: "The nodes' logs have the errors. A job that uses up its tries becomes a dead letter."

      - alert: DynamoSubscriberBehind
        expr: max by (job, entity, topic) (dynamo_subscription_lag_messages) > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "a subscriber of type {{ $labels.entity }} is {{ $value }} messages behind {{ $labels.topic }}"
          description: "Its handler is too slow or fails. It loses the messages beyond the topic's retention."

      - alert: DynamoSingletonRestarts
        expr: sum by (job, actor) (increase(dynamo_singleton_events_total{event="start", cause=~"failover|restart"}[15m])) > 3
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the singleton {{ $labels.actor }} keeps restarting"
          description: "`dynamo status` lists each start and stop with its cause."

      - alert: DynamoRingChangeStalled
        expr: >-
          (max by (job) (dynamo_ring_ranges_moving) > 0 or max by (job) (dynamo_ring_waits) > 0)
          and max by (job) (changes(dynamo_ring_epoch[3m])) == 0
          and sum by (job) (increase(dynamo_ring_copied_bytes_total[3m])) == 0
        for: 7m
        labels:
          severity: warning
        annotations:
          summary: "a change of the ring has made no progress for ten minutes"
          description: "`dynamo ring status` says what the change waits for."

      # Epochs follow each other quickly, so a node is compared with the others' epoch a minute ago.
      - alert: DynamoRingEpochBehind
        expr: dynamo_ring_epoch < on (job) group_left () max by (job) (dynamo_ring_epoch offset 1m)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has had an old ring map for more than a minute"
          description: "The node does not hear its peers, or cannot store the map. See its log."

      - alert: DynamoFlowRecordsLost
        expr: rate(dynamo_flow_dropped_records_total[5m]) > 0
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} loses flow records"
          description: "The flow writer or the disk is too slow. Requests are not delayed, but their traces have gaps."
