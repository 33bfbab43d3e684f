# Alerting rules. List this file under rule_files in the Prometheus configuration.
groups:
  - name: zkv
    rules:
      - alert: ZkvShardsLost
        expr: zkv_shards{state="lost"} > 0
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} shards have no copy that is up. zkv status shows which nodes held them."}
      - alert: ZkvShardsStalled
        expr: zkv_stalled_shards > 0
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "A stall ({{ $labels.cause }}) of {{ $labels.node }} blocks shards. See zkv status."}
      - alert: ZkvDiskStalled
        expr: zkv_stall_seconds{cause=~"sync|read"} > 0
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.node }} hangs or is slow. Recent writes may not be durable."}
      - alert: ZkvCallsStalled
        expr: zkv_stall_seconds{cause!~"sync|read"} > 0 unless zkv_stalled_shards > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "A stall ({{ $labels.cause }}) of {{ $labels.node }} can delay calls. See zkv status."}
      - alert: ZkvSlowStart
        expr: zkv_shards{state="starting"} > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} shards are not served until their nodes have started. See zkv status."}
      - alert: ZkvNoManager
        expr: zkv_manager_up == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "No manager is responding, so failed nodes are not replaced."}
      - alert: ZkvNotWatched
        expr: absent(zkv_manager_up)
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "zkv-web is not being scraped."}
      - alert: ZkvNodeDown
        expr: zkv_node_up == 0
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} on {{ $labels.host }} is not sending heartbeats."}
      - alert: ZkvCopiesMissing
        expr: zkv_shards{state="short"} > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} shards lack a copy. Add a node."}
      - alert: ZkvWritesRefused
        expr: rate(zkv_refusals_total{reason=~"no_room|thin"}[5m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} is refusing writes: {{ $labels.reason }}."}
      - alert: ZkvDiskTrouble
        expr: zkv_disk_trouble == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.node }} is in state {{ $labels.state }}. See zkv status."}
      - alert: ZkvMemoryShort
        expr: zkv_memory_bytes / (zkv_memory_limit_bytes > 0) > 0.9 unless rate(zkv_evicted_keys_total[1h]) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} is nearly full. That is normal with --overflow disk."}
      - alert: ZkvQuotaReached
        expr: zkv_namespace_refusing == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The namespace {{ $labels.namespace }} refuses writes at its quota."}
      - alert: ZkvFlapping
        expr: increase(zkv_takeovers_total[15m]) > 5
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "Nodes are failing repeatedly. See zkv admin events."}
      - alert: ZkvCommitsSlow
        expr: histogram_quantile(0.99, rate(zkv_commit_duration_seconds_bucket[5m])) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Writes at {{ $labels.node }} are waiting for a backup or a disk. See zkv admin slow."}
      - alert: ZkvJobsWaiting
        expr: zkv_queue_oldest_ready_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A job of the queue {{ $labels.queue }} has waited for an hour. Check its workers."}
      - alert: ZkvDeadLetters
        expr: zkv_queue_dead_letters > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The queue {{ $labels.queue }} has {{ $value }} dead letters. See zkv queue dead."}
      - alert: ZkvGroupDeadLetters
        expr: zkv_group_dead_letters > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The group {{ $labels.group }} of {{ $labels.stream }} has dead letters. See zkv queue."}
      - alert: ZkvGroupLosesEntries
        expr: delta(zkv_group_trimmed_entries{stream!=""}[15m]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.stream }} has removed entries that {{ $labels.group }} had not handled."}
      - alert: ZkvBackupOverdue
        expr: zkv_backup_overdue == 1
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "The schedule {{ $labels.schedule }} has no recent good backup. See zkv status."}
      - alert: ZkvBackupFailed
        expr: zkv_backup_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The last backup of the schedule {{ $labels.schedule }} failed. zkv status says why."}
      - alert: ZkvBackupShrank
        expr: zkv_backup_protected_files > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The cluster has lost data or shrunk since a backup. zkv status names that backup."}
