# Prometheus alert rules for `dlock exporter`. Adjust the times to your jobs. Leave out the locks that are held for good, such as those of
# leaders and services, as in: dlock_store_longest_hold_seconds{group!~"scheduler|leader/.*"}
#
# A failed read or scrape has no series of locks. last_over_time keeps their alerts firing until the alerts about the outage take over.
groups:
  - name: dlock
    rules:
      - alert: DlockHeldTooLong
        expr: last_over_time(dlock_store_longest_hold_seconds[10m]) > 30 * 60
        labels: { severity: warning }
        annotations:
          summary: "A lock of the group {{ $labels.group }} has been held for {{ $value | humanizeDuration }}"
          description: "The metric dlock_store_hold_seconds and `dlock ls` name the key and its holder."
      - alert: DlockAwaitedTooLong
        expr: last_over_time(dlock_store_longest_wait_seconds[10m]) > 10 * 60
        labels: { severity: warning }
        annotations:
          summary: "A client has waited for a lock of the group {{ $labels.group }} for {{ $value | humanizeDuration }}"
          description: "The metric dlock_store_wait_seconds names the key, and `dlock show KEY` its holder."
      - alert: DlockJobOverdue
        expr: last_over_time(dlock_store_job_overdue_seconds[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The job {{ $labels.key }} has been overdue for {{ $value | humanizeDuration }}"
          description: "`dlock jobs` shows its last runs. If the job no longer exists, run `dlock forget KEY`."
      - alert: DlockJobMissed
        expr: last_over_time(dlock_store_job_missed[10m]) > 0
        # A replica that starts now still makes up for the run.
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "No machine has started the job {{ $labels.key }} at its last scheduled time"
          description: "Check its scheduler. `dlock jobs KEY` shows the time. If the job no longer exists, run `dlock forget KEY`."
      - alert: DlockJobFailed
        expr: last_over_time(dlock_store_job_last_run_failed[10m]) > 0
        # Another machine may still succeed.
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last run of the job {{ $labels.key }} has failed"
          description: >-
            `dlock jobs KEY` shows its last runs, and `dlock retry KEY` repeats it, unless its line has `overlap`.
            The alert ends with the next success, or with `dlock forget KEY`.
      - alert: DlockShardsOwnerless
        expr: last_over_time(dlock_store_fleet_ownerless_shards[10m]) > 0
        # The shards of a crashed replica move after its TTL.
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No replica works on {{ $value }} of the shards {{ $labels.key }}"
          description: "`dlock shards KEY` names them, and the replica that should own them."
      - alert: DlockShardsFailing
        expr: last_over_time(dlock_store_fleet_failing_shards[10m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The work keeps failing for {{ $value }} of the shards {{ $labels.key }}"
          description: "`dlock shards KEY` names them, and the replicas whose logs have the errors."
      - alert: DlockFleetVanished
        # Leave out the fleets that stop on purpose, for example with {key!="nightly"}.
        # The series end if the exporter restarts. Unless it can't read the store, that also means no replica.
        expr: >-
          max_over_time(dlock_store_fleet_replicas[1d]) > 0
          unless last_over_time(dlock_store_fleet_replicas[10m]) > 0
          and on (job, instance) max_over_time(dlock_store_up[10m]) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The shards {{ $labels.key }} have no replica"
          description: "Start the replicas again. If you have removed them on purpose, silence this alert for a day."
      - alert: DlockStoreDown
        expr: dlock_store_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The exporter {{ $labels.instance }} can't read its store"
          description: "The exporter's log and `dlock doctor` name the cause."
      - alert: DlockUnreadableLocks
        expr: last_over_time(dlock_store_unreadable_locks[10m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The store of {{ $labels.instance }} has locks or jobs that nobody can use"
          description: "Their data is damaged, or has a newer format. `dlock ls` and `dlock jobs` name them."
      - alert: DlockSearchUnfinished
        expr: dlock_store_complete_timestamp_seconds == 0
        for: 8m
        labels: { severity: warning }
        annotations:
          summary: "The exporter {{ $labels.instance }} has not yet found all locks among the other keys of its store"
          description: "Alerts about the missing locks can't fire. Give the locks a prefix, or a database of their own."
      - alert: DlockExporterDown
        expr: up == 0 and on (job, instance) present_over_time(dlock_store_up[1d])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus can't scrape the exporter {{ $labels.instance }}"
          description: "No other alert about its locks can fire."
