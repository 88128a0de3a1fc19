//! Chooses the timeouts of a test cluster with databases: short by default, and relaxed when other
//! test clusters run at the same time.
//!
//! `.config/nextest.toml` lists the timed tests, which assert a duration or depend on short
//! timeouts, and therefore run alone. nextest runs all other tests two at a time in the test group
//! `relaxed`, and passes the group's name in the environment. `cargo test` runs one cluster at a
//! time, so it always uses the short timeouts.
//!
//! | | short | relaxed | what the timeout delays |
//! |---|---|---|---|
//! | lease | 3 s | 10 s | a failover in lease mode, a session expiry, promotions after a recovery |
//! | unresponsive host | 0.6 s | 3 s | each failover after the loss of a host |
//! | Raft profile | `lan` | `wan` | each Raft leader election |
//!
//! Agents use idle polling only with the profile `lan`, so a test of idle polling must be listed as
//! timed.

use std::time::Duration;

use regent_core::spec::{DetectionTimeouts, LossBound, Policy, ReplicationMode};
use regent_lab::LabRaftProfile;
use regent_lab::writer::ClientTiming;

/// Two labs and two other busy processes leave each lab about a third of the CPU time that it has alone.
const SLOWDOWN: u32 = 3;

pub fn is_relaxed() -> bool {
    std::env::var_os("NEXTEST_TEST_GROUP").is_some_and(|group| group == "relaxed")
}

/// The primary's lease.
pub fn ttl() -> Duration {
    Duration::from_secs(if is_relaxed() { 10 } else { 3 })
}

/// The Raft profile. With `wan`, a follower waits at least 1.5 s for a silent leader.
pub fn profile() -> LabRaftProfile {
    if is_relaxed() { LabRaftProfile::Wan } else { LabRaftProfile::Lan }
}

pub fn detection() -> DetectionTimeouts {
    match is_relaxed() {
        true => DetectionTimeouts {
            silent_host_ms: 3_000,
            stalled_disk_ms: 10_000,
            no_login_ms: 20_000,
        },
        false => DetectionTimeouts::default(),
    }
}

/// Gives a lab's policy the relaxed failure detection, and a loss bound that fits its longer lease.
pub fn relax(policy: &mut Policy) {
    policy.detection = detection();
    if policy.mode == ReplicationMode::Lease {
        // The default bound covers only the default lease, so each failover would wait for approval.
        policy.loss_bound.max_ms = LossBound::default_max_ms(policy.ttl_ms);
    }
}

/// The lease and the failure detection, as lines for the table `[policy]` of a declaration file.
pub fn policy_lines() -> String {
    let DetectionTimeouts { silent_host_ms, stalled_disk_ms, no_login_ms } = detection();
    format!(
        "ttl_ms = {}\ndetection.silent_host_ms = {silent_host_ms}\n\
         detection.stalled_disk_ms = {stalled_disk_ms}\ndetection.no_login_ms = {no_login_ms}\n",
        ttl().as_millis()
    )
}

/// The deadline for something that takes at most `alone` when the lab runs alone.
pub fn patience(alone: Duration) -> Duration {
    if is_relaxed() { SLOWDOWN * alone } else { alone }
}

/// The same, as the value of a command-line option.
pub fn patience_option(seconds: u64) -> String {
    format!("{}s", patience(Duration::from_secs(seconds)).as_secs())
}

/// The pace of the application, and its deadlines for a login and for a statement.
pub fn client_timing() -> ClientTiming {
    let usual = ClientTiming::STEADY;
    ClientTiming {
        connect_timeout: patience(usual.connect_timeout),
        statement_timeout: patience(usual.statement_timeout),
        ..usual
    }
}
