# Alerts for one cluster of servers, as a rule file of Prometheus. The chart replaces the selector of the job.
# The guide's page "Troubleshooting" has the remedy for each alert.
groups:
  - name: peerlimit-server
    rules:
      - alert: PeerlimitServerDown
        expr: absent(peerlimit_ready{job="peerlimit"} == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "no instance is ready, so proxies admit or refuse all requests"
      - alert: PeerlimitServerProblem
        expr: peerlimit_problems{job="peerlimit"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has the problem {{ $labels.problem }}; its log and `status` have the remedy"
      - alert: PeerlimitServerAllWaiting
        expr: min(peerlimit_problems{job="peerlimit", problem="no_counts"}) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "all instances wait for counts, so the Service may have no pod; their logs name the cause and the override"
      - alert: PeerlimitServerIsolated
        expr: peerlimit_isolated{job="peerlimit"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach its peers, and admits the whole quota on its own"
      - alert: PeerlimitServerSplit
        expr: peerlimit_members{job="peerlimit"} < scalar(count(peerlimit_members{job="peerlimit"}))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} lacks some peers, so each part of the cluster admits the whole quota"
      - alert: PeerlimitServerSyncFailing
        expr: peerlimit_sync_failing{job="peerlimit"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot sync with its peers; open the gossip port for TCP too"
      - alert: PeerlimitServerOverloaded
        expr: peerlimit_overloaded{job="peerlimit"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "updates wait on {{ $labels.instance }} ({{ $labels.cause }}), so clients may exceed their limits"
          description: >-
            budget: raise PEERLIMIT_DATAGRAM_BUDGET. no_summing: upgrade all instances and turn summing on.
            cpu: give the pods more CPU.
      - alert: PeerlimitServerDiscoveryFailing
        expr: peerlimit_failing_discoverers{job="peerlimit"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "DNS fails on {{ $labels.instance }}, so it may not find its peers"
      - alert: PeerlimitServerMismatchedPeers
        expr: peerlimit_mismatched_peers{job="peerlimit"} > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} shares no limits with some peers; give all instances the same digest secret"
      - alert: PeerlimitServerClockSkew
        expr: peerlimit_clock_skew_seconds{job="peerlimit"} > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and {{ $labels.peer }} have different clocks, and may count in different windows"
      - alert: PeerlimitServerTimeZonesDiffer
        expr: peerlimit_time_zones_differ{job="peerlimit"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} and some peers have different time zone rules, and each group admits the whole quota"
      - alert: PeerlimitServerShortOfMemory
        expr: peerlimit_short_of_memory{job="peerlimit"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no room for all counts, so some are wrong; raise the memory for counts"
      - alert: PeerlimitServerPartialMerge
        expr: increase(peerlimit_partial_merges_total{job="peerlimit"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not add up all counts after a partition; raise the memory for counts"
      # The timeouts of one crash leave the range before `for` has passed. The threshold ignores the few of a long deploy.
      - alert: PeerlimitServerOwnerTimeouts
        expr: sum(increase(peerlimit_owner_timeouts_total{job="peerlimit"}[5m])) > 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "exact limits keep missing their timeout; an instance may be in a crash loop, or lose packets"
          description: To find the cause, see "Owners keep timing out" on the guide's page "Troubleshooting".
      - alert: PeerlimitServerExactTrouble
        expr: peerlimit_exact_trouble{job="peerlimit"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "exact limits on {{ $labels.instance }} cannot keep their promise: {{ $labels.cause }}"
      - alert: PeerlimitServerSnapshotOld
        expr: peerlimit_snapshot_age_seconds{job="peerlimit"} > 300
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has saved no snapshot for five minutes; check its disk"
      - alert: PeerlimitServerSnapshotRejected
        expr: peerlimit_snapshot_rejected{job="peerlimit"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has started without its snapshot, and may lack counts"
      - alert: PeerlimitServerRulesStale
        expr: peerlimit_server_rules_stale{job="peerlimit"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the rule files of {{ $labels.instance }} are invalid, or their disk hangs; it keeps the old rules, and new instances cannot start"
      - alert: PeerlimitServerRulesDiffer
        expr: min(peerlimit_server_rules_fingerprint{job="peerlimit"}) != max(peerlimit_server_rules_fingerprint{job="peerlimit"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the instances enforce different rules"
      - alert: PeerlimitServerUndecided
        expr: sum by (outcome) (rate(peerlimit_server_requests_total{job="peerlimit", outcome=~"invalid|unknown_domain"}[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "requests may pass without a limit: {{ $labels.outcome }}"
      - alert: PeerlimitServerCredentialsStale
        expr: peerlimit_server_credentials_stale{job="peerlimit"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the {{ $labels.kind }} files of the {{ $labels.port }} port on {{ $labels.instance }} are invalid, or their disk hangs; new instances cannot start"
      - alert: PeerlimitServerCertificateExpiring
        expr: peerlimit_server_certificate_expiry_timestamp_seconds{job="peerlimit"} - time() < 6 * 3600
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "the certificate of the {{ $labels.port }} port on {{ $labels.instance }} has less than six hours left"
      - alert: PeerlimitServerAuthorityExpiring
        expr: peerlimit_server_authority_expiry_timestamp_seconds{job="peerlimit"} - time() < 3 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "an authority ({{ $labels.kind }}) of the {{ $labels.port }} port on {{ $labels.instance }} has less than three days left"
      - alert: PeerlimitServerHandshakesFailing
        expr: rate(peerlimit_server_tls_handshake_errors_total{job="peerlimit"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "TLS handshakes fail on the {{ $labels.port }} port of {{ $labels.instance }}, so a proxy may get no decisions"
      - alert: PeerlimitServerAcceptFailing
        expr: increase(peerlimit_server_accept_errors_total{job="peerlimit"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot accept connections; raise its limit of open files, or --max-connections"
      - alert: PeerlimitServerPanicked
        expr: increase(peerlimit_panics_total{job="peerlimit"}[1h]) > 0 or increase(peerlimit_server_task_panics_total{job="peerlimit"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "a background task of {{ $labels.instance }} panicked and was restarted"
