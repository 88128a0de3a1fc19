//! Declares every coordinator metric once. The same lines generate the `Metrics` struct, the
//! registry, and the table against which the documentation is checked.
//!
//! Names are `regent_<subsystem>_<name>_<unit>`, and counters also get `_total`. Do not declare a
//! metric that nothing updates: a constant zero is misleading, and an integration test detects it.

use std::fmt::Write as _;

use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};

use regent_dns::QueryOutcome as Named;

use super::types::{
    BuildLabel, CaBundleLabel, CallOutcomeLabel, Counter, DeclaredMetric, FloatGauge, Gauge,
    Histogram, KindLabel, OutcomeCounters, ProblemLabels, ProposalOutcomeLabel, RaftFsyncHistogram,
    ReceiverLabel, RefusalLabels, RenewalBatchSizeHistogram, ServiceLabel,
};

/// One line of [`metric_table`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricRow {
    /// Full name as scraped, without the suffixes that OpenMetrics adds to counters (`_total`) and
    /// histograms (`_bucket`, `_sum`, `_count`).
    pub name: &'static str,
    /// `gauge`, `counter` or `histogram`.
    pub kind: &'static str,
    /// Unit of the metric, which is also the last part of its name.
    pub unit: &'static str,
    /// Help text of the metric.
    pub help: &'static str,
}

macro_rules! metrics {
    ($($field:ident: $kind:ty = $stem:literal, $unit:literal, $help:literal;)*) => {
        /// All metrics of a coordinator. They are cheap to update from any thread.
        pub struct Metrics {
            $(#[doc = $help] pub $field: $kind,)*
            registry: Registry,
            #[allow(clippy::type_complexity)]
            before_scrape: Mutex<Vec<Box<dyn Fn(&Metrics) + Send + Sync>>>,
        }

        static TABLE: &[MetricRow] = &[$(MetricRow {
            name: concat!("regent_", $stem, "_", $unit),
            kind: <$kind as DeclaredMetric>::KIND,
            unit: $unit,
            help: $help,
        },)*];

        impl Metrics {
            /// Creates and registers all metrics, with values of zero.
            pub fn new() -> Self {
                let mut registry = Registry::with_prefix("regent");
                $(
                    let $field = <$kind as DeclaredMetric>::new_metric();
                    registry.register_with_unit(
                        $stem,
                        $help,
                        Unit::Other($unit.to_owned()),
                        $field.clone(),
                    );
                )*
                let metrics = Self { $($field,)* registry, before_scrape: Mutex::default() };
                metrics.init_series();
                metrics
            }
        }
    };
}

metrics! {
    build: Family<BuildLabel, Gauge> = "process_build", "info",
        "Always 1; the labels identify the build";
    process_resident: Gauge = "process_resident_memory", "bytes",
        "Resident memory of the process";
    process_cpu: FloatGauge = "process_cpu", "seconds",
        "User and system CPU time used since the process started";
    process_uptime: FloatGauge = "process_uptime", "seconds",
        "Time since the process started";
    process_open_files: Gauge = "process_open_files", "count",
        "Open file descriptors";

    raft_term: Gauge = "raft_term", "number", "Raft term of this coordinator";
    raft_leader: Gauge = "raft_leader", "number",
        "Id of the Raft leader as known to this coordinator; 0 if there is none";
    raft_is_leader: Gauge = "raft_is_leader", "flag",
        "1 while this coordinator believes it is the Raft leader; an isolated leader still \
         reports 1, so do not base decisions on it";
    raft_last_log: Gauge = "raft_last_log", "index", "Index of the last entry in the Raft log";
    raft_applied: Gauge = "raft_applied", "index", "Index of the last Raft log entry applied";
    raft_snapshot: Gauge = "raft_snapshot", "index",
        "Index of the last Raft log entry in the newest snapshot";
    raft_apply_lag: Gauge = "raft_apply_lag", "entries",
        "Raft log entries that are not applied yet";
    raft_member_lag: Gauge = "raft_slowest_member_lag", "entries",
        "On the leader: Raft log entries that the slowest coordinator has not yet received";
    raft_quorum_age: FloatGauge = "raft_quorum_ack_age", "seconds",
        "On the leader: time since a majority of the coordinators last acknowledged it";
    raft_voters: Gauge = "raft_voters", "count", "Voting coordinators";
    raft_learners: Gauge = "raft_learners", "count", "Non-voting coordinators (Raft learners)";
    raft_leader_changes: Counter = "raft_leader_changes", "count",
        "Raft leader changes seen by this coordinator, including the same leader in a new term";
    proposals: OutcomeCounters<ProposalOutcomeLabel> = "raft_proposals", "count",
        "Raft log entries proposed by this coordinator, excluding batched lease renewals, by \
         outcome: done, rejected, no_leader, unknown, overloaded, storage, failed";
    proposal_seconds: Histogram = "raft_proposal_latency", "seconds",
        "Time from proposing a Raft log entry until it is applied, including forwarding to the \
         leader";
    read_index_rounds: Counter = "raft_read_index_rounds", "count",
        "Raft read index requests completed by this coordinator; concurrent reads share one \
         request";
    read_index_reads: Counter = "raft_read_index_reads", "count",
        "Linearizable reads served, including the coordinator's internal reads for its lease \
         timers";
    read_index_seconds: Histogram = "raft_read_index_latency", "seconds",
        "Time that a linearizable read waits until this coordinator has applied the entries it \
         needs";
    state_hash_mismatch: Gauge = "raft_state_hash_mismatch", "flag",
        "1 if this coordinator's replicated state differs from another's at the same Raft index; \
         an outvoted coordinator stops";
    quarantined: Gauge = "raft_node_quarantined", "flag",
        "1 while this coordinator may not vote, because its disk was reverted to an older state \
         or the other coordinators have not accepted it yet";

    wal_appends: Counter = "wal_appends", "count",
        "Raft log write requests made durable; requests in one batch share an fsync";
    wal_bytes: Counter = "wal_written", "bytes", "Bytes written and flushed to the Raft log";
    wal_fsync_seconds: RaftFsyncHistogram = "wal_fsync_latency", "seconds",
        "Duration of one fsync of the Raft log";
    storage_problem: Gauge = "storage_problem", "flag",
        "1 while the Raft log cannot be written (disk full or failing); this coordinator then \
         acknowledges no entries";

    sessions: Gauge = "lease_sessions", "count", "Open client sessions for leader elections";
    elections: Gauge = "lease_elections", "count",
        "Client leader elections, with or without a current holder";
    elections_held: Gauge = "lease_elections_held", "count",
        "Client leader elections whose holder this coordinator considers alive; may lag, because \
         the count scans 10,000 elections per second";
    renewals: Family<KindLabel, Counter> = "lease_renewals", "count",
        "Session renewals from this coordinator's clients, by outcome; renewing another client's \
         session is refused as if the session had ended";
    renewals_per_tick: RenewalBatchSizeHistogram = "lease_renewals_per_tick", "count",
        "Lease renewals that this coordinator sent in one batch";
    renewals_per_entry: RenewalBatchSizeHistogram = "lease_renewals_per_entry", "count",
        "On the leader: lease renewals merged into one Raft log entry";
    renewals_waiting: Gauge = "lease_renewals_waiting", "count",
        "Lease renewals received from clients and not answered yet";
    keepalive_streams: Gauge = "lease_keepalive_streams", "count", "Open keep-alive streams";
    expiries: Family<KindLabel, Counter> = "lease_expiries", "count",
        "Expired leases that this coordinator ended while it was the leader, by kind: session \
         (not renewed in time), grant (granted, but never confirmed by the holder)";

    services: Gauge = "topology_services", "count", "Declared services";
    services_quarantined: Gauge = "topology_services_quarantined", "count",
        "Services that are quarantined (Regent makes no changes to them) after a failed \
         consistency check or an unreadable Raft log entry";

    roles: Family<KindLabel, Gauge> = "role_services", "count",
        "Services whose agents have started, by state as this coordinator sees it: with_primary, \
         without_primary, held (no valid lease is known, but standbys may still acknowledge \
         commits), fenced, paused, unprotected (quorum mode, but commits wait for no standby), \
         asking (waiting for approval)";
    verdicts: Family<KindLabel, Gauge> = "role_verdicts", "count",
        "On the leader: services by the diagnosed health of their primary; the label is the \
         diagnosis, or NoPrimary";
    agents: Family<KindLabel, Gauge> = "agent_instances", "count",
        "On the leader: instances whose agents have started, by state: heard (reporting), silent \
         (not reporting), armed (PostgreSQL cannot outlive its watchdog process), weak (it can), \
         quarantined (its disk was reverted to an older state)";
    conditions: Family<KindLabel, Gauge> = "agent_conditions", "count",
        "On the leader: instances by the problem that their agent reports, such as commits_wait";
    service_writable: Family<ServiceLabel, FloatGauge> = "service_writable", "flag",
        "On the leader: 1 if the primary accepts clients and a test commit has just succeeded";
    service_unwritable: Family<ServiceLabel, FloatGauge> = "service_unwritable", "seconds",
        "Time for which the service has not accepted writes, or is not known to accept them";
    service_status: Family<ServiceLabel, FloatGauge> = "service_status", "number",
        "Severity of the service's worst problem: 0 none, 1 warning, 2 critical, 3 unknown";
    service_problem: Family<ProblemLabels, FloatGauge> = "service_problem", "flag",
        "1 for every open problem that the leader reports; the label `planned` marks problems in \
         a maintenance window";
    service_primary_loss: Family<ServiceLabel, FloatGauge> = "service_primary_loss", "seconds",
        "Estimated seconds of acknowledged commits that would be lost if the primary failed now; \
         no series if unknown";
    service_region_loss: Family<ServiceLabel, FloatGauge> = "service_region_loss", "seconds",
        "Estimated seconds of acknowledged commits that would be lost if the primary's region \
         failed now; no series if unknown";
    service_region_lag: Family<ServiceLabel, FloatGauge> = "service_region_lag", "seconds",
        "Replication lag of the remote region that is furthest behind; no series if unknown";
    service_rpo: Family<ServiceLabel, FloatGauge> = "service_rpo", "seconds",
        "Replication lag that the policy allows for remote regions; no series if there is no \
         limit or no remote region";
    service_approvals: Family<ServiceLabel, Gauge> = "service_approval", "requests",
        "On the leader: open approval requests of the service or pair";
    service_failovers: Family<ServiceLabel, Gauge> = "service_recent", "failovers",
        "On the leader: failovers to another instance within the last hour, except those of drills";
    drill_age: Family<ServiceLabel, Gauge> = "drill_age", "seconds",
        "Time since the service last passed a drill; no series if it has never passed one";
    drills: Family<KindLabel, Gauge> = "drill_services", "count",
        "Services by drill state: running a drill, due for one according to their tier, or \
         stranded (a drill left the primary on another instance)";
    windows: Family<KindLabel, Gauge> = "window_open", "count",
        "Change freezes and maintenance windows in effect now, by kind: freeze, maintenance";
    sites: Family<KindLabel, Gauge> = "pair_sites", "count",
        "Sites of active-active pairs by state; also counts the sites that have a problem or wait \
         for approval";
    agent_lag: Gauge = "agent_worst_replay_lag", "bytes",
        "On the leader: largest amount of the primary's WAL that any standby has not yet replayed";

    routes: Family<KindLabel, Gauge> = "route_services", "count",
        "Services whose routes are watched through this coordinator, by state: open (an instance \
         accepts writes), closed (none does), held (unknown, so the last route is kept)";
    routers: Family<KindLabel, Gauge> = "route_routers", "count",
        "Routers that watch routes through this coordinator, counted once per service, by \
         protocol: watch, ads";
    routers_behind: Family<KindLabel, Gauge> = "route_routers_behind", "count",
        "Routers that have not yet acknowledged the newest epoch (primary change) of their service";
    route_pushes: Family<KindLabel, Counter> = "route_pushes", "count",
        "Route updates queued for sending to routers, by protocol: watch, ads";
    route_push_seconds: Histogram = "route_push_latency", "seconds",
        "Time from applying a route change until the update is queued on a router's connection";
    route_refusals: Family<KindLabel, Counter> = "route_refusals", "count",
        "xDS updates that a router rejected, by kind: cds, eds, lds, rds";

    watchers: Family<KindLabel, Gauge> = "watch_watchers", "count",
        "Open watch streams, by kind: elections, services";
    watchers_cut_off: Family<KindLabel, Counter> = "watch_cut_off_watchers", "count",
        "Watch streams closed by this coordinator, by reason: slow, compacted, incarnation (the \
         cluster was restored or recovered), closing";
    watch_changes: Counter = "watch_changes", "count", "State changes published for watch streams";
    watch_deliveries: Counter = "watch_deliveries", "count",
        "State changes queued for delivery to individual watch streams";
    watch_ring: Gauge = "watch_ring", "bytes", "Size of the recent changes kept for resuming watches";

    notifications_pending: Family<ReceiverLabel, Gauge> = "notifications", "pending",
        "On the leader: notifications that the receiver has not accepted yet";
    notifications_oldest: Family<ReceiverLabel, Gauge> = "notifications_oldest_pending", "seconds",
        "On the leader: age of the oldest pending notification; 0 if there is none";
    notifications_dropped: Family<ReceiverLabel, Gauge> = "notifications", "dropped",
        "On the leader: notifications dropped from the queue before the receiver accepted them";

    audit_records: Gauge = "audit_records", "count", "Number of the newest audit record";
    audit_gaps: Gauge = "audit_missing_records", "count",
        "Audit records that are missing on this coordinator and have not been fetched from the \
         others yet";
    audit_bytes: Gauge = "audit_history", "bytes", "Size of the audit log on disk";
    audit_rebuilt: Counter = "audit_history_rebuilt", "count",
        "Times that the audit log's store could not be opened and was moved aside to be rebuilt";

    certificate_leaf: FloatGauge = "tls_certificate_expiry", "seconds",
        "Time until this coordinator's certificate expires; zero once it has";
    certificate_ca: FloatGauge = "tls_ca_expiry", "seconds",
        "Time until the first of the trusted CA certificates expires; zero once it has";
    tls_bundle: Family<CaBundleLabel, Gauge> = "tls_bundle", "info",
        "Always 1; the label is the SHA-256 of the loaded CA bundle";
    tls_reloads: Family<KindLabel, Counter> = "tls_reloads", "count",
        "Certificate reloads by outcome: done, failed (counted at every check that finds unusable \
         files)";
    tls_handshakes_failed: Family<KindLabel, Counter> = "tls_failed_handshakes", "count",
        "TLS handshakes that failed to verify the client's identity, by port: grpc, http";
    authz_refusals: Family<RefusalLabels, Counter> = "authz_refusals", "count",
        "Calls refused because the caller does not have the required permission";
    connections: Family<KindLabel, Gauge> = "rpc_connections", "count", "Open connections: grpc, http";
    requests: OutcomeCounters<CallOutcomeLabel> = "rpc_requests", "count",
        "Client calls by outcome: ok, refused, error, abandoned; a stream is counted when it \
         starts";
    dns_questions: OutcomeCounters<Named> = "dns_questions", "count",
        "DNS queries by outcome: answered, no_data, no_name, not_here, refused, malformed, \
         not_implemented, bad_version, dropped";
    clock_skew: FloatGauge = "clock_rate_difference", "ppm",
        "Largest recently measured difference between this coordinator's clock rate and \
         another's; above 0.2 % this coordinator raises an alarm, and above 1 % it stops expiring \
         leases";
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Metrics({} families)", TABLE.len())
    }
}

impl Metrics {
    /// Creates every known series at zero. Otherwise a rate over a counter would miss the counter's
    /// first event.
    fn init_series(&self) {
        let version = regent_rpc::release::version();
        self.build.get_or_create(&BuildLabel { version }).set(1);
        let counters: [(&Family<KindLabel, Counter>, &[&'static str]); 7] = [
            (
                &self.renewals,
                &["extended", "session_gone", "nonce_stale", "number_stale", "resend", "refused"],
            ),
            (&self.expiries, &["session", "grant"]),
            (&self.watchers_cut_off, &["slow", "compacted", "incarnation", "closing"]),
            (&self.tls_reloads, &["done", "failed"]),
            (&self.route_pushes, &["watch", "ads"]),
            (&self.route_refusals, &["cds", "eds", "lds", "rds"]),
            (&self.tls_handshakes_failed, &["grpc", "http"]),
        ];
        for (family, kinds) in counters {
            for kind in kinds {
                drop(family.get_or_create(&KindLabel { kind }));
            }
        }
        let gauges: [(&Family<KindLabel, Gauge>, &[&'static str]); 2] =
            [(&self.watchers, &["elections", "services"]), (&self.connections, &["grpc", "http"])];
        for (family, kinds) in gauges {
            for kind in kinds {
                drop(family.get_or_create(&KindLabel { kind }));
            }
        }
    }

    /// Runs `fill` before each scrape, for values that are read rather than counted.
    pub fn before_scrape(&self, fill: impl Fn(&Self) + Send + Sync + 'static) {
        self.before_scrape.lock().push(Box::new(fill));
    }

    /// Renders the OpenMetrics text with the declared names. A scrape then adds the names from
    /// `renamed.rs`.
    pub fn render(&self) -> String {
        // Serialize scrapes, because the callbacks clear metric families and a concurrent scrape
        // would miss their series.
        let fills = self.before_scrape.lock();
        for fill in fills.iter() {
            fill(self);
        }
        let mut text = String::with_capacity(16 * 1024);
        if encode(&mut text, &self.registry).is_err() {
            // Writing to a `String` cannot fail, so a collector failed. Return an empty but valid
            // page.
            text.clear();
            let _ = writeln!(text, "# EOF");
        }
        text
    }
}

/// Returns every metric of a coordinator, in declaration order.
pub fn metric_table() -> &'static [MetricRow] {
    TABLE
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_metric_is_named_regent_subsystem_name_unit_once_and_explained() {
        let mut seen = BTreeSet::new();
        for row in metric_table() {
            assert!(seen.insert(row.name), "{} is declared twice", row.name);
            let parts: Vec<&str> = row.name.split('_').collect();
            assert_eq!(parts[0], "regent");
            assert!(parts.len() >= 3, "{}", row.name);
            assert!(row.name.ends_with(&format!("_{}", row.unit)), "{}", row.name);
            let known =
                ["seconds", "bytes", "count", "number", "index", "entries", "flag", "ppm", "info"];
            // A number of things has no unit, and `count` would make its name a deprecated one.
            let things = ["requests", "failovers", "pending", "dropped"];
            let is_known = known.contains(&row.unit) || things.contains(&row.unit);
            assert!(is_known, "{} has the unit {}", row.name, row.unit);
            assert!(row.name.chars().all(|c| c.is_ascii_lowercase() || c == '_'), "{}", row.name);
            assert!(row.help.len() > 10 && !row.help.ends_with('.'), "{}", row.name);
        }
    }

    #[test]
    fn every_metric_of_the_table_is_scraped_under_its_name_and_nothing_else_is() {
        let metrics = Metrics::new();
        // Roles and verbs are too many to show them all at zero.
        metrics
            .authz_refusals
            .get_or_create(&RefusalLabels { role: "client", verb: "backup" })
            .inc();
        metrics.tls_bundle.get_or_create(&CaBundleLabel { sha256: "any".to_owned() }).set(1);
        // What services and instances are like is shown once there are any.
        let [routes, routers, behind] =
            [&metrics.routes, &metrics.routers, &metrics.routers_behind];
        let [agents, conditions] = [&metrics.agents, &metrics.conditions];
        for family in
            [&metrics.roles, &metrics.verdicts, agents, conditions, routes, routers, behind]
        {
            family.get_or_create(&KindLabel { kind: "any" }).set(0);
        }
        for family in [&metrics.drills, &metrics.windows, &metrics.sites] {
            family.get_or_create(&KindLabel { kind: "any" }).set(0);
        }
        for family in [
            &metrics.service_writable,
            &metrics.service_unwritable,
            &metrics.service_status,
            &metrics.service_primary_loss,
            &metrics.service_region_loss,
            &metrics.service_region_lag,
            &metrics.service_rpo,
        ] {
            family.get_or_create(&ServiceLabel { service: "any".to_owned() }).set(0.0);
        }
        let (service, subject) = ("any".to_owned(), "any".to_owned());
        let problem =
            ProblemLabels { service, code: "any", severity: "any", subject, planned: "any" };
        metrics.service_problem.get_or_create(&problem).set(0.0);
        for family in [&metrics.drill_age, &metrics.service_approvals, &metrics.service_failovers] {
            family.get_or_create(&ServiceLabel { service: "any".to_owned() }).set(0);
        }
        for family in [
            &metrics.notifications_pending,
            &metrics.notifications_oldest,
            &metrics.notifications_dropped,
        ] {
            family.get_or_create(&ReceiverLabel { receiver: "any".to_owned() }).set(0);
        }
        let text = metrics.render();
        let mut described: BTreeSet<&str> = BTreeSet::new();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                described.insert(rest.split(' ').next().expect("a name"));
            }
        }
        let declared: BTreeSet<&str> = metric_table().iter().map(|row| row.name).collect();
        assert_eq!(described, declared);
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn concurrent_scrapes_do_not_remove_each_others_series() {
        let metrics = Metrics::new();
        metrics.before_scrape(|metrics| {
            metrics.drill_age.clear();
            std::thread::sleep(std::time::Duration::from_millis(1));
            metrics.drill_age.get_or_create(&ServiceLabel { service: "any".to_owned() }).inc();
        });
        let scrape = || {
            for _ in 0..20 {
                assert!(metrics.render().contains("regent_drill_age_seconds{service=\"any\"} 1\n"));
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(scrape);
            scrape();
        });
    }

    #[test]
    fn what_is_written_is_scraped() {
        let metrics = Metrics::new();
        metrics.raft_term.set(7);
        metrics.watchers_cut_off.get_or_create(&KindLabel { kind: "slow" }).inc();
        metrics.renewals_per_tick.observe(100);
        metrics.before_scrape(|m| {
            m.clock_skew.set(3.5);
        });
        let text = metrics.render();
        assert!(text.contains("regent_raft_term_number 7\n"), "{text}");
        assert!(text.contains("regent_watch_cut_off_watchers_count_total{kind=\"slow\"} 1\n"));
        assert!(text.contains("regent_lease_renewals_per_tick_count_sum 100.0\n"), "{text}");
        assert!(text.contains("regent_clock_rate_difference_ppm 3.5\n"));
    }
}
