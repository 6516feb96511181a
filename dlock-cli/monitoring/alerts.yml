# Prometheus alert rules for `dlock exporter`. Adjust the times to your jobs. Leave out the locks that are held for good, such as those of
# leaders and services, as in: dlock_store_longest_hold_seconds{group!~"scheduler|leader/.*"}
groups:
  - name: dlock
    rules:
      - alert: DlockHeldTooLong
        expr: dlock_store_longest_hold_seconds > 30 * 60
        labels: { severity: warning }
        annotations:
          summary: "A lock of the group {{ $labels.group }} has been held for {{ $value | humanizeDuration }}"
          description: "The metric dlock_store_hold_seconds and `dlock ls` name the key and its holder."
      - alert: DlockAwaitedTooLong
        expr: dlock_store_longest_wait_seconds > 10 * 60
        labels: { severity: warning }
        annotations:
          summary: "A client has waited for a lock of the group {{ $labels.group }} for {{ $value | humanizeDuration }}"
          description: "The metric dlock_store_wait_seconds names the key, and `dlock show KEY` its holder."
      - alert: DlockStoreDown
        expr: dlock_store_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The exporter {{ $labels.instance }} can't read its store"
          description: "The exporter's log and `dlock doctor` name the cause."
      - alert: DlockUnreadableLocks
        expr: dlock_store_unreadable_locks > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The store of {{ $labels.instance }} has locks that nobody can acquire"
          description: "Their data is damaged, or has a newer format. `dlock ls` names them."
      - alert: DlockExporterDown
        expr: up == 0 and on (job, instance) present_over_time(dlock_store_up[1d])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus can't scrape the exporter {{ $labels.instance }}"
          description: "No other alert about its locks can fire."
