# Alerts for one cluster of servers, as a rule file of Prometheus. The chart replaces the selector of the job.
# The description of each alert has its remedy.
# It selects by the labels `namespace`, `job` and `service`, so keep these labels if you relabel the targets.
groups:
  - name: peerlimit-server
    rules:
      - alert: PeerlimitServerDown
        expr: absent(peerlimit_ready{job="peerlimit"} == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "no instance is ready, so proxies admit or refuse all requests"
          description: Read in the logs why no instance starts, or repair the scraping.
      - alert: PeerlimitServerProblem
        expr: peerlimit_problems{job="peerlimit"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has the problem {{ $labels.problem }}"
          description: Look up the remedy in "Problems" on the guide's page "Troubleshooting".
      - alert: PeerlimitServerAllWaiting
        expr: min(peerlimit_problems{job="peerlimit", problem="no_counts"}) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "all instances wait for counts, so the Service may have no pod; their logs name the cause and the override"
          description: >-
            To find out why the counts are missing, see "A pod is never ready" on the guide's page "Troubleshooting".
      - alert: PeerlimitServerIsolated
        expr: peerlimit_isolated{job="peerlimit"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach its peers, and admits the whole quota on its own"
          description: To find the cause, see "Each node grants the whole quota" on the guide's page "Troubleshooting".
      - alert: PeerlimitServerSplit
        expr: peerlimit_members{job="peerlimit"} < scalar(count(peerlimit_members{job="peerlimit"}))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} lacks some peers, so each part of the cluster admits the whole quota"
          description: To find the cause, see "Each node grants the whole quota" on the guide's page "Troubleshooting".
      - alert: PeerlimitServerSyncFailing
        expr: peerlimit_sync_failing{job="peerlimit"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot sync with its peers"
          description: Open the gossip port for TCP too, and check the advertised address and the MTU.
      - alert: PeerlimitServerOverloaded
        expr: peerlimit_overloaded{job="peerlimit"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "updates wait on {{ $labels.instance }} ({{ $labels.cause }}), so clients may exceed their limits"
          description: >-
            budget: raise PEERLIMIT_DATAGRAM_BUDGET. no_summing: turn summing on for all instances.
            cpu: give the pods more CPU.
      - alert: PeerlimitServerDiscoveryFailing
        expr: peerlimit_failing_discoverers{job="peerlimit"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "DNS fails on {{ $labels.instance }}, so it may not find its peers"
          description: Repair DNS or the discoverer. The log has the error.
      - alert: PeerlimitServerMismatchedPeers
        expr: peerlimit_mismatched_peers{job="peerlimit"} > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} shares no limits with some peers"
          description: Give all instances the same digest secret.
      - alert: PeerlimitServerClockSkew
        expr: peerlimit_clock_skew_seconds{job="peerlimit"} > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and {{ $labels.peer }} have different clocks, and may count in different windows"
          description: Synchronise the clocks of the hosts.
      - alert: PeerlimitServerTimeZonesDiffer
        expr: peerlimit_time_zones_differ{job="peerlimit"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} and some peers have different time zone rules, and each group admits the whole quota"
          description: Give all instances the same time zone database.
      - alert: PeerlimitServerShortOfMemory
        expr: peerlimit_short_of_memory{job="peerlimit"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no room for all counts, so some are wrong"
          description: Raise --max-memory.
      - alert: PeerlimitServerPartialMerge
        expr: increase(peerlimit_partial_merges_total{job="peerlimit"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not add up all counts after a partition"
          description: Raise --max-memory, to cover longer partitions.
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
          description: Look up exact_trouble in "Problems" on the guide's page "Troubleshooting".
      - alert: PeerlimitServerSnapshotOld
        expr: peerlimit_snapshot_age_seconds{job="peerlimit"} > 300
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has saved no snapshot for five minutes"
          description: Check whether the disk is read-only, is full or hangs.
      - alert: PeerlimitServerSnapshotRejected
        expr: peerlimit_snapshot_rejected{job="peerlimit"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has started without its snapshot, and may lack counts"
          description: >-
            Read the reason in the warning "snapshot rejected". If no peer had the counts, see "Recovering lost months"
            on the guide's page "Troubleshooting".
      - alert: PeerlimitServerRulesStale
        expr: peerlimit_server_rules_stale{job="peerlimit"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the rule files of {{ $labels.instance }} are invalid, or their disk hangs; it keeps the old rules, and new instances cannot start"
          description: Repair the rule files or their disk. The command status has the cause.
      - alert: PeerlimitServerRulesDiffer
        expr: min(peerlimit_server_rules_fingerprint{job="peerlimit"}) != max(peerlimit_server_rules_fingerprint{job="peerlimit"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the instances enforce different rules"
          description: Give all instances the same quotas and rules, or stop the one that differs, such as a canary.
      - alert: PeerlimitServerUndecided
        expr: sum by (outcome) (rate(peerlimit_server_requests_total{job="peerlimit", outcome=~"invalid|unknown_domain"}[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "requests may pass without a limit: {{ $labels.outcome }}"
          description: >-
            For unknown_domain, give the proxy and the rules the same domain. For invalid, the log has the cause.
      - alert: PeerlimitServerCredentialsStale
        expr: peerlimit_server_credentials_stale{job="peerlimit"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the {{ $labels.kind }} files of the {{ $labels.port }} port on {{ $labels.instance }} are invalid, or their disk hangs; new instances cannot start"
          description: Repair the certificate, token or secret that the log names.
      - alert: PeerlimitServerCertificateExpiring
        expr: peerlimit_server_certificate_expiry_timestamp_seconds{job="peerlimit"} - time() < 6 * 3600
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "the certificate of the {{ $labels.port }} port on {{ $labels.instance }} has less than six hours left"
          description: Renew the certificate.
      - alert: PeerlimitServerAuthorityExpiring
        expr: peerlimit_server_authority_expiry_timestamp_seconds{job="peerlimit"} - time() < 3 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "an authority ({{ $labels.kind }}) of the {{ $labels.port }} port on {{ $labels.instance }} has less than three days left"
          description: Add a new CA, renew the certificates, and then remove the old CA.
      - alert: PeerlimitServerHandshakesFailing
        expr: rate(peerlimit_server_tls_handshake_errors_total{job="peerlimit"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "TLS handshakes fail on the {{ $labels.port }} port of {{ $labels.instance }}, so a proxy may get no decisions"
          description: Check the certificates and CAs of the server and the proxy.
      - alert: PeerlimitServerAcceptFailing
        expr: increase(peerlimit_server_accept_errors_total{job="peerlimit"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot accept connections"
          description: Raise the limit of open files, or --max-connections.
      - alert: PeerlimitServerPanicked
        expr: increase(peerlimit_panics_total{job="peerlimit"}[1h]) > 0 or increase(peerlimit_server_task_panics_total{job="peerlimit"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "a background task of {{ $labels.instance }} panicked and was restarted"
          description: Report the logged panic as a bug.
