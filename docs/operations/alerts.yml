# Alert rules for Prometheus: `rule_files: [alerts.yml]`. They expect one scrape job named `dynamo`, and a scrape a
# minute or more often: a range of a rate has room for three.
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
          description: "Every key is still served while one node is gone; of a key's three nodes two are needed. Bring it back before another fails: dynamo start ID."

      - alert: DynamoTwoNodesDown
        expr: count(up{job="dynamo"} == 0) >= 2
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} nodes do not answer"
          description: "Keys that two of them hold are refused with -NOQUORUM until one is back."

      - alert: DynamoNotServing
        expr: dynamo_phase{phase="serving"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} starts or learns for five minutes"
          description: "Starting: it waits for all other nodes. Learning: it copies back what it lost, and does not vote meanwhile; its log says from whom it waits."

      - alert: DynamoNotReady
        expr: dynamo_ready == 0 and on (instance) dynamo_phase{phase="serving"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot serve all of its ranges"
          description: "Too few of the nodes that share them answer this one and vote. Its /ready says which, and why."

      - alert: DynamoBehind
        expr: dynamo_level == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has not caught up for ten minutes"
          description: "It answers correctly, but what it missed is on fewer nodes than it should be."

      - alert: DynamoSuspected
        expr: sum by (peer) (dynamo_peer_suspected) >= 2
        for: 15s
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.peer }} is silent to {{ $value }} others"
          description: "Dead, paused, cut off, or its machine starves. Its keys go to their next replica."

      - alert: DynamoRequestsFail
        expr: sum by (instance) (rate(dynamo_requests_total{outcome=~"not_applied|unknown"}[3m])) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanize }} operations a second"
          description: "not_applied: too few replicas answer, or too much waits. unknown: applied or not, nobody knows."

      - alert: DynamoSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(dynamo_request_duration_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "one in a hundred operations at {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}"
          description: "Compare dynamo_commit_duration_seconds (the disk) with dynamo_requests_in_flight (the load)."

      - alert: DynamoClocksDiffer
        expr: abs(dynamo_peer_clock_offset_seconds) > 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the clock of node {{ $labels.peer }} is {{ $value | humanizeDuration }} ahead of that of {{ $labels.instance }}"
          description: "Keys expire by the clock of the node that answers. Nothing else depends on clocks. Set them, best by a time server."

      - alert: DynamoCertificateExpires
        expr: dynamo_certificate_expiry_time_seconds - time() < 7 * 86400
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the file of the certificate and that of its key. The node reads them within seconds."

      - alert: DynamoSlowDisk
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(dynamo_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "commits at {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: "Writes wait for two of three disks, so one slow disk is borne; two are not."

      - alert: DynamoDiskSoonFull
        expr: (dynamo_disk_free_bytes < 2 * dynamo_disk_reserve_bytes or dynamo_disk_free_bytes < 0.1 * dynamo_disk_size_bytes) and dynamo_disk_full == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize1024 }}B are free on the disk of {{ $labels.instance }}"
          description: "Below dynamo_disk_reserve_bytes the node takes no new values. Free room on the disk, or make it larger."

      - alert: DynamoDiskFull
        expr: dynamo_disk_full == 1
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} takes no new values: its disk is nearly full"
          description: "It reads and deletes. New values are on two nodes instead of three, with chains they are refused with -OOM. Free room on the disk; the node goes on by itself and copies what it missed."

      - alert: DynamoTwoDisksFull
        expr: count(dynamo_disk_full == 1) >= 2
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "the disks of {{ $value }} nodes are nearly full"
          description: "New values of keys that two of them hold are refused with -OOM. Free room on the disks, or delete keys."

      - alert: DynamoStoreDamaged
        expr: dynamo_damaged_stores > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has set a damaged store aside"
          description: "Check the disk. Delete store.damaged-N once the cluster is in sync, or see dynamo restore-store."

      - alert: DynamoQueueLong
        expr: dynamo_writer_queue_operations > 8192
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} operations wait for the disk of {{ $labels.instance }}"
          description: "At 16384 the node gives no vote and the others decide without it."

      - alert: DynamoMessagesDropped
        expr: sum by (instance) (rate(dynamo_bridge_dropped_messages_total{reason=~"full|large"}[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops messages to its peers"
          description: "full: a peer reads too slowly (limits.peer_bytes). large: a message exceeds limits.frame_bytes. The protocol asks again."

      - alert: DynamoClientsTurnedAway
        expr: rate(dynamo_client_rejections_total[5m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} turns clients away"
          description: "limits.clients is reached."

      - alert: DynamoFlowRecordsLost
        expr: rate(dynamo_flow_dropped_records_total[5m]) > 0
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} loses flow records"
          description: "Their writer or the disk is too slow. Requests do not wait for it; their pictures have gaps."
