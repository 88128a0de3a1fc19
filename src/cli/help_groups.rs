//! Defines the groups under which `regent --help` and `regent help --all` list the commands.

/// The commands needed during an incident. They are listed first, and only they have a description
/// in `regent --help`.
pub const INCIDENT_COMMANDS: &str =
    "status explain approvals approve deny failover switchover evacuate operations pause resume";
pub const INCIDENT_TITLE: &str = "In an incident";

/// The title and space-separated commands of each remaining help group.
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
