# Rules for Prometheus, for members that it scrapes as a job whose name begins with "kvstore".
# `critical` wakes somebody, `warning` can wait until the morning. Each `runbook` is a part of this project's manual.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNoQuorum
        expr: |
          max by (namespace, job) (etcd_server_has_leader{job=~"kvstore.*"}) == 0
            or sum by (namespace, job) (up{job=~"kvstore.*"}) <= count by (namespace, job) (up{job=~"kvstore.*"}) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} takes no writes: a majority of its members is down or cut off"
          action: Start the members that are down, with their disks. Nothing is lost as long as these exist.
          runbook: docs/operations/runbook.md#a-majority-is-lost

      - alert: KvstoreNoSpace
        expr: max by (namespace, job) (etcd_debugging_server_alarms{job=~"kvstore.*", alarm_type="NOSPACE"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses puts: the quota is reached"
          action: Delete keys that nobody needs, run `kvctl compact`, then `kvctl alarm disarm`.
          runbook: docs/operations/runbook.md#nospace-the-quota-is-reached

      - alert: KvstoreCorrupt
        expr: max by (namespace, job, server_id) (etcd_debugging_server_alarms{job=~"kvstore.*", alarm_type="CORRUPT"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses all writes: the data of member {{ $labels.server_id }} differ from the others'"
          action: Run `kvctl check` to see who is wrong, and `kvctl check --repair` to give it the right data.
          runbook: docs/operations/runbook.md#a-member-is-damaged

      - alert: KvstoreNotScraped
        expr: absent(up{job=~"kvstore.*"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Prometheus finds no members of kvstore, so no other alert about them can fire
          action: See whether they run with `kvctl endpoint health`, then whether Prometheus still has a job "kvstore".
          runbook: docs/operations/runbook.md#alerts

      - alert: KvstoreMemberDown
        expr: up{job=~"kvstore.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} does not answer"
          action: Start it. If it ends again, the last line of its log says why.
          runbook: docs/operations/runbook.md#operating-a-cluster

      - alert: KvstoreMembersDisconnected
        expr: |
          count by (namespace, job, Remote) (
            etcd_network_known_peers{job=~"kvstore.*"} == 1
              unless etcd_network_active_peers == 1
              unless on (job, instance, Remote) label_replace(etcd_server_id, "Remote", "$1", "server_id", "(.+)"))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members of {{ $labels.job }} do not reach member {{ $labels.Remote }}"
          action: "`kvctl peers` shows who reaches whom: one that nobody reaches is down, else look at the network."
          runbook: docs/operations/runbook.md#who-leads-who-lags

      - alert: KvstoreMemberLags
        expr: |
          max by (namespace, job) (etcd_server_proposals_applied_total{job=~"kvstore.*"})
            - on (namespace, job) group_right () etcd_server_proposals_applied_total{job=~"kvstore.*"} > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is {{ $value }} entries behind"
          action: Compare its disk and processor with the other members'. Until it has caught up, count it as down.
          runbook: docs/operations/runbook.md#who-leads-who-lags

      - alert: KvstoreQuotaNear
        expr: |
          etcd_mvcc_db_total_size_in_bytes{job=~"kvstore.*"} / (etcd_server_quota_backend_bytes{job=~"kvstore.*"} > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota; at 100% puts are refused"
          action: Run `kvctl compact`, delete what nobody needs, or raise `quota-backend-bytes` on each member.
          runbook: docs/operations/runbook.md#nospace-the-quota-is-reached

      - alert: KvstoreDiskFills
        expr: |
          kvstore_disk_free_bytes{job=~"kvstore.*"} / kvstore_disk_size_bytes < 0.2
            or kvstore_disk_free_bytes{job=~"kvstore.*"} / kvstore_store_disk_bytes < 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} of {{ $labels.job }} fills; a member whose disk is full ends"
          action: Delete other files, never those in the data directory, and look what takes the space.
          runbook: docs/operations/runbook.md#disk-space

      - alert: KvstoreHistoryFillsDisk
        expr: (kvstore_history_disk_full_seconds{job=~"kvstore.*"} > 0) < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "History without a budget fills the disk of {{ $labels.instance }} of {{ $labels.job }} in {{ $value | humanizeDuration }}"
          action: Set a budget, such as `kvctl history budget --size 10GB`.
          runbook: docs/operations/runbook.md#disk-space

      - alert: KvstoreDiskSlow
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"kvstore.*"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 in 100 fsyncs of {{ $labels.instance }} of {{ $labels.job }} takes over {{ $value | humanizeDuration }}, and writes wait for them"
          action: See who else writes to this disk. If it is the leader's, `kvctl move-leader` to another member helps at once.
          runbook: docs/operations/runbook.md#slow-writes-and-changing-leaders

      - alert: KvstoreLeaderChanges
        expr: max by (namespace, job) (increase(etcd_server_leader_changes_seen_total{job=~"kvstore.*"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has changed its leader {{ $value | humanize }} times in 15 minutes; writes stop each time"
          action: "Look for a slow disk, a busy processor or a bad network: members lose heartbeats."
          runbook: docs/operations/runbook.md#slow-writes-and-changing-leaders

      - alert: KvstoreWritesFail
        expr: rate(etcd_server_proposals_failed_total{job=~"kvstore.*"}[15m]) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} fails {{ $value | humanize }} writes a second"
          action: Look whether there is a leader, and whether it keeps up.
          runbook: docs/operations/runbook.md#slow-writes-and-changing-leaders

      - alert: KvstoreBackupFailed
        expr: max by (namespace, job) (kvstore_tasks{job=~"kvstore.*", queue="kvstore/backup", state="dead"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} could not make a backup"
          action: "`kvctl task list --queue kvstore/backup` says why; `kvctl task retry` tries again."
          runbook: docs/operations/runbook.md#back-up-and-restore

      - alert: KvstoreClockSkew
        expr: abs(kvstore_clock_skew_seconds{job=~"kvstore.*"}) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }} off the time of the majority"
          action: Repair the time synchronization of this machine before a second clock goes wrong. `kvctl time` shows all clocks.
          runbook: docs/operations/runbook.md#wrong-clocks

      - alert: KvstoreTimeAhead
        expr: max by (namespace, job) (kvstore_cluster_time_ahead_seconds{job=~"kvstore.*"}) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The time of {{ $labels.job }} is {{ $value | humanizeDuration }} ahead of its members' clocks; changes get wrong dates, and schedules run at wrong times"
          action: Check with `kvctl time` that the clocks are right, then run `kvctl time --correct`.
          runbook: docs/operations/runbook.md#wrong-clocks

      - alert: KvstoreFilesRunOut
        expr: process_open_fds{job=~"kvstore.*"} / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has {{ $value | humanizePercentage }} of the files open that it may"
          action: Raise its limit (`LimitNOFILE` under systemd), or find the clients that open so many connections.
          runbook: docs/operations/runbook.md#alerts

      - alert: KvstoreCertificateExpires
        expr: kvstore_certificate_valid_until_seconds{job=~"kvstore.*"} - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} of {{ $labels.job }} expires in {{ $value | humanizeDuration }}; then nobody can connect"
          action: Write a new certificate and key over the old files. The member reads them without a restart.
          runbook: docs/operations/runbook.md#certificates-that-expire
