# The faults last from minute 5 to minute 15. Each test checks that the expected alert fires and that no other alert does.
rule_files: [rules.yaml]
tests:
  - name: a rolling restart, a graceful leave, new nodes and briefly poor health raise no alert
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x4 stale 0 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x6 stale 0 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="joined", member="n3"}', values: "1x8 stale 0 1x9 0x20" }
      - { series: 'memberlist_member_state{job="m", instance="h4", state="joined", member="n4"}', values: "_x25 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h5", state="joined", member="n5"}', values: "_x26 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h6", state="joined", member="n6"}', values: "_x27 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="cut_off", member="n1"}', values: "0x4 stale 0x31" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="cut_off", member="n2"}', values: "0x6 stale 0x31" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "3x4 stale 1 3 2 3 2 3x9 2x4 3 4 5x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "3x4 2 3 stale 1 3 2 3x9 2x4 3 4 5x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h3", node_state="alive"}', values: "3x4 2 3 2 3 stale 1 3x9 2x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h4", node_state="alive"}', values: "_x25 3 4 5x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h5", node_state="alive"}', values: "_x26 4 5x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h6", node_state="alive"}', values: "_x27 5x30" }
      - { series: 'memberlist_health_score{job="m", instance="h1"}', values: "0x10 5 0x30" }
    promql_expr_test:
      - { eval_time: 35m, expr: 'memberlist:members_seen:max2m{instance="h6"}', exp_samples: [{ labels: 'memberlist:members_seen:max2m{instance="h6", job="m", member="n6", state="joined"}', value: 5 }] }
      - { eval_time: 35m, expr: 'count_over_time(ALERTS{alertstate="firing"}[35m])', exp_samples: [] }

  - name: a dead host
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="joined", member="n3"}', values: "1x4 stale _x8 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead", member="n3"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="dead", member="n3"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "3x4 2x9 3x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "3x4 2x9 3x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h3", node_state="alive"}', values: "3x4 stale _x8 3x30" }
    alert_rule_test:
      - eval_time: 7m
        alertname: MemberlistMemberDead
        exp_alerts:
          - exp_labels: { severity: warning, job: m, member: n3, state: dead }
            exp_annotations:
              summary: "n3 of m is dead; reporting nodes: 2"
              runbook: memberlist why n3; memberlist force-leave n3 if it will not come back
    promql_expr_test:
      - &one_alert { eval_time: 10m, expr: 'count(ALERTS{alertstate="firing"})', exp_samples: [{ value: 1 }] }
      - &is_over { eval_time: 18m, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }

  - name: an isolated host that is still scraped
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="joined", member="n3"}', values: "1x5 0x8 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="cut_off", member="n3"}', values: "0x5 1x8 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead", member="n3"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="dead", member="n3"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="dead", member="n1"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="dead", member="n2"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "3x4 2x9 3x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "3x4 2x9 3x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h3", node_state="alive"}', values: "3x4 2 1x8 3x30" }
      - { series: 'memberlist_health_score{job="m", instance="h3"}', values: "0x4 7x9 0x30" }
    alert_rule_test:
      - eval_time: 7m
        alertname: MemberlistNodeAlone
        exp_alerts:
          - exp_labels: { severity: critical, job: m, instance: h3, member: n3, state: cut_off }
            exp_annotations:
              summary: "n3 is isolated: it cannot reach its peers, or they cannot reach it"
              runbook: memberlist info, then memberlist doctor on that host
    promql_expr_test: [*one_alert, *is_over]

  - name: a complete network outage
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x4 0x9 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x4 0x9 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="cut_off", member="n1"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="cut_off", member="n2"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead", member="n2"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="dead", member="n1"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "2x4 1x9 2x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "2x4 1x9 2x30" }
    alert_rule_test:
      - eval_time: 7m
        alertname: MemberlistViewsDiffer
        exp_alerts:
          - exp_labels: { severity: critical, job: m }
            exp_annotations:
              summary: "m is partitioned: its nodes are running but do not all see each other."
              runbook: memberlist doctor on both sides, then check the network between them
    promql_expr_test: [*one_alert, *is_over]

  - name: a partition into two equal halves
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="joined", member="n3"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h4", state="joined", member="n4"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead", member="n3"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead", member="n4"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="dead", member="n3"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="dead", member="n4"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="dead", member="n1"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="dead", member="n2"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h4", state="dead", member="n1"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h4", state="dead", member="n2"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "4x4 2x9 4x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "4x4 2x9 4x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h3", node_state="alive"}', values: "4x4 2x9 4x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h4", node_state="alive"}', values: "4x4 2x9 4x30" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistViewsDiffer
        exp_alerts:
          - exp_labels: { severity: critical, job: m }
            exp_annotations:
              summary: "m is partitioned: its nodes are running but do not all see each other. n1 sees 2 members and is missing n3 n4"
              runbook: memberlist doctor on both sides, then check the network between them
    promql_expr_test: [*one_alert, *is_over]

  - name: a partitioned site that Prometheus cannot reach
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="joined", member="n3"}', values: "1x4 stale _x8 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h4", state="joined", member="n4"}', values: "1x4 stale _x8 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h5", state="joined", member="n5"}', values: "1x4 stale _x8 1x30" }
      # The first death was initially reported as a single failure.
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead", member="n3"}', values: "_x5 1 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead_together", member="n3"}', values: "_x6 1x8 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead_together", member="n4"}', values: "_x6 1x8 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead_together", member="n5"}', values: "_x6 1x8 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="dead", member="n3"}', values: "_x5 1x9 0x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "5x4 4 2x8 5x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "5x4 4 2x8 5x30" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistManyDead
        exp_alerts:
          - exp_labels: { severity: critical, job: m }
            exp_annotations:
              summary: "3 members of m died together, so their site may be partitioned or down: n3 n4 n5"
              runbook: "check what the members share, such as a network, a switch or a power supply"
    promql_expr_test: [*one_alert, *is_over]

  - name: a node with a different key
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="refused", member="n3"}', values: "_x5 1x10 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="refused", member="n3"}', values: "_x5 1x10 0x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "2x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "2x30" }
    alert_rule_test:
      - eval_time: 7m
        alertname: MemberlistNodeRefused
        exp_alerts:
          - exp_labels: { severity: warning, job: m, member: n3, state: refused }
            exp_annotations:
              summary: "m refuses n3: its key, label, version or network does not match"
              runbook: memberlist doctor shows the node's address and the mismatch
    promql_expr_test: [*one_alert, *is_over]

  - name: a flapping member that is on probation between its deaths
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="joined", member="n3"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="flapping", member="n3"}', values: "_x5 1 1 0 1 1 1 1 0 1 1 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="flapping", member="n3"}', values: "_x5 1 1 0 1 1 1 1 0 1 1 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="dead", member="n3"}', values: "_x7 1 0 0 0 0 1 0x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h1", node_state="alive"}', values: "3x4 2x9 3x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h2", node_state="alive"}', values: "3x4 2x9 3x30" }
      - { series: 'memberlist_node_instances{job="m", instance="h3", node_state="alive"}', values: "3x30" }
    alert_rule_test:
      - eval_time: 5m
        alertname: MemberlistFlapping
        exp_alerts:
          - exp_labels: { severity: warning, job: m, member: n3, state: flapping }
            exp_annotations:
              summary: "n3 of m is flapping; reporting nodes: 2"
              runbook: memberlist why n3
    promql_expr_test: [*one_alert, *is_over]

  - name: UDP that is blocked on one node
    interval: 1m
    input_series:
      - { series: 'memberlist_udp_fallback{job="m", instance="h1"}', values: "0x40" }
      - { series: 'memberlist_udp_fallback{job="m", instance="h2"}', values: "0x40" }
      - { series: 'memberlist_udp_fallback{job="m", instance="h3"}', values: "0x4 1x9 0x30" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistUdpBlocked
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h3 }
            exp_annotations:
              summary: h3 reaches its peers only over TCP
              runbook: memberlist doctor, then open UDP between the hosts in both directions
    promql_expr_test: [*one_alert, *is_over]

  - name: a second node with a member's name
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="cut_off", member="n2"}', values: "_x5 1x9 stale" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="duplicate_name", member="n2"}', values: "_x5 1x9 0x30" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistDuplicateName
        exp_alerts:
          - exp_labels: { severity: warning, job: m, member: n2, state: duplicate_name }
            exp_annotations:
              summary: "n2 is the name of two nodes of m, so one of them is refused"
              runbook: "memberlist doctor shows both addresses; stop or rename the refused node"
    promql_expr_test: [*one_alert, *is_over]

  - name: a host whose TCP is blocked
    interval: 1m
    input_series:
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h1", one="n1", other="n4", problem="tcp_blocked"}', values: "_x5 1x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h2", one="n2", other="n4", problem="tcp_blocked"}', values: "_x5 1x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h3", one="n3", other="n4", problem="tcp_blocked"}', values: "_x5 1x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h4", one="n1", other="n4", problem="tcp_blocked"}', values: "_x5 1x9 stale" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistTcpBlocked
        exp_alerts:
          - exp_labels: { severity: warning, job: m, member: n4 }
            exp_annotations:
              summary: "n4 of m has no TCP connectivity with 3 members"
              runbook: "memberlist doctor, then open the cluster port of that host for TCP in both directions"
    promql_expr_test: [*one_alert, *is_over]

  - name: a blocked pair of hosts
    interval: 1m
    input_series:
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h1", one="n1", other="n3", problem="tcp_blocked"}', values: "_x5 1x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h1", one="n1", other="n3", problem="udp_blocked"}', values: "_x5 1x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h3", one="n1", other="n3", problem="tcp_blocked"}', values: "_x5 1x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h3", one="n1", other="n3", problem="udp_blocked"}', values: "_x5 1x9 stale" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistPathBlocked
        exp_alerts:
          - exp_labels: { severity: warning, job: m, one: n1, other: n3 }
            exp_annotations:
              summary: "Traffic between n1 and n3 of m is blocked"
              runbook: "memberlist doctor shows the protocol and the direction; check the firewall between the two hosts"
    promql_expr_test: [*one_alert, *is_over]

  - name: a host that loses packets, and therefore some connections
    interval: 1m
    input_series:
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h1", one="n1", other="n4", problem="loss"}', values: "_x5 0.25x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h2", one="n2", other="n4", problem="loss"}', values: "_x5 0.25x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h3", one="n3", other="n4", problem="loss"}', values: "_x5 0.25x9 stale" }
      - { series: 'memberlist_path_failure_ratio{job="m", instance="h1", one="n1", other="n4", problem="tcp_blocked"}', values: "_x5 1x9 stale" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistPacketLoss
        exp_alerts:
          - exp_labels: { severity: warning, job: m, member: n4 }
            exp_annotations:
              summary: "n4 of m loses 25% of its pings"
              runbook: "memberlist doctor, then check the network of that host for congestion or a faulty link"
    promql_expr_test: [*one_alert, *is_over]

  - name: UDP that is blocked everywhere
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x30" }
      - { series: 'memberlist_udp_fallback{job="m", instance="h1"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x30" }
      - { series: 'memberlist_udp_fallback{job="m", instance="h2"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h3", state="joined", member="n3"}', values: "1x30" }
      - { series: 'memberlist_udp_fallback{job="m", instance="h3"}', values: "0x4 1x9 0x30" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistUdpBlockedEverywhere
        exp_alerts:
          - exp_labels: { severity: warning, job: m }
            exp_annotations:
              summary: "UDP is blocked in the network of m, so 3 nodes reach their peers only over TCP"
              runbook: "open the cluster port for UDP, or set MEMBERLIST_TCP_ONLY=true on all nodes"
    promql_expr_test: [*one_alert, *is_over]

  - name: a wrong clock, while the clock of Prometheus is wrong too
    interval: 1m
    input_series:
      - { series: 'memberlist_clock_seconds{job="m", instance="h1"}', values: "1000+60x30" }
      - { series: 'memberlist_clock_seconds{job="m", instance="h2"}', values: "1000+60x30" }
      - { series: 'memberlist_clock_seconds{job="m", instance="h3"}', values: "1000+60x4 1210+60x9 1900+60x15" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistClockWrong
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h3 }
            exp_annotations:
              summary: "h3 has a clock that differs from the other nodes by 1m 30s"
              runbook: "synchronize the clock with NTP"
    promql_expr_test: [*one_alert, *is_over]

  - name: a key rotation that has missed one node
    interval: 1m
    input_series:
      - { series: 'memberlist_keys{job="m", instance="h1"}', values: "1x4 2x9 1x30" }
      - { series: 'memberlist_keys{job="m", instance="h2"}', values: "1x4 2x9 1x30" }
      - { series: 'memberlist_keys{job="m", instance="h3"}', values: "1x30" }
    alert_rule_test:
      - eval_time: 8m
        alertname: MemberlistKeysDiffer
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h3 }
            exp_annotations:
              summary: "h3 has a different number of keys than most nodes, so a key rotation has probably stopped"
              runbook: "memberlist keys list, then finish the rollouts if the key is in a variable, or else repeat memberlist keys rotate with the new key"
    promql_expr_test: [*one_alert, *is_over]

  - name: a host that is overloaded
    interval: 1m
    input_series:
      - { series: 'memberlist_health_score{job="m", instance="h1"}', values: "0x4 6x9 0x30" }
      - { series: 'memberlist_health_score{job="m", instance="h2"}', values: "0x4 1x9 0x30" }
    alert_rule_test:
      - eval_time: 7m
        alertname: MemberlistUnhealthy
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h1 }
            exp_annotations: { summary: "h1 is overloaded or has poor connectivity", runbook: memberlist doctor }
    promql_expr_test: [*one_alert, *is_over]

  - name: a disk that is full
    interval: 1m
    input_series:
      - { series: 'memberlist_rejoin_failing{job="m", instance="h1"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_rejoin_failing{job="m", instance="h2"}', values: "0x30" }
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberlistSnapshotNotWritten
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h1 }
            exp_annotations:
              summary: h1 cannot write its rejoin file
              runbook: memberlist monitor, then check the disk
    promql_expr_test: [*one_alert, *is_over]

  - name: an overdue job has one alert for all of its replicas
    interval: 1m
    input_series:
      - { series: 'memberlist_schedule_overdue_seconds{job="m", instance="h1", name="billing"}', values: "0x4 30+60x9 0x30" }
      - { series: 'memberlist_schedule_overdue_seconds{job="m", instance="h2", name="billing"}', values: "0x4 29+60x9 0x30" }
      # This replica has stopped scheduling the job.
      - { series: 'memberlist_schedule_overdue_seconds{job="m", instance="h3", name="billing"}', values: "0x40" }
      - { series: 'memberlist_schedule_overdue_seconds{job="m", instance="h1", name="sweep"}', values: "0x5 5 0x30" }
      - { series: 'memberlist_schedule_overdue_seconds{job="x", instance="h4", name="billing"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberlistJobOverdue
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: billing }
            exp_annotations:
              summary: The scheduled job billing of m is overdue by 1m 30s
              runbook: memberlist jobs shows the last runs and their errors; memberlist jobs run billing runs the job again
    promql_expr_test: [*one_alert, *is_over]

  - name: a record in the future has one alert for all replicas
    interval: 1m
    input_series:
      - { series: 'memberlist_schedule_record_ahead{job="m", instance="h1", name="billing"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_schedule_record_ahead{job="m", instance="h2", name="billing"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_schedule_record_ahead{job="m", instance="h1", name="sweep"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberlistJobRecordAhead
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: billing }
            exp_annotations:
              summary: The record of the scheduled job billing of m is ahead of a replica's clock
              runbook: memberlist doctor, then check the clocks
    promql_expr_test: [*one_alert, *is_over]

  - name: skipped occurrences are reported once, also from a new or restarted replica
    interval: 1m
    input_series:
      - { series: 'memberlist_schedule_skipped_total{job="m", instance="h1", name="billing", reason="overrun"}', values: "7x9 8x30" }
      - { series: 'memberlist_schedule_skipped_total{job="m", instance="h2", name="billing", reason="overrun"}', values: "0x9 2x30" }
      - { series: 'memberlist_schedule_skipped{job="x", instance="h3", name="new", reason="downtime"}', values: "_x10 4x30" }
      - { series: 'memberlist_schedule_skipped_total{job="m", instance="h4", name="restarted", reason="downtime"}', values: "9x7 stale _ 2x30" }
      # A failed scrape, and a restart without skipped occurrences.
      - { series: 'memberlist_schedule_skipped_total{job="m", instance="h5", name="sweep", reason="failures"}', values: "5x7 stale 5x30" }
      - { series: 'memberlist_schedule_skipped_total{job="m", instance="h6", name="sweep", reason="failures"}', values: "5x9 0x30" }
    alert_rule_test:
      - eval_time: 11m
        alertname: MemberlistJobSkipped
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: billing, reason: overrun }
            exp_annotations:
              summary: "The scheduled job billing of m skipped occurrences because of overrun: 3"
              runbook: &repeat_skipped read the job's log, and repeat the skipped work if it is needed
          - exp_labels: { severity: warning, job: x, name: new, reason: downtime }
            exp_annotations:
              summary: "The scheduled job new of x skipped occurrences because of downtime: 4"
              runbook: *repeat_skipped
          - exp_labels: { severity: warning, job: m, name: restarted, reason: downtime }
            exp_annotations:
              summary: "The scheduled job restarted of m skipped occurrences because of downtime: 2"
              runbook: *repeat_skipped
      - { eval_time: 13m, alertname: MemberlistJobSkipped, exp_alerts: [] }

  - name: states without a backup are reported after a while, unless the service has one replica
    interval: 1m
    input_series:
      - { series: 'up{job="m", instance="h1"}', values: "1x40" }
      - { series: 'up{job="m", instance="h2"}', values: "1x40" }
      - { series: 'up{job="laptop", instance="h3"}', values: "1x40" }
      - { series: 'memberlist_keyed_unprotected_states{job="m", instance="h1", name="cart"}', values: "0x3 70x9 0x30" }
      - { series: 'memberlist_keyed_unprotected_states{job="m", instance="h2", name="room"}', values: "0x5 9 0x30" }
      - { series: 'memberlist_keyed_unprotected_states{job="laptop", instance="h3", name="cart"}', values: "5x40" }
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberlistUnprotectedStates
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: cart }
            exp_annotations:
              summary: 70 states of the keyed actors cart of m have no backup
              runbook: memberlist doctor, then start or reconnect a second replica that hosts these actors
      - { eval_time: 20m, alertname: MemberlistUnprotectedStates, exp_alerts: [] }

  - name: evicted sessions are reported once for all replicas, unless they were never used
    interval: 1m
    input_series:
      - { series: 'memberlist_map_evictions_in_use_total{job="m", instance="h1", name="web"}', values: "0x4 5+5x4 25x30" }
      - { series: 'memberlist_map_evictions_in_use_total{job="m", instance="h2", name="web"}', values: "0x4 5+5x4 0x30" }
      - { series: 'memberlist_map_evictions_total{job="m", instance="h1", name="web"}', values: "0+300x40" }
    alert_rule_test:
      - { eval_time: 4m, alertname: MemberlistSessionsEvicted, exp_alerts: [] }
      - eval_time: 6m
        alertname: MemberlistSessionsEvicted
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: web }
            exp_annotations:
              summary: The session store web of m is full, and logs out the users who were idle longest
              runbook: memberlist doctor, then raise SessionOptions::max_bytes, or store less in each session
      - { eval_time: 25m, alertname: MemberlistSessionsEvicted, exp_alerts: [] }

  - name: a full disk has one alert for all of its maps
    interval: 1m
    input_series:
      - { series: 'memberlist_map_save_failing{job="m", instance="h1", name="flags"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_map_save_failing{job="m", instance="h1", name="sessions"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_map_save_failing{job="m", instance="h2", name="flags"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistMapNotSaved
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h1 }
            exp_annotations:
              summary: "h1 cannot save 2 of its shared maps, so a stop of all replicas may lose writes"
              runbook: "memberlist maps shows the maps, and memberlist monitor the error; then check the disk"
    promql_expr_test: [*one_alert, *is_over]

  - name: a nearly full map has one alert for all of its holders
    interval: 1m
    input_series:
      - { series: 'memberlist_map_budget_bytes{job="m", instance="h1", name="flags"}', values: "1000x40" }
      - { series: 'memberlist_map_budget_used_bytes{job="m", instance="h1", name="flags"}', values: "799x4 850x9 799x30" }
      - { series: 'memberlist_map_budget_bytes{job="m", instance="h2", name="flags"}', values: "1000x40" }
      - { series: 'memberlist_map_budget_used_bytes{job="m", instance="h2", name="flags"}', values: "799x4 850x9 799x30" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistMapNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: flags }
            exp_annotations:
              summary: "The map or session store flags of m is 85% full"
              runbook: "memberlist maps, then raise max_bytes or remove entries"
    promql_expr_test: [*one_alert, *is_over]

  - name: nearly full hosts of kept states have one alert
    interval: 1m
    input_series:
      - { series: 'memberlist_keyed_percent_full{job="m", instance="h1", name="cart"}', values: "79x4 80x9 79x30" }
      - { series: 'memberlist_keyed_percent_full{job="m", instance="h2", name="cart"}', values: "79x4 80x9 79x30" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistStatesNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: cart }
            exp_annotations:
              summary: "The keyed actors cart of m use 80% of a host's limit for kept states"
              runbook: "memberlist actors, then raise max_keys and max_state_bytes, set keep_for, or add replicas"
    promql_expr_test: [*one_alert, *is_over]

  - name: copies of a map differ
    interval: 1m
    input_series:
      - { series: 'memberlist_map_differing_holders{job="m", instance="h1", name="flags"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_map_differing_holders{job="m", instance="h2", name="flags"}', values: "0x4 1x9 0x30" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistMapDiffers
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: flags }
            exp_annotations:
              summary: "The copies of the map flags of m have differed for minutes"
              runbook: "memberlist doctor names the replicas; compare their size limits, clocks and releases, and check the MTU"
    promql_expr_test: [*one_alert, *is_over]

  - name: the first loss of states counts, and its alert outlives the replica
    interval: 1m
    input_series:
      - { series: 'memberlist_keyed_lost_states_total{job="m", instance="h1", name="cart", reason="conflict"}', values: "_x5 500 stale" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistStatesLost
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: cart, reason: conflict }
            exp_annotations:
              summary: "The keyed actors cart of m have lost states because of conflict"
              runbook: "memberlist actors, then read the replicas' warnings about keyed actors"
    promql_expr_test: [*one_alert, *is_over]

  - name: an upper bound is reported as a possible loss
    interval: 1m
    input_series:
      - { series: 'memberlist_keyed_lost_states_total{job="m", instance="h1", name="cart", reason="unconfirmed"}', values: "_x5 500 stale" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistStatesLost
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: cart, reason: unconfirmed }
            exp_annotations:
              summary: "The keyed actors cart of m may have lost states because of unconfirmed"
              runbook: "memberlist actors, then read the replicas' warnings about keyed actors"

  - name: slots that lose both copies count as lost states
    interval: 1m
    input_series:
      - { series: 'memberlist_keyed_events{job="m", instance="h1", name="cart", event="lost_slot"}', values: "0x4 9x40" }
      - { series: 'memberlist_keyed_events{job="m", instance="h1", name="cart", event="moved"}', values: "0+5x40" }
    promql_expr_test: [*one_alert, *is_over]

  - name: a certificate expires soon, and a short-lived one is renewed on time
    interval: 1m
    input_series:
      - { series: 'memberlist_certificate_expiry_timestamp_seconds{job="m", instance="h1"}', values: "86940x14 9000000x30" }
      - { series: 'memberlist_certificate_expiring{job="m", instance="h1"}', values: "0x4 1x9 0x30" }
      - { series: 'memberlist_certificate_expiry_timestamp_seconds{job="m", instance="h2"}', values: "1800+60x40" }
      - { series: 'memberlist_certificate_expiring{job="m", instance="h2"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h1 }
            exp_annotations:
              summary: "The certificate of h1 expires soon or is not valid; time left: 1d 0h 0m 0s"
              runbook: "memberlist doctor, then renew the certificate"
    promql_expr_test: [*one_alert, *is_over]

  - name: all replicas are down, and their targets are removed
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x4 stale _x8 1x30" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x4 stale _x8 1x30" }
      - { series: 'up{job="other", instance="x"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 9m
        alertname: MemberlistAllDown
        exp_alerts:
          - exp_labels: { severity: critical, job: m }
            exp_annotations:
              summary: "No node of m reports its metrics, so all replicas are probably down"
              runbook: "memberlist status beside a replica; if that fails too, read the replicas' logs and roll back the last deploy"
    promql_expr_test: [*one_alert, *is_over]

  - name: an outage is reported for as long as its targets exist
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x4 stale" }
      - { series: 'up{job="m", instance="h1"}', values: "1x4 0x90 stale" }
    promql_expr_test:
      - { eval_time: 90m, expr: 'count(ALERTS{alertstate="firing", alertname="MemberlistAllDown"})', exp_samples: [{ value: 1 }] }
      - { eval_time: 100m, expr: 'ALERTS', exp_samples: [] }

  - name: neither the outdated record of a refused replica nor a pause raises an alert about the job
    interval: 1m
    input_series:
      - { series: 'memberlist_schedule_overdue_seconds{job="m", instance="h1", name="billing"}', values: "0x20" }
      - { series: 'memberlist_schedule_overdue_seconds{job="m", instance="h2", name="billing"}', values: "0+60x20" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="cut_off", member="n2"}', values: "1x20" }
      - { series: 'memberlist_schedule_skipped{job="m", instance="h1", name="billing", reason="paused"}', values: "0+1x20" }
    promql_expr_test:
      - { eval_time: 15m, expr: 'ALERTS{alertname=~"MemberlistJob.*"}', exp_samples: [] }

  - name: one replica is drained and the other is unready, which stays one alert
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x90" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x90" }
      - { series: 'memberlist_ready{job="m", instance="h1"}', values: "1x4 0x69 1x9" }
      - { series: 'memberlist_drained{job="m", instance="h1"}', values: "0x4 1x69 0x9" }
      - { series: 'memberlist_ready{job="m", instance="h2"}', values: "1x4 0x69 1x9" }
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberlistNoReadyReplica
        exp_alerts:
          - exp_labels: { severity: critical, job: m }
            exp_annotations:
              summary: "No replica of m is ready, so the load balancer has nowhere to send requests"
              runbook: "memberlist doctor shows what each replica waits for; memberlist drain --off beside a drained replica makes it ready"
    promql_expr_test:
      - { eval_time: 5m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }
      - { eval_time: 6m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [{ labels: '{alertname="MemberlistNoReadyReplica"}', value: 1 }] }
      - { eval_time: 70m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [{ labels: '{alertname="MemberlistNoReadyReplica"}', value: 1 }] }
      - { eval_time: 75m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }

  - name: a replica stays unready beside a replica that has no gauge
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x90" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x90" }
      - { series: 'memberlist_ready{job="m", instance="h2"}', values: "1x4 0x14 1x9" }
      - { series: 'memberlist_drained{job="m", instance="h2"}', values: "0x30" }
    alert_rule_test:
      - eval_time: 15m
        alertname: MemberlistReplicaUnready
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h2 }
            exp_annotations:
              summary: "h2 of m has been unready for ten minutes"
              runbook: "memberlist doctor beside that replica shows what it waits for; repair that, or roll back the deploy"
    promql_expr_test:
      - { eval_time: 14m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }
      - { eval_time: 15m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [{ labels: '{alertname="MemberlistReplicaUnready"}', value: 1 }] }
      - { eval_time: 20m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }

  - name: a drain is forgotten
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "1x90" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="joined", member="n2"}', values: "1x90" }
      - { series: 'memberlist_ready{job="m", instance="h1"}', values: "1x90" }
      - { series: 'memberlist_ready{job="m", instance="h2"}', values: "1x4 0x69 1x9" }
      - { series: 'memberlist_drained{job="m", instance="h2"}', values: "0x4 1x69 0x9" }
    alert_rule_test:
      - eval_time: 65m
        alertname: MemberlistReplicaDrained
        exp_alerts:
          - exp_labels: { severity: warning, job: m, instance: h2 }
            exp_annotations:
              summary: "h2 of m has been drained for an hour"
              runbook: "memberlist drain --off beside that replica, or stop the replica if it is no longer needed"
    promql_expr_test:
      - { eval_time: 64m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }
      - { eval_time: 65m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [{ labels: '{alertname="MemberlistReplicaDrained"}', value: 1 }] }
      - { eval_time: 75m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }

  - name: the only replica is unready because it is isolated
    interval: 1m
    input_series:
      - { series: 'memberlist_member_state{job="m", instance="h1", state="joined", member="n1"}', values: "0x30" }
      - { series: 'memberlist_member_state{job="m", instance="h1", state="cut_off", member="n1"}', values: "1x30" }
      - { series: 'memberlist_ready{job="m", instance="h1"}', values: "0x30" }
    promql_expr_test:
      - { eval_time: 20m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [{ labels: '{alertname="MemberlistNodeAlone"}', value: 1 }] }

  - name: a job is paused for a day without a limit
    interval: 1m
    input_series:
      - { series: 'memberlist_schedule_open_pause_seconds{job="m", instance="h1", name="billing"}', values: "86160+60x14 0x9" }
      - { series: 'memberlist_schedule_open_pause_seconds{job="m", instance="h2", name="billing"}', values: "86160+60x14 0x9" }
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberlistJobPaused
        exp_alerts:
          - exp_labels: { severity: warning, job: m, name: billing }
            exp_annotations:
              summary: "The scheduled job billing of m has been paused without a limit for 1d 0h 2m 0s"
              runbook: "memberlist jobs resume billing, or pause the job again with --for"
    promql_expr_test:
      - { eval_time: 5m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }
      - { eval_time: 6m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [{ labels: '{alertname="MemberlistJobPaused"}', value: 1 }] }
      - { eval_time: 15m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [] }

  - name: an isolated replica has missed the end of a pause
    interval: 1m
    input_series:
      - { series: 'memberlist_schedule_open_pause_seconds{job="m", instance="h1", name="billing"}', values: "0x20" }
      - { series: 'memberlist_schedule_open_pause_seconds{job="m", instance="h2", name="billing"}', values: "90000+60x20" }
      - { series: 'memberlist_member_state{job="m", instance="h2", state="cut_off", member="n2"}', values: "1x20" }
    promql_expr_test:
      - { eval_time: 10m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: [{ labels: '{alertname="MemberlistNodeAlone"}', value: 1 }] }
