# Prometheus rules for Regent. docs/alerts.md describes the setup and every alert.
#
# After an election, the leader's series reappear under another `instance`, with a gap. Rules on these series therefore
# aggregate `instance` away and look back 30 s, so that an election neither restarts `for` nor opens a second alert.
# A rule that has `for` and counts the whole cluster looks back only at a former leader. Otherwise short states of
# different services, as in a series of switchovers, would add up to one long state. Such a rule takes the current
# leader from the scraped series, because groups run in no fixed order and the recorded series may still show the old one.
groups:
  - name: regent-availability
    interval: 5s
    rules:
      # An isolated leader still believes that it leads, so rules on the cluster's state read only a leader with a majority.
      - record: instance:regent_leader:flag
        expr: regent_raft_is_leader_flag == 1 and regent_raft_quorum_ack_age_seconds < 2

      # 1 if a leader confirms writes. 0 if none does, for a service known from an agent or from this rule's last result.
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
          summary: "Writes to {{ $labels.service }} are down or unknown"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#writes-are-down-or-unknown

      - alert: RegentWritesUnstable
        expr: resets(cluster_service:regent_writable:max[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Writes to {{ $labels.service }} were interrupted repeatedly within 15 minutes"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#automatic-failover-is-suspended-after-repeated-failovers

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
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#conditions

      # The excluded codes have their own rules.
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
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-service-is-degraded

      - alert: RegentNoQuorum
        expr: group by (cluster) (up{job="regent-nodes"}) unless on (cluster) instance:regent_leader:flag
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Prometheus sees no coordinator that leads a majority, so failovers may be impossible"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks-coordinators.md#the-coordinators-have-no-leader

      - alert: RegentApprovalWaiting
        expr: max by (cluster, service) (max_over_time(regent_service_approval_requests[30s])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An operation on {{ $labels.service }} is waiting for approval"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-failover-is-waiting-for-approval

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
          summary: "A service has no primary, or its failover or switchover is stuck: {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-service-has-no-primary-or-a-failover-waits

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
          summary: "The leader considers a primary unhealthy: {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-service-has-no-primary-or-a-failover-waits

  - name: regent-services
    interval: 15s
    rules:
      - alert: RegentServiceDegraded
        expr: max by (cluster, service) (max_over_time(regent_service_status_number[30s])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has a problem that needs an operator"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-service-is-degraded

      - alert: RegentFailoversRepeated
        expr: max by (cluster, service) (max_over_time(regent_service_recent_failovers[30s])) >= 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has failed over repeatedly within an hour"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#automatic-failover-is-suspended-after-repeated-failovers

      - alert: RegentCommitsUnprotected
        expr: |
          max by (cluster, service) (
            max_over_time(regent_service_problem_flag{code="commits_unprotected", severity="critical"}[30s])
          ) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Commits on {{ $labels.service }} do not wait for a standby, so a failover could lose them"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#commits-do-not-wait-for-a-standby

      - alert: RegentRegionBehind
        expr: max by (cluster, service) (max_over_time(regent_service_problem_flag{code=~"rpo_exceeded|rpo_unknown|rpo_unproven"}[30s])) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Another region of {{ $labels.service }} lags by more than the RPO, or Regent cannot verify its lag"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#another-region-lags-behind-its-rpo

      # The second part covers services that have no primary by design, and therefore no list of problems.
      - alert: RegentServiceQuarantined
        expr: |
          max by (cluster, service) (max_over_time(regent_service_problem_flag{code="service_quarantined"}[30s])) == 1
          or on (cluster) max by (cluster) (
            max_over_time(regent_topology_services_quarantined[30s])
            and on (cluster, instance) max_over_time(instance:regent_leader:flag[30s])
          ) > 0
        labels: {severity: critical}
        annotations:
          summary: "A service is quarantined and cannot fail over"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-service-is-quarantined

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
          summary: "A site of an active-active pair needs an operator: {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-site-of-an-active-active-pair-is-stalled-or-lost

      - alert: RegentBackupOld
        expr: max by (cluster, service) (max_over_time(regent_service_problem_flag{code=~"backup_old|backup_missing"}[30s])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has no usable backup that is as recent as its schedule requires"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#there-is-no-recent-backup

      - alert: RegentDrillDue
        expr: max by (cluster, service) (max_over_time(regent_service_problem_flag{code=~"drill_old|drill_missed"}[30s])) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A drill of {{ $labels.service }} is overdue"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-drill-has-failed-or-is-overdue

      - alert: RegentDrillStranded
        expr: |
          max by (cluster) (
            max_over_time(regent_drill_services{kind="stranded"}[30s])
            and on (cluster, instance) max_over_time(instance:regent_leader:flag[30s])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "A drill could not switch back to the original primary"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#a-drill-did-not-move-the-primary-back

  - name: regent-instances
    interval: 15s
    rules:
      - alert: RegentInstanceImpaired
        expr: regent_instance_condition_flag{condition!~"replay_delayed|setting_overridden|copying|peer_unreachable"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Instance {{ $labels.instance }} of {{ $labels.service }} has the condition {{ $labels.condition }}"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#conditions

      - alert: RegentInstanceUnreliable
        expr: |
          max by (cluster, service, kind) (label_replace(
            max_over_time(regent_service_problem_flag{code=~"fencer_weak|standby_silent|agent_silent|instance_quarantined"}[30s]),
            "kind", "$1", "code", ".*_(.*)"
          )) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "An instance of {{ $labels.service }} has a weak fencer, is not reporting or is quarantined: {{ $labels.kind }}"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#an-instance-or-an-agent-has-a-problem

      - alert: RegentFenceSlow
        expr: regent_instance_fence_slowest_seconds > regent_instance_fence_budget_seconds
        labels: {severity: warning}
        annotations:
          summary: "Fencing instance {{ $labels.instance }} of {{ $labels.service }} took longer than fence_budget_ms"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#fencing-is-slower-than-its-budget

  - name: regent-nodes
    interval: 15s
    rules:
      - alert: RegentStorageProblem
        expr: regent_storage_problem_flag == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The disk of coordinator {{ $labels.instance }} is full or failing"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks-coordinators.md#a-coordinators-disk-is-full-or-failing

      - alert: RegentStateMismatch
        expr: max_over_time(regent_raft_state_hash_mismatch_flag[15m]) == 1
        labels: {severity: critical}
        annotations:
          summary: "The state of coordinator {{ $labels.instance }} differs from that of the majority"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks-coordinators.md#a-coordinator-stops-with-a-state-mismatch

      - alert: RegentNodeQuarantined
        expr: regent_raft_node_quarantined_flag == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Coordinator {{ $labels.instance }} is quarantined and cannot vote"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks-coordinators.md#a-coordinator-is-quarantined

      - alert: RegentCertificateExpires
        expr: regent_tls_certificate_expiry_seconds < 14 * 86400 or regent_tls_ca_expiry_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate or a trusted CA of coordinator {{ $labels.instance }} expires within two weeks"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks-coordinators.md#a-coordinators-certificate-expires

      - alert: RegentClockRate
        expr: regent_clock_rate_difference_ratio > 0.002
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of coordinator {{ $labels.instance }} drifts relative to that of another coordinator"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks-coordinators.md#a-coordinators-clock-drifts

      - alert: RegentAuditRecordsMissing
        expr: regent_audit_missing_records > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Records are missing from the audit log of coordinator {{ $labels.instance }}"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks-coordinators.md#audit-records-are-missing

  - name: regent-monitoring
    interval: 15s
    rules:
      - alert: RegentNotificationsStuck
        expr: max by (cluster, receiver) (max_over_time(regent_notifications_oldest_pending_seconds[30s])) > 300
        labels: {severity: critical}
        annotations:
          summary: "A notification for receiver {{ $labels.receiver }} has been undelivered for more than 5 minutes"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#notifications-are-stuck-or-were-dropped

      - alert: RegentNotificationsDropped
        expr: |
          max by (cluster, receiver) (max_over_time(regent_notifications_dropped[30s]))
          > min by (cluster, receiver) (min_over_time(regent_notifications_dropped[15m]))
        labels: {severity: warning}
        annotations:
          summary: "Notifications for receiver {{ $labels.receiver }} were dropped"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#notifications-are-stuck-or-were-dropped

      - alert: RegentTargetDown
        expr: up{job=~"regent-nodes|regent-agents"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }} in job {{ $labels.job }}"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#prometheus-cannot-scrape-a-coordinator-or-an-agent

      - alert: RegentNotScraped
        expr: absent(up{job="regent-nodes", cluster!=""}) or absent(up{job="regent-agents", cluster!=""})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Job {{ $labels.job }} has no target with the label cluster"
          runbook_url: file:///usr/share/doc/regent/docs/runbooks.md#prometheus-cannot-scrape-a-coordinator-or-an-agent
