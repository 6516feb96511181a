# Run it with: promtool test rules alerts-test.yml
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'dlock_store_longest_hold_seconds{group="invoices/*"}', values: "0+60x40" }
      - { series: 'dlock_store_longest_wait_seconds{group="invoices/*"}', values: "0+60x8 0x32" }
      - { series: 'dlock_store_unreadable_locks{instance="a"}', values: "0x34 1x6" }
      - { series: 'dlock_store_up{job="locks",instance="a"}', values: "1x10 0 1x29" }
      - { series: 'up{job="another",instance="b"}', values: "0x40" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 11m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="DlockHeldTooLong"}', value: 1 }
          - { labels: '{alertname="DlockUnreadableLocks"}', value: 1 }
  # A gap resolves no alert, but the first good value does.
  - interval: 1m
    input_series:
      - { series: 'dlock_store_longest_hold_seconds{group="a"}', values: "9000x9 stale _x5 0" }
      - { series: 'dlock_store_longest_wait_seconds{group="a"}', values: "9000x9 stale _x5 0" }
      - { series: 'dlock_store_job_overdue_seconds{key="a"}', values: "9000x9 stale _x5 0" }
      - { series: 'dlock_store_unreadable_locks{instance="a"}', values: "1x9 stale _x5 0" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 10m, exp_samples: [{ labels: "{}", value: 4 }] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 15m, exp_samples: [{ labels: "{}", value: 4 }] }
      - { expr: "ALERTS", eval_time: 16m, exp_samples: [] }
  # A search that outlasts such a gap has an alert of its own.
  - interval: 1m
    input_series:
      - { series: 'dlock_store_complete_timestamp_seconds{instance="a"}', values: "0x10 1800000000" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 9m, exp_samples: [{ labels: "{}", value: 1 }] }
      - { expr: "ALERTS", eval_time: 11m, exp_samples: [] }
  # A failure is reported unless another attempt succeeds soon.
  - interval: 1m
    input_series:
      - { series: 'dlock_store_job_last_run_failed{key="retried"}', values: "0 1 1 0x10" }
      - { series: 'dlock_store_job_last_run_failed{key="given-up"}', values: "0 1x12" }
    promql_expr_test:
      - expr: 'count by (alertname, key) (ALERTS{alertstate="firing"})'
        eval_time: 7m
        exp_samples: [{ labels: '{alertname="DlockJobFailed",key="given-up"}', value: 1 }]
  # A missed run is reported unless a machine starts it late, and also during a gap.
  - interval: 1m
    input_series:
      - { series: 'dlock_store_job_missed{key="late"}', values: "0 1 0x10" }
      - { series: 'dlock_store_job_missed{key="missed"}', values: "0 1x3 stale _x4 0" }
    promql_expr_test:
      - expr: 'count by (alertname, key) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="DlockJobMissed",key="missed"}', value: 1 }]
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 8m, exp_samples: [{ labels: "{}", value: 1 }] }
      - { expr: "ALERTS", eval_time: 10m, exp_samples: [] }
  # A crash, a deployment and a short failure raise no alert about shards. Lasting trouble does, also during a gap.
  - interval: 1m
    input_series:
      - { series: 'dlock_store_up{instance="a"}', values: "1x20" }
      - { series: 'dlock_store_fleet_replicas{instance="a",key="healthy"}', values: "3 4 3 4 0 0 3x14" }
      - { series: 'dlock_store_fleet_ownerless_shards{instance="a",key="healthy"}', values: "0 16 2 0 16 0x15" }
      - { series: 'dlock_store_fleet_failing_shards{instance="a",key="healthy"}', values: "0 64 64 0x17" }
      - { series: 'dlock_store_fleet_ownerless_shards{instance="a",key="bad"}', values: "0 21x7 stale _x4 0x6" }
      - { series: 'dlock_store_fleet_failing_shards{instance="a",key="bad"}', values: "0 1x7 stale _x4 0x6" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - expr: 'count by (alertname, key) (count_over_time(ALERTS{alertstate="firing"}[20m]))'
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="DlockShardsOwnerless",key="bad"}', value: 1 }
          - { labels: '{alertname="DlockShardsFailing",key="bad"}', value: 1 }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 12m, exp_samples: [{ labels: "{}", value: 2 }] }
      - { expr: "ALERTS", eval_time: 15m, exp_samples: [] }
  # A fleet has vanished even if a restarted exporter no longer knows it, but not if the store is down.
  - interval: 1m
    input_series:
      - { series: 'dlock_store_up{instance="a"}', values: "1x40" }
      - { series: 'dlock_store_fleet_replicas{instance="a",key="dead"}', values: "3 0x29 3x9" }
      - { series: 'dlock_store_fleet_replicas{instance="a",key="forgotten"}', values: "3 stale _x29 3x9" }
      - { series: 'dlock_store_up{instance="b"}', values: "1 0x29 1x9" }
      - { series: 'dlock_store_fleet_replicas{instance="b",key="unknown"}', values: "3 stale _x29 3x9" }
    promql_expr_test:
      - expr: 'count by (key) (ALERTS{alertname="DlockFleetVanished",alertstate="firing"})'
        eval_time: 7m
        exp_samples: [{ labels: '{key="dead"}', value: 1 }]
      - expr: 'count by (key) (ALERTS{alertname="DlockFleetVanished"})'
        eval_time: 30m
        exp_samples: [{ labels: '{key="dead"}', value: 1 }, { labels: '{key="forgotten"}', value: 1 }]
      - { expr: "ALERTS", eval_time: 32m, exp_samples: [] }
