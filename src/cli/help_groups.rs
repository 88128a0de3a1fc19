//! The groups in which the overview and `regent help --all` list the commands.

/// The first group. Only its commands have room for a description in the overview.
pub const INCIDENT_COMMANDS: &str =
    "status explain approvals approve deny failover switchover evacuate operations pause resume";
pub const INCIDENT_TITLE: &str = "In an incident";

/// The other groups, with their commands.
pub const GROUPS: [(&str, &str); 10] = [
    ("Monitoring", "console doctor report notify"),
    ("Databases", "services instances restart reload reinit database verify wait"),
    ("Regions and sites", "failback moves partitions takeover"),
    ("Planning", "freeze maintenance simulate drill slo"),
    ("Clients", "routes haproxy-sync pgbouncer-sync election"),
    ("Coordinators", "members backup-state restore-state recover-quorum"),
    ("Security", "pki bindings can audit"),
    ("Installation", "deploy completions"),
    ("Daemons", "server agent driver"),
    ("Testing", "demo lab selftest bench"),
];
