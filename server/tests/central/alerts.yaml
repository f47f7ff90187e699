# Tests of the alerts of the library and of the chart, for `promtool test rules`. The series have one value a minute.
rule_files:
  - ../../../examples/kubernetes/alerts.yaml
  - ../../chart/alerts.yaml
evaluation_interval: 1m
tests:
  - name: a node is in a crash loop from minute 10 to 30, and is never scraped
    interval: 1m
    input_series:
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="a"}
        values: 0+0x9 0+7x20 140+0x30
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="b"}
        values: 0+0x9 0+14x20 280+0x30
    promql_expr_test: &fires_and_ends
      - expr: count by (alertname) (ALERTS{alertname=~".*OwnerTimeouts", alertstate="firing"})
        eval_time: 23m
        exp_samples:
          - { labels: '{alertname="PeerlimitOwnerTimeouts"}', value: 1 }
          - { labels: '{alertname="PeerlimitServerOwnerTimeouts"}', value: 1 }
      - expr: ALERTS{alertname=~".*OwnerTimeouts"}
        eval_time: 36m
        exp_samples: []

  - name: a node loses packets in the same minutes, so each node has a few timeouts
    interval: 1m
    input_series:
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="a"}
        values: 0+0x9 0+1x20 20+0x30
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="b"}
        values: 0+0x9 0+1x20 20+0x30
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="c"}
        values: 0+0x9 0+1x20 20+0x30
    promql_expr_test: *fires_and_ends

  - name: a node crashes once under heavy load, and restarts
    interval: 1m
    input_series:
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="a"}
        values: 0+0x9 4000 9000+0x50
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="b"}
        values: 30+0x9 stale 0+0x50
    promql_expr_test: &never_fires
      - expr: count_over_time(ALERTS{alertname=~".*OwnerTimeouts", alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []

  - name: a deploy takes twenty minutes, and some hand-overs are late
    interval: 1m
    input_series:
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="a"}
        values: 50+0x9 51 51 52 52 53 53 54 54 55 55 stale
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="b"}
        values: 20+0x19 21 21 22 22 23 23 24 24 25 25 stale
      - series: peerlimit_owner_timeouts_total{job="peerlimit", instance="c"}
        values: _x10 0 40+0x50
    promql_expr_test: *never_fires

  - name: a canary has other rules from minute 10 to 40, beside another service and a quick rollout
    interval: 1m
    input_series:
      - series: peerlimit_rules_fingerprint{job="api", instance="a"}
        values: 7+0x60
      - series: peerlimit_rules_fingerprint{job="api", instance="canary"}
        values: _x10 9+0x30 stale
      - series: peerlimit_rules_fingerprint{job="shop", instance="b"}
        values: 3+0x15 4+0x45
      - series: peerlimit_rules_fingerprint{job="shop", instance="c"}
        values: 3+0x22 4+0x38
    promql_expr_test:
      - expr: count by (job) (count_over_time(ALERTS{alertname="PeerlimitRulesDiffer", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples:
          - { labels: '{job="api"}', value: 1 }
