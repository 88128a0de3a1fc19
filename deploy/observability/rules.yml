# Prometheus rules for Regent. docs/alerts.md has the setup, and the runbook of each alert.
#
# The leader's series move to another `instance` with each election, after a gap. So their rules aggregate `instance`
# away, and look 30 s back: an election then neither restarts `for` nor opens a second alert.
# A rule with `for` that counts the whole cluster looks back only at a former leader. Otherwise short states of
# different services, as in a series of switchovers, would add up to one long state. Such a rule takes the current
# leader from the scraped series: groups run in no order, so the record can still name the old leader.
groups:
  - name: regent-availability
    interval: 5s
    rules:
      # An isolated node still believes that it leads. Rules about the log read only a node that meets this condition.
      - record: instance:regent_leader:flag
        expr: regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2

      # 1: a leader confirms writes. 0: none does, and an agent or this rule's last result names the service.
      # The rule forgets a service when a leader reports without it, or when the cluster has no targets.
      - record: cluster_service:regent_writable:max
        expr: |
          max by (cluster, service) (regent_service_writable_flag)
          or 0 * group by (cluster, service) (regent_agent_role_info)
          or 0 * (
            cluster_service:regent_writable:max
            and on (cluster) up{job="regent-nodes"}
            unless on (cluster) regent_service_writable_flag
            unless on (cluster) (
              sum by (cluster, instance) (regent_role_services) == 0
              and on (cluster, instance) instance:regent_leader:flag
            )
          )

      - alert: RegentWritesDown
        expr: |
          cluster_service:regent_writable:max == 0
          unless on (cluster, service) max_over_time(regent_service_problem_flag{code=~"writes_.*", planned="true"}[30s]) == 1
          unless on (cluster, service) max_over_time(regent_service_problem_flag{code="follows_source"}[30s]) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Writes of {{ $labels.service }} are down or unknown"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentwritesdown

      - alert: RegentWritesUnstable
        expr: resets(cluster_service:regent_writable:max[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Writes of {{ $labels.service }} were interrupted repeatedly within 15 minutes"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentwritesunstable

      - alert: RegentClientsRefused
        expr: |
          max by (cluster, service, condition) (label_replace(
            max_over_time(regent_service_problem_flag{code=~"connections_full|database_read_only", severity="critical"}[30s]),
            "condition", "$1", "code", "(.*)"
          )) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "New sessions of {{ $labels.service }} may be unable to write: {{ $labels.condition }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentclientsrefused

      # The codes that are left out have rules of their own.
      - alert: RegentProblemCritical
        expr: |
          max by (cluster, service, code) (max_over_time(regent_service_problem_flag{
            severity="critical",
            code!~"writes_.*|connections_full|database_read_only|commits_unprotected|service_quarantined"
          }[30s])) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} has the critical problem {{ $labels.code }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentproblemcritical

      - alert: RegentNoQuorum
        expr: group by (cluster) (up{job="regent-nodes"}) unless on (cluster) instance:regent_leader:flag
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "No node is seen to lead with a majority: failovers may be impossible"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentnoquorum

      - alert: RegentApprovalWaiting
        expr: max by (cluster, service) (max_over_time(regent_service_approval_requests[30s])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An operation of {{ $labels.service }} waits for approval"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentapprovalwaiting

      - alert: RegentServiceWithoutPrimary
        expr: |
          max by (cluster, kind) (
            regent_role_services{kind=~"without_primary|fenced"}
            and on (cluster, instance) (regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2)
            or max_over_time(regent_role_services{kind=~"without_primary|fenced"}[30s])
            and on (cluster, instance) max_over_time(instance:regent_leader:flag[30s])
            unless on (cluster, instance) (regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2)
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A service has no primary, or its role change does not finish: {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentservicewithoutprimary

      - alert: RegentPrimaryNotHealthy
        expr: |
          max by (cluster, kind) (
            regent_role_verdicts{kind!="Healthy"}
            and on (cluster, instance) (regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2)
            or max_over_time(regent_role_verdicts{kind!="Healthy"}[30s])
            and on (cluster, instance) max_over_time(instance:regent_leader:flag[30s])
            unless on (cluster, instance) (regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2)
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader's verdict on a primary is {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentprimarynothealthy

  - name: regent-services
    interval: 15s
    rules:
      - alert: RegentServiceDegraded
        expr: max by (cluster, service) (max_over_time(regent_service_status_number[30s])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has a problem that needs an operator"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentservicedegraded

      - alert: RegentFailoversRepeated
        expr: max by (cluster, service) (max_over_time(regent_service_recent_failovers[30s])) >= 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has failed over repeatedly within an hour"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentfailoversrepeated

      - alert: RegentCommitsUnprotected
        expr: |
          max by (cluster, service) (
            max_over_time(regent_service_problem_flag{code="commits_unprotected", severity="critical"}[30s])
          ) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Commits of {{ $labels.service }} wait for no standby"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentcommitsunprotected

      - alert: RegentRegionBehind
        expr: max by (cluster, service) (max_over_time(regent_service_problem_flag{code=~"rpo_exceeded|rpo_unknown|rpo_unproven"}[30s])) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The lag of another region of {{ $labels.service }} is above the RPO, unknown or unproven"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentregionbehind

      # A service without a primary by design has no list of problems.
      - alert: RegentServiceQuarantined
        expr: |
          max by (cluster, service) (max_over_time(regent_service_problem_flag{code="service_quarantined"}[30s])) == 1
          or on (cluster) max by (cluster) (
            max_over_time(regent_topology_services_quarantined[30s])
            and on (cluster, instance) max_over_time(instance:regent_leader:flag[30s])
          ) > 0
        labels: {severity: critical}
        annotations:
          summary: "A service is quarantined, and cannot fail over"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentservicequarantined

      - alert: RegentPairImpaired
        expr: |
          max by (cluster, kind) (
            regent_pair_sites{kind=~"stalled|problem|asked|lost"}
            and on (cluster, instance) (regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2)
            or max_over_time(regent_pair_sites{kind=~"stalled|problem|asked|lost"}[30s])
            and on (cluster, instance) max_over_time(instance:regent_leader:flag[30s])
            unless on (cluster, instance) (regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2)
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A site of a pair needs an operator: {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentpairimpaired

      - alert: RegentBackupOld
        expr: max by (cluster, service) (max_over_time(regent_service_problem_flag{code=~"backup_old|backup_missing"}[30s])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has no backup of the last 36 hours"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentbackupold

      - alert: RegentDrillDue
        expr: max by (cluster, service) (max_over_time(regent_service_problem_flag{code=~"drill_old|drill_missed"}[30s])) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A drill of {{ $labels.service }} is overdue"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentdrilldue

      - alert: RegentDrillStranded
        expr: |
          max by (cluster) (
            max_over_time(regent_drill_services{kind="stranded"}[30s])
            and on (cluster, instance) max_over_time(instance:regent_leader:flag[30s])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "A drill could not move a primary back"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentdrillstranded

  - name: regent-instances
    interval: 15s
    rules:
      - alert: RegentInstanceImpaired
        expr: regent_instance_condition_flag{condition!~"replay_delayed|setting_overridden|copying|peer_unreachable"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Instance {{ $labels.instance }} of {{ $labels.service }} has the condition {{ $labels.condition }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentinstanceimpaired

      - alert: RegentInstanceUnreliable
        expr: |
          max by (cluster, service, kind) (label_replace(
            max_over_time(regent_service_problem_flag{code=~"fencer_weak|standby_silent|agent_silent|instance_quarantined"}[30s]),
            "kind", "$1", "code", ".*_(.*)"
          )) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "An instance of {{ $labels.service }} is {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentinstanceunreliable

      - alert: RegentFenceSlow
        expr: regent_instance_fence_slowest_seconds > regent_instance_fence_budget_seconds
        labels: {severity: warning}
        annotations:
          summary: "Stopping instance {{ $labels.instance }} of {{ $labels.service }} took longer than its budget"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentfenceslow

  - name: regent-nodes
    interval: 15s
    rules:
      - alert: RegentStorageProblem
        expr: regent_storage_problem_flag == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} has a problem with its storage"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentstorageproblem

      - alert: RegentStateMismatch
        expr: max_over_time(regent_raft_state_hash_mismatch_flag[15m]) == 1
        labels: {severity: critical}
        annotations:
          summary: "The state of node {{ $labels.instance }} differs from that of the other nodes"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentstatemismatch

      - alert: RegentNodeQuarantined
        expr: regent_raft_node_quarantined_flag == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has no vote"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentnodequarantined

      - alert: RegentCertificateExpires
        expr: regent_tls_certificate_expiry_seconds < 14 * 86400 or regent_tls_ca_expiry_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate or an authority of node {{ $labels.instance }} expires within two weeks"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentcertificateexpires

      - alert: RegentClockRate
        expr: regent_clock_rate_difference_ratio > 0.002
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of node {{ $labels.instance }} runs at another rate than a peer's"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentclockrate

      - alert: RegentAuditRecordsMissing
        expr: regent_audit_missing_records > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The history of node {{ $labels.instance }} lacks audit records"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentauditrecordsmissing

  - name: regent-monitoring
    interval: 15s
    rules:
      - alert: RegentNotificationsStuck
        expr: max by (cluster, receiver) (max_over_time(regent_notifications_oldest_pending_seconds[30s])) > 300
        labels: {severity: critical}
        annotations:
          summary: "Receiver {{ $labels.receiver }} has not accepted a notification of more than 5 minutes ago"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentnotificationsstuck

      - alert: RegentNotificationsDropped
        expr: |
          max by (cluster, receiver) (max_over_time(regent_notifications_dropped[30s]))
          > min by (cluster, receiver) (min_over_time(regent_notifications_dropped[15m]))
        labels: {severity: warning}
        annotations:
          summary: "Notifications for receiver {{ $labels.receiver }} were dropped"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentnotificationsdropped

      - alert: RegentTargetDown
        expr: up{job=~"regent-nodes|regent-agents"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }} of {{ $labels.job }}"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regenttargetdown

      - alert: RegentNotScraped
        expr: absent(up{job="regent-nodes", cluster!=""}) or absent(up{job="regent-agents", cluster!=""})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Job {{ $labels.job }} has no target with the label cluster"
          runbook_url: file:///usr/share/doc/regent/docs/alerts.md#regentnotscraped
