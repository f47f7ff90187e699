# Alerts for Prometheus. List this file under `rule_files` in its configuration.
# An alert is critical if limits no longer hold across the cluster.
# The description of each alert has its remedy.
groups:
  - name: peerlimit
    rules:
      - alert: PeerlimitProblem
        expr: peerlimit_problems == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has the problem {{ $labels.problem }}"
          description: Look up the remedy in "Problems" on the guide's page "Troubleshooting".
      - alert: PeerlimitIsolated
        expr: peerlimit_isolated == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} cannot reach its peers, and admits the whole quota on its own"
          description: To find the cause, see "Each node grants the whole quota" on the guide's page "Troubleshooting".
      # Also fires if discovery finds nothing, for example because of a misspelt DNS name. It assumes one cluster per job.
      - alert: PeerlimitAlone
        expr: peerlimit_members == 1 and on (job) count by (job) (peerlimit_members > 0) > 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} has no peers although other nodes run, and admits the whole quota on its own"
          description: To find the cause, see "Each node grants the whole quota" on the guide's page "Troubleshooting".
      - alert: PeerlimitSyncFailing
        expr: peerlimit_sync_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} cannot sync with its peers, and may lack counts"
          description: Open the gossip port for TCP too, and check the advertised address and the MTU.
      - alert: PeerlimitOverloaded
        expr: peerlimit_overloaded == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "updates wait on {{ $labels.node }} ({{ $labels.cause }}), so keys may exceed their quota"
          description: >-
            budget: raise datagram_budget, or split the cluster. no_summing: turn summing on for all members.
            cpu: give the process more CPU.
      - alert: PeerlimitDiscoveryFailing
        expr: peerlimit_failing_discoverers > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "discovery fails on {{ $labels.node }}, so it may not find its peers"
          description: Repair DNS or the discoverer. The log has the error.
      - alert: PeerlimitShortOfMemory
        expr: peerlimit_short_of_memory == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has no room for all keys, so some counts are wrong"
          description: Raise max_memory.
      - alert: PeerlimitSnapshotOld
        expr: peerlimit_snapshot_age_seconds > 300
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has saved no snapshot for five minutes"
          description: Check whether the disk is read-only, is full or hangs.
      - alert: PeerlimitSnapshotRejected
        expr: peerlimit_snapshot_rejected == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has started without its snapshot, and may lack counts"
          description: >-
            Read the reason in the warning "snapshot rejected". If no peer had the counts, see "Recovering lost months"
            on the guide's page "Troubleshooting".
      - alert: PeerlimitPartialMerge
        expr: increase(peerlimit_partial_merges_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} could not add up all counts after a partition"
          description: Raise max_memory, to cover longer partitions.
      - alert: PeerlimitMismatchedPeers
        expr: peerlimit_mismatched_peers > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} shares no limits with some peers"
          description: Give all nodes the same digest secret.
      - alert: PeerlimitRulesDiffer
        expr: min by (job) (peerlimit_rules_fingerprint) != max by (job) (peerlimit_rules_fingerprint)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the nodes of {{ $labels.job }} have different quotas or rules; those of a key's owner apply on all nodes"
          description: Give all nodes the same quotas and rules, or stop the one that differs, such as a canary.
      - alert: PeerlimitClockSkew
        expr: peerlimit_clock_skew_seconds > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} and {{ $labels.peer }} have different wall clocks"
          description: Synchronise the clocks of the hosts.
      - alert: PeerlimitTimeZonesDiffer
        expr: peerlimit_time_zones_differ == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} and some peers have different time zone rules, and each group admits the whole quota"
          description: Give all nodes the same time zone database.
      # The timeouts of one crash leave the range before `for` has passed. The threshold ignores the few of a long deploy.
      - alert: PeerlimitOwnerTimeouts
        expr: sum by (job) (increase(peerlimit_owner_timeouts_total[5m])) > 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "exact scopes of {{ $labels.job }} keep missing their timeout; a node or Redis may be failing"
          description: To find the cause, see "Owners keep timing out" on the guide's page "Troubleshooting".
      - alert: PeerlimitExactTrouble
        expr: peerlimit_exact_trouble == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "exact scopes on {{ $labels.node }} cannot keep their promise: {{ $labels.cause }}"
          description: Look up exact_trouble in "Problems" on the guide's page "Troubleshooting".
      - alert: PeerlimitPanicked
        expr: increase(peerlimit_panics_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "a background task of {{ $labels.node }} panicked and was restarted"
          description: Report the logged panic as a bug, unless your own discoverer has panicked.
