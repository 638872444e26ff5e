# Prometheus alerting rules for kvstore members. They select scrape jobs whose name starts with "kvstore".
# `critical` should page someone; `warning` can wait until morning. Each `runbook` is a section of the manual.
# Prometheus scrapes each member at a different moment, so no rule compares members' current values with each other.
groups:
  - name: kvstore
    rules:
      # Counting the members that are up would count learners. A learner also goes on reporting a leader that is gone.
      - alert: KvstoreNoQuorum
        expr: |
          count by (namespace, job) (up{job=~"kvstore.*"})
            unless on (namespace, job) (etcd_server_has_leader{job=~"kvstore.*"} == 1 unless etcd_server_is_learner == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} cannot accept writes: a majority of its members is down or unreachable"
          action: "Start the members that are down. No data is lost as long as their disks exist."
          runbook: docs/operations/troubleshooting.md#a-majority-is-lost

      - alert: KvstoreNoSpace
        expr: max by (namespace, job) (etcd_debugging_server_alarms{job=~"kvstore.*", alarm_type="NOSPACE"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} rejects puts: the storage quota is reached"
          action: "Delete unneeded keys, run `kvctl compact`, then `kvctl alarm disarm`."
          runbook: docs/operations/troubleshooting.md#nospace-the-quota-is-reached

      - alert: KvstoreDataDisputed
        expr: max by (namespace, job) (etcd_debugging_server_alarms{job=~"kvstore.*", alarm_type="CORRUPT", server_id="0"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The members of {{ $labels.job }} have different data, and no majority agrees"
          action: "Start the members that are down. If none is, run `kvctl check`, and name the good member with `kvctl check --repair --from NAME`."
          runbook: docs/operations/troubleshooting.md#no-majority-agrees

      - alert: KvstoreCorrupt
        expr: max by (namespace, job, server_id) (etcd_debugging_server_alarms{job=~"kvstore.*", alarm_type="CORRUPT", server_id!="0"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The data of member {{ $labels.server_id }} of {{ $labels.job }} is corrupt"
          action: "Run `kvctl check` to find the corrupt member, and `kvctl check --repair` to repair it."
          runbook: docs/operations/troubleshooting.md#a-member-is-corrupt

      - alert: KvstoreNotScraped
        expr: absent(up{job=~"kvstore.*"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no kvstore members, so no other kvstore alert can fire"
          action: "Check the members with `kvctl endpoint health`, then check that Prometheus has a job named kvstore."
          runbook: docs/operations/monitoring.md#alerts

      - alert: KvstoreMemberNotScraped
        expr: |
          min by (namespace, job) (sum by (namespace, job, instance) (etcd_network_known_peers{job=~"kvstore.*"}))
            > count by (namespace, job) (up{job=~"kvstore.*"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} members but fewer targets, so some members raise no alerts"
          action: "Make each member of `kvctl member list` a target of this job, including the learners."
          runbook: docs/operations/monitoring.md#alerts

      - alert: KvstoreScrapedRarely
        expr: max by (namespace, job) (count_over_time(up{job=~"kvstore.*"}[20m])) < 18
        for: 40m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is scraped less than once a minute, so other alerts may not fire"
          action: "Set `scrape_interval` and `evaluation_interval` to 1m or less."
          runbook: docs/operations/monitoring.md#alerts

      - alert: KvstoreMemberDown
        expr: up{job=~"kvstore.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is unreachable"
          action: "Start the member. If it exits again, the last line of its log says why."
          runbook: docs/operations/troubleshooting.md#a-member-is-down

      - alert: KvstoreMembersDisconnected
        expr: |
          count by (namespace, job, Remote) (
            etcd_network_known_peers{job=~"kvstore.*"} == 1
              unless etcd_network_active_peers == 1
              unless on (job, instance, Remote) label_replace(etcd_server_id, "Remote", "$1", "server_id", "(.+)"))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members of {{ $labels.job }} cannot reach member {{ $labels.Remote }}"
          action: "Run `kvctl peers`. If no member reaches it, it is down. Otherwise, check the network."
          runbook: docs/operations/monitoring.md#cluster-status

      - alert: KvstoreTooFewVoters
        expr: max by (namespace, job) (kvstore_voters_wanted{job=~"kvstore.*"} - kvstore_voters) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} voters fewer than it wants, so it survives fewer failures"
          action: "Run `kvctl peers`, which says why a learner is not promoted. If there is none, add a member."
          runbook: docs/operations/membership.md#set-the-number-of-voters

      # A minute ago is before the member's last scrape. With longer scrape intervals, that holds after each scrape.
      - alert: KvstoreMemberLags
        expr: |
          max by (namespace, job) (etcd_server_proposals_applied_total{job=~"kvstore.*"} offset 1m)
            - on (namespace, job) group_right () etcd_server_proposals_applied_total{job=~"kvstore.*"} > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} lacks {{ $value }} log entries that another member had applied a minute ago"
          action: "Compare its disk and CPU load with the other members'. Treat it as down until it has caught up."
          runbook: docs/operations/troubleshooting.md#a-member-is-slow-or-stalled

      - alert: KvstoreQuotaNear
        expr: |
          etcd_mvcc_db_total_size_in_bytes{job=~"kvstore.*"} / (etcd_server_quota_backend_bytes{job=~"kvstore.*"} > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota; puts are rejected at 100%"
          action: "Run `kvctl compact`, delete unneeded keys, or raise `quota-backend-bytes` on every member."
          runbook: docs/operations/troubleshooting.md#nospace-the-quota-is-reached

      - alert: KvstoreDiskFills
        expr: |
          kvstore_disk_free_bytes{job=~"kvstore.*"} / kvstore_disk_size_bytes < 0.2
            or kvstore_disk_free_bytes{job=~"kvstore.*"} / kvstore_store_disk_bytes < 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} of {{ $labels.job }} is filling up; the member exits when it is full"
          action: "Find what uses the space. Delete other files, but never those in the data directory."
          runbook: docs/operations/troubleshooting.md#the-disk-is-full

      - alert: KvstoreHistoryFillsDisk
        expr: (kvstore_history_disk_full_seconds{job=~"kvstore.*"} > 0) < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "History that is never pruned will fill the disk of {{ $labels.instance }} of {{ $labels.job }} in {{ $value | humanizeDuration }}"
          action: "Set a retention policy, such as `kvctl history retention --size 10GB`. For kept prefixes, enlarge the disk."
          runbook: docs/operations/troubleshooting.md#the-disk-is-full

      # A leaderless member is left to KvstoreNoQuorum and KvstoreMembersDisconnected.
      - alert: KvstoreMemberUnfit
        expr: max by (namespace, job, instance) (kvstore_member_unfit{job=~"kvstore.*", condition!="leaderless"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is much slower than the other members, or makes no progress"
          action: "`kvctl peers` gives the reason. Check the member's disk and network before another member fails."
          runbook: docs/operations/troubleshooting.md#a-member-is-slow-or-stalled

      - alert: KvstoreDiskSlow
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"kvstore.*"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 fsync latency of {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }}, which delays writes"
          action: "Check what else writes to this disk. If the member is the leader, `kvctl move-leader` helps at once."
          runbook: docs/operations/troubleshooting.md#slow-writes-and-leader-changes

      # Each restart may change the leader once. `increase` extrapolates, so three changes are more than 3.
      - alert: KvstoreLeaderChanges
        expr: |
          max by (namespace, job) (increase(etcd_server_leader_changes_seen_total{job=~"kvstore.*"}[15m]))
            >= 4 + sum by (namespace, job) (time() - process_start_time_seconds{job=~"kvstore.*"} < bool 15 * 60)
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} has changed {{ $value | humanize }} times in 15 minutes; each change pauses writes"
          action: "Members are missing heartbeats. Look for a slow disk, a busy CPU or a network problem."
          runbook: docs/operations/troubleshooting.md#slow-writes-and-leader-changes

      # The range is shorter than `for`, or the writes that one failover loses would be enough.
      - alert: KvstoreWritesFail
        expr: rate(etcd_server_proposals_failed_total{job=~"kvstore.*"}[5m]) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} writes per second are failing on {{ $labels.instance }} of {{ $labels.job }}"
          action: "Check that there is a leader and that it is not overloaded."
          runbook: docs/operations/troubleshooting.md#slow-writes-and-leader-changes

      - alert: KvstoreBackupFailed
        expr: max by (namespace, job) (kvstore_tasks{job=~"kvstore.*", queue="kvstore/backup", state="dead"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.job }} has failed"
          action: >-
            Find the cause with `kvctl task list --queue kvstore/backup`, and take a backup.
            Then clear this alert with `kvctl task dismiss --queue kvstore/backup --all`.
          runbook: docs/operations/backup-restore.md#schedule-backups

      - alert: KvstoreDeadLetters
        expr: max by (namespace, job, queue) (kvstore_tasks{job=~"kvstore.*", queue!="kvstore/backup", state="dead"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} of {{ $labels.job }} has {{ $value }} dead letters"
          action: "Find the cause with `kvctl task list --queue {{ $labels.queue }}`, then retry or dismiss them."
          runbook: docs/operations/monitoring.md#alerts

      - alert: KvstoreBackupCronJobFailed  # these metrics are those of kube-state-metrics
        expr: >-
          kube_cronjob_status_last_schedule_time{cronjob=~"kvstore.*-backup"}
          unless kube_cronjob_status_last_schedule_time <= kube_cronjob_status_last_successful_time
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "The CronJob {{ $labels.cronjob }} in {{ $labels.namespace }} has not completed its last backup"
          action: "Find the cause in the log of its newest job."
          runbook: docs/operations/kubernetes.md#backups

      - alert: KvstoreSubscriptionGap
        expr: max by (namespace, job, subscription) (delta(kvstore_subscription_gaps_total{job=~"kvstore.*"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The subscription {{ $labels.subscription }} of {{ $labels.job }} has lost unread messages to the retention policy"
          action: "Start or speed up its consumers, and repair what the missed messages would have done. Delete the subscription if it is no longer used."
          runbook: docs/operations/monitoring.md#subscriptions-that-fall-behind

      - alert: KvstoreSubscriptionHoldsHistory
        expr: max by (namespace, job) (kvstore_history_unread_bytes{job=~"kvstore.*"} / (kvstore_history_unread_limit_bytes > 0)) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A subscription of {{ $labels.job }} has used {{ $value | humanizePercentage }} of the history that is kept for unread messages; beyond that its publishers are refused, or it loses changes of ordinary keys"
          action: "Find it with `kvctl subscription list`, then start its consumers, delete it, or raise `kvctl history retention --unread-size`."
          runbook: docs/operations/monitoring.md#subscriptions-that-fall-behind

      - alert: KvstoreProducersRefused
        expr: sum by (namespace, job) (increase(kvstore_reserve_refusals_total{job=~"kvstore.*"}[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses tasks or messages, because its store is nearly full or a subscription has too many unread messages"
          action: "The log names the queue, topic or subscription. Drain or limit it, or raise `quota-backend-bytes` on every member."
          runbook: docs/operations/space.md#the-last-of-the-store

      - alert: KvstorePrefixQuotaNear
        expr: max by (namespace, job, prefix, resource) (kvstore_prefix_quota_used{job=~"kvstore.*"} / kvstore_prefix_quota_limit) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The prefix {{ $labels.prefix }} of {{ $labels.job }} has used {{ $value | humanizePercentage }} of its quota of {{ $labels.resource }}; at the limit, writes that add to it are refused"
          action: "Delete keys or tasks under the prefix, drain its backlog, or raise the limit with `kvctl quota set`."
          runbook: docs/operations/quotas.md#prefixes

      - alert: KvstoreOverloaded
        expr: kvstore_overloaded{job=~"kvstore.*"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded, and most waiting calls are from the user '{{ $labels.user }}'"
          action: "Find the client's address in the member's log under `this member is overloaded`. Slow the client down, or give the members more CPU time."
          runbook: docs/operations/overload.md#when-the-alert-fires

      - alert: KvstoreClientRateLimited
        expr: sum by (namespace, job, user) (rate(kvstore_rate_limited_requests_total{job=~"kvstore.*"}[5m])) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} refuses {{ $value | humanize }} requests a second of the user '{{ $labels.user }}', which exceeds its rate"
          action: "Find the client's address in the members' logs under `a client exceeds its request rate`. Fix the client, or raise the limit with `kvctl quota set`."
          runbook: docs/operations/quotas.md#requests-a-second

      - alert: KvstoreLogShippingLags
        expr: >-
          kvstore_log_shipping_lag_seconds{job=~"kvstore.*"} > 60
          or kvstore_log_shipping_heartbeat_refused{job=~"kvstore.*"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The log that {{ $labels.instance }} of {{ $labels.job }} ships lacks {{ if gt $value 1.0 }}the writes of the last {{ $value | humanizeDuration }}, so a restore would lose them{{ else }}its heartbeat, so a restore may prefer a copy of the cluster{{ end }}"
          action: "Find the cause in the members' logs under `could not ship the log`. Check the backup store, its credentials and its free space."
          runbook: docs/operations/disaster-recovery.md#ship-the-log

      - alert: KvstoreBackupCorrupt
        expr: max by (job) (kvstore_log_shipping_corrupt_files{job=~"kvstore.*"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} backup files of {{ $labels.job }} are corrupt"
          action: "The members replace what the newest state needs. Check the store, then run `kvctl backup verify --delete-corrupt DESTINATION`."
          runbook: docs/operations/disaster-recovery.md#verify-the-files

      - alert: KvstoreAuditEventsDropped
        expr: increase(kvstore_audit_events_dropped_total{job=~"kvstore.*"}[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has dropped audit events, so some requests are not on record"
          action: "Free the disk of `--audit-log`, or restart the program that reads it. The member's log gives the cause."
          runbook: docs/operations/audit-log.md#if-the-stream-cannot-be-written

      - alert: KvstoreAuditFailing
        expr: kvstore_audit_failing{job=~"kvstore.*"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot write its audit stream, so it refuses requests or will soon drop events"
          action: "Free the disk of `--audit-log`, or restart the program that reads it. The member's log gives the cause."
          runbook: docs/operations/audit-log.md#if-the-stream-cannot-be-written

      - alert: KvstoreClockSkew
        expr: abs(kvstore_clock_skew_seconds{job=~"kvstore.*"}) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} of {{ $labels.job }} differs from the majority's by {{ $value | humanizeDuration }}"
          action: "Fix this machine's time synchronization before a second clock fails. `kvctl time` shows all clocks."
          runbook: docs/operations/troubleshooting.md#wrong-clocks

      - alert: KvstoreTimeAhead
        expr: max by (namespace, job) (kvstore_cluster_time_ahead_seconds{job=~"kvstore.*"}) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster time of {{ $labels.job }} is {{ $value | humanizeDuration }} ahead of its members' clocks, so timestamps and schedules are wrong"
          action: "Check the clocks with `kvctl time`, then run `kvctl time --correct`."
          runbook: docs/operations/troubleshooting.md#wrong-clocks

      - alert: KvstoreTimeBehind
        expr: -min by (namespace, job) (kvstore_cluster_time_ahead_seconds{job=~"kvstore.*"}) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster time of {{ $labels.job }} is {{ $value | humanizeDuration }} behind its members' clocks, so tasks and schedules start late"
          action: "Check the clocks with `kvctl time`, then run `kvctl time --correct`."
          runbook: docs/operations/troubleshooting.md#wrong-clocks

      - alert: KvstoreFilesRunOut
        expr: process_open_fds{job=~"kvstore.*"} / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} uses {{ $value | humanizePercentage }} of its file descriptors; the member may exit when they run out"
          action: "Raise the limit (`LimitNOFILE` under systemd), or find the clients that open too many connections."
          runbook: docs/operations/troubleshooting.md#too-many-open-files

      - alert: KvstoreCertificateExpires
        expr: kvstore_certificate_valid_until_seconds{job=~"kvstore.*"} - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} of {{ $labels.job }} expires in {{ $value | humanizeDuration }}; new connections will then fail"
          action: "Replace the certificate and key files, or remove a retired CA from the CA file. The member reloads them without a restart."
          runbook: docs/operations/security.md#renew-certificates
