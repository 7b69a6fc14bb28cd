# Prometheus alerts. They assume one scrape job per cluster, and that every node is scraped at least once a minute.
#
# Most alerts use memberlist_member_state, which is 1 while a node sees a member in a given state. A running node reports
# its own state as "joined" or "cut_off".
groups:
  - name: memberlist
    rules:
      # The number of nodes that see a member in a state. Isolated nodes are excluded, because their view is unreliable,
      # except for their report that they are refused themselves.
      - record: memberlist:member_state:nodes
        expr: |
          count by (job, member, state) (
            memberlist_member_state{state!~"joined|cut_off"} == 1
            and ignoring (member, state) memberlist_member_state{state="joined"} == 1
          )
          or count by (job, member, state) (
            memberlist_member_state{state="refused"} == 1 and ignoring (state) memberlist_member_state{state="cut_off"} == 1
          )
      - record: memberlist:joined:nodes
        expr: count by (job) (memberlist_member_state{state="joined"} == 1)
      # The members that have flapped in the last three minutes. A flapping or paused node can see its healthy peers as
      # flapping, so a member with few reporters is ignored.
      - record: memberlist:flapped:nodes
        expr: |
          max_over_time(memberlist:member_state:nodes{state="flapping"}[3m])
          > on (job) group_left () max by (job) (max_over_time(memberlist:member_state:nodes{state="flapping"}[3m])) / 2
          >= on (job) group_left () clamp_max(memberlist:joined:nodes - 1, 2)
      # The number of nodes that see a member as dead. A member that still exports its own state is partitioned, not dead.
      - record: memberlist:member_dead:nodes
        expr: |
          memberlist:member_state:nodes{state=~"dead|dead_together"}
          unless on (job, member) memberlist_member_state{state=~"joined|cut_off"} == 1
      # The members that died together. If only one of them is really dead, the others were just partitioned from the reporters.
      - record: memberlist:dead_together:nodes
        expr: |
          memberlist:member_dead:nodes{state="dead_together"}
          unless on (job, member) (
            memberlist:member_dead:nodes{state="dead"}
            and on (job) count by (job) (memberlist:member_dead:nodes{state="dead_together"}) == 1
          )
      # The nodes that are isolated for no other reported reason.
      - record: memberlist:isolated
        expr: |
          memberlist_member_state{state="cut_off"} == 1
          unless on (job, member) memberlist:member_state:nodes{state=~"refused|duplicate_name"}
          unless on (job, member) memberlist:flapped:nodes
      # The maximum number of live members that a node saw in two minutes. Nodes that just joined are excluded, because not
      # all peers know them yet.
      - record: memberlist:members_seen:max2m
        expr: |
          (memberlist_member_state{state="joined"} == 1 and memberlist_member_state{state="joined"} offset 1m == 1)
          * ignoring (member, state, node_state) group_left () max_over_time(memberlist_node_instances{node_state="alive"}[2m])
      - record: memberlist:udp_blocked
        expr: memberlist_udp_fallback == 1
      - record: memberlist:udp_blocked_everywhere
        expr: count by (job) (memberlist:udp_blocked) > 1 > memberlist:joined:nodes / 2
      # The network paths with a problem. Each path is listed once for each of its ends, in the label `member`.
      - record: memberlist:path_ends
        expr: |
          label_replace(max by (job, one, other, problem) (memberlist_path_failure_ratio), "member", "$1", "one", "(.*)")
          or label_replace(max by (job, one, other, problem) (memberlist_path_failure_ratio), "member", "$1", "other", "(.*)")
      - record: memberlist:bad_paths:count
        expr: count by (job, member, problem) (memberlist:path_ends)
      # The members that are to blame for their bad paths, because they have at least three or have no good path.
      - record: memberlist:path_culprit
        expr: |
          memberlist:bad_paths:count > 2 > on (job, problem) group_left () max by (job, problem) (memberlist:bad_paths:count) / 2
          or memberlist:bad_paths:count == 2 and on (job, member) memberlist:members_seen:max2m == 3
      # The members whose own problem explains their bad paths.
      - record: memberlist:paths_explained
        expr: |
          count by (job, member) (
            memberlist:path_culprit
            or memberlist:flapped:nodes
            or memberlist_member_state{state="joined"} and on (job, instance) memberlist:udp_blocked
              unless on (job) memberlist:udp_blocked_everywhere
          )
      - record: memberlist:running:nodes
        expr: count by (job) (memberlist_member_state{state="joined"})
      # The clusters without a ready replica. A node whose exporter lacks the gauge may be ready. If all replicas are
      # isolated, the alert about that cause is enough.
      - record: memberlist:no_ready_replica
        expr: |
          count by (job) (memberlist_ready == 0 unless on (job, instance) memberlist:isolated)
          unless on (job) (memberlist_member_state{state="joined"} unless on (job, instance) memberlist_ready == 0)
      # The losses of the last three minutes. Not increase(): a counter appears with its first loss, and then counts in full.
      - record: memberlist:keyed_losses:recent
        expr: |
          sum by (job, name, reason) (
            {__name__=~"memberlist_keyed_lost_states(_total)?"}
            - last_over_time({__name__=~"memberlist_keyed_lost_states(_total)?"}[10m] offset 3m) >= 0
            or {__name__=~"memberlist_keyed_lost_states(_total)?"}
          ) > 0
          or label_replace(sum by (job, name) (
            {__name__=~"memberlist_keyed_events(_total)?", event="lost_slot"}
            - last_over_time({__name__=~"memberlist_keyed_events(_total)?", event="lost_slot"}[10m] offset 3m) >= 0
            or {__name__=~"memberlist_keyed_events(_total)?", event="lost_slot"}
          ), "reason", "lost_slot", "", "") > 0

      - alert: MemberlistAllDown
        # Service discovery removes stopped targets, so a cluster without targets counts as down for an hour.
        expr: |
          (
            max_over_time(memberlist:running:nodes[1h])
            or max_over_time(memberlist:running:nodes[7d]) and on (job) up == 0
          ) unless memberlist:running:nodes
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} reports its metrics, so all replicas are probably down"
          runbook: "memberlist status beside a replica; if that fails too, read the replicas' logs and roll back the last deploy"
      - alert: MemberlistNoReadyReplica
        expr: memberlist:no_ready_replica
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No replica of {{ $labels.job }} is ready, so the load balancer has nowhere to send requests"
          runbook: "memberlist doctor shows what each replica waits for; memberlist drain --off beside a drained replica makes it ready"
      - alert: MemberlistReplicaUnready
        # A replica that is isolated or refused has an alert of its own.
        expr: |
          memberlist_ready == 0 unless memberlist_drained == 1
          unless on (job, instance) memberlist_member_state{state="cut_off"} == 1
          unless on (job) memberlist:no_ready_replica
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has been unready for ten minutes"
          runbook: "memberlist doctor beside that replica shows what it waits for; repair that, or roll back the deploy"
      - alert: MemberlistReplicaDrained
        expr: memberlist_drained == 1 unless on (job) memberlist:no_ready_replica
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has been drained for an hour"
          runbook: "memberlist drain --off beside that replica, or stop the replica if it is no longer needed"
      - alert: MemberlistViewsDiffer
        # Fires if some node sees fewer members than are running, or if several nodes are isolated. Flapping members and
        # duplicate names have alerts of their own.
        expr: |
          count by (job) (group by (job, member) (memberlist:members_seen:max2m) unless on (job, member) memberlist:flapped:nodes)
          > min by (job) (
            memberlist:members_seen:max2m unless on (job, member) (
              memberlist:flapped:nodes or memberlist:member_state:nodes{state="duplicate_name"}
            )
          )
          or sum by (job) (memberlist:isolated) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          # The summary includes the view of a node that sees the fewest members.
          summary: >-
            {{ $labels.job }} is partitioned: its nodes are running but do not all see each other.
            {{- with printf "memberlist:members_seen:max2m{job=%q} == scalar(min(memberlist:members_seen:max2m{job=%q}))" $labels.job $labels.job | query }}
            {{- with . | sortByLabel "member" | first }}
            {{ .Labels.member }} sees {{ .Value }}
            {{- with printf "memberlist_member_state{job=%q, instance=%q, state=~'dead.*'} == 1" .Labels.job .Labels.instance | query }} members and is missing
            {{- range . | sortByLabel "member" }} {{ .Labels.member }}{{ end }}{{ end }}{{ end }}{{ end }}
          runbook: "memberlist doctor on both sides, then check the network between them"
      - alert: MemberlistNodeAlone
        expr: memberlist:isolated unless on (job) sum by (job) (memberlist:isolated) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.member }} is isolated: it cannot reach its peers, or they cannot reach it"
          runbook: "memberlist info, then memberlist doctor on that host"
      - alert: MemberlistManyDead
        expr: count by (job) (memberlist:dead_together:nodes)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: >-
            {{ $value }} members of {{ $labels.job }} died together, so their site may be partitioned or down:
            {{- range printf "memberlist:member_dead:nodes{job=%q, state='dead_together'}" $labels.job | query | sortByLabel "member" }} {{ .Labels.member }}{{ end }}
          runbook: "check what the members share, such as a network, a switch or a power supply"
      - alert: MemberlistMemberDead
        expr: memberlist:member_dead:nodes{state="dead"} unless on (job, member) memberlist:dead_together:nodes
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.job }} is dead; reporting nodes: {{ $value }}"
          runbook: "memberlist why {{ $labels.member }}; memberlist force-leave {{ $labels.member }} if it will not come back"
      - alert: MemberlistNodeRefused
        # A node that joined after the refused member was lost reports that member as "a stranger".
        expr: |
          memberlist:member_state:nodes{state="refused", member!="a stranger"}
          or on (job) memberlist:member_state:nodes{state="refused"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} refuses {{ $labels.member }}: its key, label, version or network does not match"
          runbook: "memberlist doctor shows the node's address and the mismatch"
      - alert: MemberlistDuplicateName
        expr: memberlist:member_state:nodes{state="duplicate_name"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} is the name of two nodes of {{ $labels.job }}, so one of them is refused"
          runbook: "memberlist doctor shows both addresses; stop or rename the refused node"
      - alert: MemberlistFlapping
        # A flapping member is dead between its returns.
        expr: |
          memberlist:flapped:nodes and on (job, member) (
            sum by (job, member) (memberlist:member_state:nodes{state=~"flapping|dead|dead_together"})
            >= on (job) group_left () memberlist:joined:nodes / 2
          )
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.job }} is flapping; reporting nodes: {{ $value }}"
          runbook: "memberlist why {{ $labels.member }}"
      - alert: MemberlistUdpBlocked
        # An isolated node cannot find out that UDP works again.
        expr: |
          memberlist:udp_blocked unless on (job) memberlist:udp_blocked_everywhere
          unless on (job, instance) memberlist:isolated
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reaches its peers only over TCP"
          runbook: "memberlist doctor, then open UDP between the hosts in both directions"
      - alert: MemberlistUdpBlockedEverywhere
        expr: memberlist:udp_blocked_everywhere
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "UDP is blocked in the network of {{ $labels.job }}, so {{ $value }} nodes reach their peers only over TCP"
          runbook: "open the cluster port for UDP, or set MEMBERLIST_TCP_ONLY=true on all nodes"
      - alert: MemberlistTcpBlocked
        expr: max by (job, member) (memberlist:path_culprit{problem="tcp_blocked"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.job }} has no TCP connectivity with {{ $value }} members"
          runbook: "memberlist doctor, then open the cluster port of that host for TCP in both directions"
      - alert: MemberlistPacketLoss
        # Pings travel over TCP while UDP is blocked, so blocked TCP can also lose pings.
        expr: |
          avg by (job, member) (memberlist:path_ends{problem!="tcp_blocked"})
          and on (job, member) memberlist:path_culprit{problem!="tcp_blocked"}
          unless on (job, member) memberlist:path_culprit{problem="tcp_blocked"}
          unless on (job, member) (memberlist_member_state{state="joined"} and on (job, instance) memberlist:udp_blocked)
          unless on (job, member) memberlist:flapped:nodes
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.job }} loses {{ $value | humanizePercentage }} of its pings"
          runbook: "memberlist doctor, then check the network of that host for congestion or a faulty link"
      - alert: MemberlistPathBlocked
        expr: |
          count by (job, one, other) (memberlist:path_ends{problem!="loss"})
          unless on (job, one, other) (memberlist:path_ends and on (job, member) memberlist:paths_explained)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Traffic between {{ $labels.one }} and {{ $labels.other }} of {{ $labels.job }} is blocked"
          runbook: "memberlist doctor shows the protocol and the direction; check the firewall between the two hosts"
      - alert: MemberlistClockWrong
        # The comparison with the median ignores an error in the clock of Prometheus.
        expr: |
          abs(
            (memberlist_clock_seconds - timestamp(memberlist_clock_seconds))
            - on (job) group_left () quantile by (job) (0.5, memberlist_clock_seconds - timestamp(memberlist_clock_seconds))
          ) > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a clock that differs from the other nodes by {{ $value | humanizeDuration }}"
          runbook: "synchronize the clock with NTP"
      - alert: MemberlistKeysDiffer
        expr: memberlist_keys != on (job) group_left () quantile by (job) (0.5, memberlist_keys)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a different number of keys than most nodes, so a key rotation has probably stopped"
          runbook: "memberlist keys list, then finish the rollouts if the key is in a variable, or else repeat memberlist keys rotate with the new key"
      - alert: MemberlistUnhealthy
        expr: memberlist_health_score > 3 unless ignoring (member, state) memberlist_member_state{state="cut_off"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is overloaded or has poor connectivity"
          runbook: memberlist doctor
      - alert: MemberlistSnapshotNotWritten
        expr: memberlist_rejoin_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write its rejoin file"
          runbook: "memberlist monitor, then check the disk"
      - alert: MemberlistCertificateExpiring
        expr: (memberlist_certificate_expiry_timestamp_seconds - time()) and memberlist_certificate_expiring == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires soon or is not valid; time left: {{ $value | humanizeDuration }}"
          runbook: "memberlist doctor, then renew the certificate"
      - alert: MemberlistMapNotSaved
        expr: count by (job, instance) (memberlist_map_save_failing == 1)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot save {{ $value }} of its shared maps, so a stop of all replicas may lose writes"
          runbook: "memberlist maps shows the maps, and memberlist monitor the error; then check the disk"
      - alert: MemberlistMapNearlyFull
        expr: max by (job, name) (memberlist_map_budget_used_bytes / (memberlist_map_budget_bytes > 0)) >= 0.8
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The map or session store {{ $labels.name }} of {{ $labels.job }} is {{ $value | humanizePercentage }} full"
          runbook: "memberlist maps, then raise max_bytes or remove entries"
      - alert: MemberlistMapDiffers
        expr: max by (job, name) (memberlist_map_differing_holders) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The copies of the map {{ $labels.name }} of {{ $labels.job }} have differed for minutes"
          runbook: "memberlist doctor names the replicas; compare their size limits, clocks and releases, and check the MTU"
      - alert: MemberlistStatesLost
        expr: max_over_time(memberlist:keyed_losses:recent[7m])
        labels: { severity: warning }
        annotations:
          summary: "The keyed actors {{ $labels.name }} of {{ $labels.job }} {{ if match `^(unconfirmed|unsaved)$` $labels.reason }}may {{ end }}have lost states because of {{ $labels.reason }}"
          runbook: "memberlist actors, then read the replicas' warnings about keyed actors"
      - alert: MemberlistUnprotectedStates
        # Backups are restored within seconds of a deploy or a crash. A service of one replica cannot have any.
        expr: |
          sum by (job, name) (memberlist_keyed_unprotected_states) > 0
          and on (job) count by (job) (up) > 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} states of the keyed actors {{ $labels.name }} of {{ $labels.job }} have no backup"
          runbook: "memberlist doctor, then start or reconnect a second replica that hosts these actors"
      - alert: MemberlistStatesNearlyFull
        expr: max by (job, name) (memberlist_keyed_percent_full) >= 80
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The keyed actors {{ $labels.name }} of {{ $labels.job }} use {{ $value }}% of a host's limit for kept states"
          runbook: "memberlist actors, then raise max_keys and max_state_bytes, set keep_for, or add replicas"
      - alert: MemberlistSessionsEvicted
        # Every replica evicts the same sessions. The label `name` is the session store.
        expr: |
          max by (job, name) (increase({__name__=~"memberlist_map_evictions_in_use(_total)?"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "The session store {{ $labels.name }} of {{ $labels.job }} is full, and logs out the users who were idle longest"
          runbook: "memberlist doctor, then raise SessionOptions::max_bytes, or store less in each session"
      - alert: MemberlistJobOverdue
        # Every replica exports this gauge from the shared record. The label `name` is the scheduled job.
        # The record of an isolated or refused replica is outdated, so it counts only if all replicas are cut off.
        expr: |
          (
            max by (job, name) (
              memberlist_schedule_overdue_seconds unless on (job, instance) memberlist_member_state{state="cut_off"} == 1
            )
            or max by (job, name) (memberlist_schedule_overdue_seconds)
          ) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The scheduled job {{ $labels.name }} of {{ $labels.job }} is overdue by {{ $value | humanizeDuration }}"
          runbook: "memberlist jobs shows the last runs and their errors; memberlist jobs run {{ $labels.name }} runs the job again"
      - alert: MemberlistJobPaused
        # The gauge is 0 during a pause with a limit. As above, a replica that is cut off may have missed the resume.
        expr: |
          (
            max by (job, name) (
              memberlist_schedule_open_pause_seconds unless on (job, instance) memberlist_member_state{state="cut_off"} == 1
            )
            or max by (job, name) (memberlist_schedule_open_pause_seconds)
          ) > 86400
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The scheduled job {{ $labels.name }} of {{ $labels.job }} has been paused without a limit for {{ $value | humanizeDuration }}"
          runbook: "memberlist jobs resume {{ $labels.name }}, or pause the job again with --for"
      - alert: MemberlistJobRecordAhead
        # A replica that waits for such a record does not consider the job overdue.
        expr: max by (job, name) (memberlist_schedule_record_ahead) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The record of the scheduled job {{ $labels.name }} of {{ $labels.job }} is ahead of a replica's clock"
          runbook: "memberlist doctor, then check the clocks"
      - alert: MemberlistJobSkipped
        # The occurrences of a paused job are skipped on purpose.
        # Not increase(): a replica counts downtime at startup, so the first sample is already above zero. A counter
        # that is new or was reset counts in full. last_over_time keeps a failed scrape from making a counter look new.
        expr: |
          sum by (job, name, reason) (
            {__name__=~"memberlist_schedule_skipped(_total)?", reason!="paused"}
            - last_over_time({__name__=~"memberlist_schedule_skipped(_total)?", reason!="paused"}[10m] offset 3m) >= 0
            or {__name__=~"memberlist_schedule_skipped(_total)?", reason!="paused"}
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "The scheduled job {{ $labels.name }} of {{ $labels.job }} skipped occurrences because of {{ $labels.reason }}: {{ $value }}"
          runbook: "read the job's log, and repeat the skipped work if it is needed"
