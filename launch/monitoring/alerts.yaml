# Alerting rules. List this file under rule_files in the Prometheus configuration.
# docs/operating/monitoring.md gives the remedy for each alert.
groups:
  - name: zkv
    rules:
      - record: zkv:firing
        expr: max without (alertstate, severity) (ALERTS{alertname=~"Zkv.+", alertstate="firing"})
      # These alerts keep firing, because their condition cannot be observed: zkv-web or the manager is down or has just
      # started, or some queues cannot be read.
      - record: zkv:held
        expr: |
          zkv:firing and on (job, instance) (
            min_over_time(up[90s]) == 0
            or min_over_time(zkv_manager_up[90s]) == 0
            or changes(zkv_manager_starts_total[2m]) > 0)
          or zkv:firing{alertname=~"ZkvJobsWaiting|Zkv.*DeadLetters"} and on (job, instance) zkv_queues_up == 0
      - record: zkv:unevictable:ratio
        expr: zkv_memory_unevictable_bytes / (zkv_memory_limit_bytes > 0)

      # A target counts if its job is named zkv, or if it has exported zkv's metrics in the last week.
      - alert: ZkvNotWatched
        expr: |
          (up == 0 and on (job, instance) (up{job="zkv"} or last_over_time(zkv_manager_up[1w])))
          or on () absent(zkv_manager_up)
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "zkv-web is not being scraped."}
      - alert: ZkvNoManager
        expr: |
          zkv_manager_up == 0
          or ignoring (alertname) (zkv:firing{alertname="ZkvNoManager"} and on (job, instance) up == 0)
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "No manager is responding, so failed nodes are not replaced."}
      - alert: ZkvNoStandby
        expr: zkv_problem{kind="no_standby"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvNoStandby"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "No standby manager is responding. Start one."}
      - alert: ZkvManagerWaiting
        expr: zkv_problem{kind="manager_waiting"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvManagerWaiting"}
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "The manager cannot change the map until more nodes respond. See zkv status."}
      - alert: ZkvNotFormed
        expr: zkv_health{state="forming"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvNotFormed"}
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "The cluster serves nothing until all its nodes have joined."}
      - alert: ZkvSlowStart
        expr: zkv_shards{state="starting"} > 0 or ignoring (alertname) zkv:held{alertname="ZkvSlowStart"}
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "Shards are not served until their nodes have started. See zkv status."}
      - alert: ZkvShardsLost
        expr: zkv_shards{state="lost"} > 0 or ignoring (alertname) zkv:held{alertname="ZkvShardsLost"}
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "Shards have no copy that is up. zkv status shows which nodes held them."}
      - alert: ZkvShardsWithheld
        expr: zkv_shards{state="withheld"} > 0 or ignoring (alertname) zkv:held{alertname="ZkvShardsWithheld"}
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Shards are not served, because the placement file assigns them to no node."}
      - alert: ZkvPlacementIgnored
        expr: zkv_problem{kind="placement_file"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvPlacementIgnored"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The placement file is invalid or unreadable. zkv status says why."}
      - alert: ZkvMapDiverged
        expr: zkv_problem{kind="diverged"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvMapDiverged"}
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Nodes hold data that the manager's map does not account for. See zkv status."}
      - alert: ZkvTimeDiffersFromDate
        expr: zkv_problem{kind="time_offset"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvTimeDiffersFromDate"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Cluster time differs from the date on the manager's machine. See zkv status."}
      - alert: ZkvForeignNodes
        expr: zkv_problem{kind="foreign_nodes"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvForeignNodes"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Nodes of another cluster are waiting at this manager's address. See zkv status."}
      - alert: ZkvUpgradeUnfinished
        expr: zkv_problem{kind="mixed_versions"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvUpgradeUnfinished"}
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "The manager and the nodes run different versions. Finish the upgrade."}
      # A node that was restarted at once may replay its WAL for 15 minutes.
      - alert: ZkvNodeDown
        expr: |
          zkv_node_up == 0
          unless on (job, instance, node) (zkv_node_unreachable == 1 or zkv_node_diverged == 1)
          unless on (job, instance, node) (zkv_node_replaying == 1
            and on (job, instance) zkv_shards{state="starting"} > 0)
          unless on (job, instance, node) (zkv_node_replaying == 1
            and on (job, instance, node) max_over_time(zkv_node_up[15m]) == 1
            unless on (job, instance, node) zkv:firing{alertname="ZkvNodeDown"})
          or ignoring (alertname) zkv:held{alertname="ZkvNodeDown"}
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} on {{ $labels.host }} is not sending heartbeats."}
      # The metric has gaps, because the manager readmits the node from time to time.
      - alert: ZkvNodeUnreachable
        expr: |
          max_over_time(zkv_node_unreachable[2m]) == 1
          or ignoring (alertname) zkv:held{alertname="ZkvNodeUnreachable"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Clients or other nodes cannot reach {{ $labels.node }}. See zkv status."}
      # In a rolling upgrade, each node comes back only once.
      - alert: ZkvFlapping
        expr: |
          (increase(zkv_takeovers_total[15m]) > 5 and on (job, instance) increase(zkv_node_joins_total[15m]) > 1.5
            or max without (node) (changes(zkv_node_joins_total[15m])) > 5)
          unless on (job, instance) max_over_time(zkv_node_unreachable[15m]) == 1
          or changes(zkv_manager_starts_total[15m]) > 5
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "Nodes or managers are failing repeatedly. See zkv admin events."}
      - alert: ZkvCopiesMissing
        expr: |
          zkv_shards{state="short"} > ignoring (state) group_left ()
            sum without (state) (zkv_shards{state=~"lost|starting"})
          unless on (job, instance) (rate(zkv_filled_bytes_total[5m]) > 0 and on (job, instance)
            delta(zkv_shards{state="short"}[10m]) < 0)
          or ignoring (alertname) zkv:held{alertname="ZkvCopiesMissing"}
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Shards lack a copy. Add a node."}
      - alert: ZkvCopiesNotSpread
        expr: zkv_problem{kind="not_spread"} == 1 or ignoring (alertname) zkv:held{alertname="ZkvCopiesNotSpread"}
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "One host or zone has all copies of some shards. See zkv status."}
      - alert: ZkvShardsStalled
        expr: zkv_stalled_shards{cause!~"sync|read"} > 0 or ignoring (alertname) zkv:held{alertname="ZkvShardsStalled"}
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "A stall ({{ $labels.cause }}) of {{ $labels.node }} blocks shards. See zkv status."}
      - alert: ZkvCallsStalled
        expr: |
          zkv_stall_seconds{cause!~"sync|read"} > 0 unless zkv_stalled_shards > 0
          or ignoring (alertname) zkv:held{alertname="ZkvCallsStalled"}
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "A stall ({{ $labels.cause }}) of {{ $labels.node }} can delay calls. See zkv status."}
      - alert: ZkvDiskStalled
        expr: zkv_stall_seconds{cause=~"sync|read"} > 0 or ignoring (alertname) zkv:held{alertname="ZkvDiskStalled"}
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.node }} hangs or is slow. Recent writes may not be durable."}
      # A hung disk raises the alert above. A node whose disk has failed exits, and counts as down.
      - alert: ZkvDiskTrouble
        expr: |
          zkv_disk_trouble{state!="hung"} == 1
          or ignoring (alertname) zkv:held{alertname="ZkvDiskTrouble"}
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.node }} is in state {{ $labels.state }}. See zkv status."}
      - alert: ZkvCommitsSlow
        expr: |
          histogram_quantile(0.99, rate(zkv_commit_duration_seconds_bucket[5m])) > 0.2
          unless on (job, instance) zkv_stall_seconds > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Writes at {{ $labels.node }} are waiting for a replica or a disk. See zkv admin slow."}
      # A node is full at 0.9 of its limit. The alert stays while it is about that full, even if clients give up.
      # A node below 0.7 refuses only writes that are too large for it.
      - alert: ZkvWritesRefused
        expr: |
          label_replace(
            zkv_thin_shards > 0 unless on (job, instance, node) zkv_disk_trouble == 1, "reason", "thin", "", "")
          or label_replace(
            zkv:unevictable:ratio > 0.9
            or (zkv:unevictable:ratio > 0.87 and on (job, instance, node) zkv:firing{reason="no_room"})
            or (increase(zkv_memory_refusals_total[5m]) > 0 and zkv_memory_bytes / (zkv_memory_limit_bytes > 0) > 0.7
              unless on (job, instance, node) max_over_time(zkv_disk_trouble[6m]) == 1),
            "reason", "no_room", "", "")
          or ignoring (alertname) zkv:held{alertname="ZkvWritesRefused"}
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} is refusing writes: {{ $labels.reason }}."}
      - alert: ZkvMemoryShort
        expr: |
          (zkv:unevictable:ratio > 0.8 or min_over_time(zkv_memory_bytes[10m]) / (zkv_memory_limit_bytes > 0) > 1)
          unless on (job, instance, node) zkv:firing{reason="no_room"}
          or ignoring (alertname) zkv:held{alertname="ZkvMemoryShort"}
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} is running out of memory. Delete keys or add a node."}
      - alert: ZkvQuotaReached
        expr: |
          zkv_namespace_full == 1 or max_over_time(zkv_namespace_refusing[5m]) == 1
          or ignoring (alertname) zkv:held{alertname="ZkvQuotaReached"}
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The namespace {{ $labels.namespace }} has reached its quota."}
      - alert: ZkvJobsWaiting
        expr: zkv_queue_oldest_ready_seconds > 3600 or ignoring (alertname) zkv:held{alertname="ZkvJobsWaiting"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A job of the queue {{ $labels.queue }} has waited for an hour. Check its workers."}
      - alert: ZkvDeadLetters
        expr: zkv_queue_dead_letters > 0 or ignoring (alertname) zkv:held{alertname="ZkvDeadLetters"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The queue {{ $labels.queue }} has dead letters. See zkv queue dead."}
      - alert: ZkvGroupDeadLetters
        expr: zkv_group_dead_letters > 0 or ignoring (alertname) zkv:held{alertname="ZkvGroupDeadLetters"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The group {{ $labels.group }} of {{ $labels.stream }} has dead letters. See zkv queue."}
      - alert: ZkvGroupLosesEntries
        expr: delta(zkv_group_trimmed_entries{stream!=""}[15m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.stream }} has removed entries that {{ $labels.group }} had not handled."}
      - alert: ZkvBackupOverdue
        expr: zkv_backup_overdue == 1 or ignoring (alertname) zkv:held{alertname="ZkvBackupOverdue"}
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "The schedule {{ $labels.schedule }} has no recent good backup. See zkv status."}
      - alert: ZkvBackupFailed
        expr: |
          zkv_backup_failed == 1 unless ignoring (alertname) zkv:firing{alertname="ZkvBackupOverdue"}
          or ignoring (alertname) zkv:held{alertname="ZkvBackupFailed"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The last backup of the schedule {{ $labels.schedule }} failed. zkv status says why."}
      - alert: ZkvBackupShrank
        expr: zkv_backup_protected_files > 0 or ignoring (alertname) zkv:held{alertname="ZkvBackupShrank"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The cluster has lost data or shrunk since a backup. zkv status names that backup."}
