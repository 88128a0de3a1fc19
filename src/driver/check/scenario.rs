//! Implements the driver contract checks as one scenario with three servers: `a` is primary first,
//! then the lagging `c`, and finally `b`.
//!
//! The checks do not trust the driver's observations alone, but compare them with a client's reads
//! and writes.

use std::time::Duration;

use serde_json::json;

use super::instance::{CheckResult, TestInstance};
use crate::handle::CallError;
use crate::wire::{DriverObservation, PingResult, ReplicationPosition, ServerState};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
/// Timeout for a call that is expected to time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
/// The contract lets Regent take a lower `silent_ms` as evidence that the primary is alive.
const ALIVE_BELOW_MS: u64 = 900;
/// How long a primary may be suspended before `silent_ms` must reach [`ALIVE_BELOW_MS`]. It allows
/// for servers that count whole seconds, and for data that was still in transit.
const SILENT_PRIMARY_LIMIT: Duration = Duration::from_secs(5);
/// The least time that a primary gets to stop listing a suspended standby. The contract says
/// "several seconds", so a short `--patience` must not fail a correct driver.
const SILENT_STANDBY_LIMIT: Duration = Duration::from_secs(10);

macro_rules! ensure {
    ($holds:expr, $($why:tt)*) => {{
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)*));
        }
    }};
}

/// An acknowledged test write, with the primary's replication position before and after it.
struct AcknowledgedWrite {
    key: String,
    before: ReplicationPosition,
    after: ReplicationPosition,
}

pub struct CheckScenario {
    instances: [TestInstance; 3],
    timeout: Duration,
    histories: Vec<String>,
    /// The test writes that the current primary must have.
    writes: Vec<AcknowledgedWrite>,
    /// The test writes that were lost when a lagging standby was promoted.
    lost: Vec<AcknowledgedWrite>,
}

/// Succeeds only if the driver replied with an error. `otherwise` is the failure message if the
/// call succeeded.
fn expect_refusal<T>(result: Result<T, CallError>, otherwise: &str) -> CheckResult {
    match result {
        Ok(_) => Err(otherwise.into()),
        Err(error) if error.is_driver_reply() => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

async fn position(of: &TestInstance) -> CheckResult<ReplicationPosition> {
    of.observe()
        .await?
        .position
        .ok_or_else(|| format!("observe returns no position for {}", of.hello.instance))
}

async fn wait_for_position(it: &TestInstance, goal: &ReplicationPosition) -> CheckResult {
    let has_all =
        |it: &DriverObservation| it.position.as_ref().is_some_and(|it| it.end >= goal.end);
    it.wait_until("catch up with its primary", has_all).await.map(drop)
}

async fn expect_closed(it: &TestInstance) -> CheckResult {
    let name = &it.hello.instance;
    ensure!(
        !it.observe().await?.is_open,
        "{name} reports is_open, but it should be closed to clients"
    );
    expect_refusal(
        it.has_key("stray").await,
        &format!("{name} serves a client while it should be closed"),
    )
}

/// Checks that the server is a standby that serves reads and rejects writes. Afterwards it still
/// accepts client connections.
async fn expect_read_only(it: &TestInstance) -> CheckResult {
    let name = &it.hello.instance;
    it.set_client_access(true).await?;
    it.has_key("stray").await.map_err(it.error_context("check_read"))?;
    expect_refusal(
        it.write("stray").await,
        &format!("{name} accepts a write without a promotion"),
    )?;
    ensure!(it.observe().await?.state == ServerState::Standby, "{name} is not a standby");
    Ok(())
}

async fn start_closed(it: &mut TestInstance) -> CheckResult<DriverObservation> {
    let seen = it.start().await?;
    ensure!(
        seen.upstream.is_none(),
        "{} has an upstream right after its start, but should have none",
        it.hello.instance
    );
    expect_closed(it).await?;
    Ok(seen)
}

impl CheckScenario {
    pub fn new(instances: [TestInstance; 3], timeout: Duration) -> Self {
        Self { instances, timeout, histories: Vec::new(), writes: Vec::new(), lost: Vec::new() }
    }

    pub async fn stop_drivers(&self) {
        for it in &self.instances {
            it.driver.stop().await;
        }
    }

    pub async fn check_hello(&mut self) -> CheckResult {
        for it in &self.instances {
            let greeting =
                it.driver.hello_response(self.timeout).await.map_err(it.error_context("hello"))?;
            ensure!(!greeting.engine.is_empty(), "hello returns an empty engine name");
            let seen =
                it.driver.observe(self.timeout).await.map_err(it.error_context("observe"))?;
            ensure!(
                seen.state == ServerState::Down,
                "observe reports the state {} before the server was started",
                json!(seen.state)
            );
        }
        self.expect_pong(PingResult::Refused, self.timeout).await
    }

    pub async fn check_start_rejects_clients(&mut self) -> CheckResult {
        for it in &mut self.instances {
            ensure!(start_closed(it).await?.is_empty, "a new server is not reported as empty");
        }
        Ok(())
    }

    pub async fn check_read_only_start(&mut self) -> CheckResult {
        let a = &self.instances[A];
        expect_read_only(a).await?;
        expect_refusal(
            a.driver.wait_for_standby_acks(0, self.timeout).await,
            "sync succeeds on a standby, but should fail",
        )
    }

    pub async fn check_promote(&mut self) -> CheckResult {
        self.make_primary(A).await
    }

    pub async fn check_position_advances(&mut self) -> CheckResult {
        for _ in 0..3 {
            self.write(A).await?;
            let before = position(&self.instances[A]).await?.end;
            self.sync(A, 0).await?;
            ensure!(
                position(&self.instances[A]).await?.end > before,
                "sync did not advance the end position from {before}"
            );
        }
        Ok(())
    }

    pub async fn check_follow(&mut self) -> CheckResult {
        self.join(A, &[B, C], false).await?;
        self.expect_pong(PingResult::Answers, self.timeout).await
    }

    pub async fn check_replace_and_delete(&mut self) -> CheckResult {
        const KEY: &str = "replaced";
        let a = &self.instances[A];
        for value in [Some("first"), Some("second"), None] {
            a.set_value(KEY, value).await.map_err(a.error_context("check_write"))?;
            let written = position(a).await?;
            self.sync(A, 2).await?;
            for it in &self.instances {
                wait_for_position(it, &written).await?;
                let found = it.read_value(KEY).await.map_err(it.error_context("check_read"))?;
                ensure!(
                    found.as_deref() == value,
                    "{} returns {} for a key whose last write was {}",
                    it.hello.instance,
                    json!(found),
                    json!(value)
                );
            }
        }
        Ok(())
    }

    pub async fn check_takeover(&mut self) -> CheckResult {
        self.stop_drivers().await;
        let [a, b, _] = &self.instances;
        let seen = a.observe().await?;
        ensure!(
            seen.state == ServerState::Primary && seen.is_open,
            "instance a is no longer an open primary after its driver restarted"
        );
        b.driver
            .follow(&a.address, false, self.timeout)
            .await
            .map_err(b.error_context("follow"))?;
        let seen = b.observe().await?;
        ensure!(
            a.is_upstream_of(&seen) && seen.is_open,
            "instance b stopped streaming, or is closed to clients, after a repeated follow"
        );
        self.write(A).await?;
        self.sync(A, 2).await
    }

    pub async fn check_frozen_server(&mut self) -> CheckResult {
        let [a, _, c] = &self.instances;
        a.freeze().await;
        expect_refusal(
            a.driver.observe(SHORT_TIMEOUT).await,
            "observe succeeds although the server is suspended (SIGSTOP)",
        )?;
        self.expect_pong(PingResult::Silent, SHORT_TIMEOUT).await?;
        a.thaw();
        c.freeze().await;
        let count = a
            .driver
            .wait_for_standby_acks(2, SHORT_TIMEOUT)
            .await
            .map_err(a.error_context("sync"))?;
        ensure!(count < 2, "sync counts a standby that is suspended (SIGSTOP)");
        c.thaw();
        self.sync(A, 2).await
    }

    pub async fn check_silent_primary(&mut self) -> CheckResult {
        let [a, b, _] = &self.instances;
        a.freeze().await;
        // A standby that has given up reconnecting reports no upstream.
        let has_noticed = |it: &DriverObservation| {
            it.state != ServerState::Busy
                && it.upstream.as_ref().is_none_or(|it| it.silent_ms >= ALIVE_BELOW_MS)
        };
        let what =
            format!("report a silent_ms of {ALIVE_BELOW_MS} or more for its suspended primary");
        b.wait_within(SILENT_PRIMARY_LIMIT, &what, has_noticed).await?;
        a.thaw();
        self.join(A, &[B, C], false).await
    }

    pub async fn check_silent_standby(&mut self) -> CheckResult {
        let [a, _, c] = &self.instances;
        c.freeze().await;
        let has_noticed = |it: &DriverObservation| {
            it.state == ServerState::Primary
                && it.streams.iter().all(|it| it.instance != c.hello.instance)
        };
        let limit = self.timeout.max(SILENT_STANDBY_LIMIT);
        a.wait_within(limit, "remove the suspended standby c from streams", has_noticed).await?;
        c.thaw();
        self.join(A, &[B, C], false).await
    }

    pub async fn check_detach(&mut self) -> CheckResult {
        let detached_at = self.detach_and_verify(C).await?;
        let end = position(&self.instances[A]).await?.end;
        ensure!(
            detached_at.end <= end,
            "instance c reports the end position {}, which is beyond its primary's {end}",
            detached_at.end
        );
        self.write(A).await?;
        self.sync(A, 1).await?;
        ensure!(
            self.detach_and_verify(C).await? == detached_at,
            "the position of instance c changed after detach"
        );
        expect_read_only(&self.instances[C]).await?;
        self.expect_true_position(C).await
    }

    pub async fn check_switchover(&mut self) -> CheckResult {
        self.write(A).await?;
        let a = &self.instances[A];
        a.set_client_access(false).await?;
        expect_refusal(
            a.write("stray").await,
            "a client's session can still write after admit(false)",
        )?;
        let last = position(a).await?;
        self.sync(A, 1).await?;
        self.instances[A].kill();
        self.detach_and_verify(B).await?;
        self.expect_complete(B, &last).await
    }

    pub async fn check_crash(&mut self) -> CheckResult {
        self.expect_pong(PingResult::Refused, self.timeout).await?;
        self.restart(A).await
    }

    pub async fn check_promote_min_position(&mut self) -> CheckResult {
        let c = &self.instances[C];
        let own = position(c).await?;
        c.set_client_access(false).await?;
        let beyond = ReplicationPosition { end: own.end.saturating_add(1), ..own.clone() };
        let foreign = ReplicationPosition { history: "another".into(), ..own.clone() };
        for expected in [beyond, foreign] {
            let promoted = c.driver.promote(Some(&expected), self.timeout).await;
            expect_refusal(
                promoted,
                &format!(
                    "instance c is only at {}, but accepts a promotion with at_least {}",
                    json!(own),
                    json!(expected)
                ),
            )?;
        }
        ensure!(position(c).await? == own, "a refused promotion has changed the position");
        expect_read_only(c).await
    }

    pub async fn check_new_history(&mut self) -> CheckResult {
        let end = position(&self.instances[C]).await?.end;
        self.lost = self.writes.extract_if(.., |it| it.before.end >= end).collect();
        self.make_primary(C).await?;
        self.write(C).await.map(drop)
    }

    pub async fn check_discard(&mut self) -> CheckResult {
        self.join(C, &[A, B], true).await
    }

    pub async fn check_shutdown(&mut self) -> CheckResult {
        // Detach `a` first, so that it cannot get ahead of `b`, which is promoted next.
        self.detach_and_verify(A).await?;
        self.write(C).await?;
        self.sync(C, 1).await?;
        self.instances[C].terminate().await?;
        self.detach_and_verify(B).await?;
        self.restart(C).await
    }

    pub async fn check_failover(&mut self) -> CheckResult {
        self.make_primary(B).await?;
        self.join(B, &[A], false).await
    }

    async fn expect_pong(&self, expected: PingResult, within: Duration) -> CheckResult {
        let [a, b, _] = &self.instances;
        let pong = b.driver.ping(&a.address, within).await.map_err(b.error_context("ping"))?;
        ensure!(
            pong == expected,
            "pinging instance a returns {} instead of {}",
            json!(pong),
            json!(expected)
        );
        Ok(())
    }

    async fn make_primary(&mut self, nth: usize) -> CheckResult {
        let it = &self.instances[nth];
        it.set_client_access(false).await?;
        let old = it.observe().await?.position;
        let promote = || it.driver.promote(old.as_ref(), self.timeout);
        let fork = promote().await.map_err(it.error_context("promote"))?;
        ensure!(
            !self.histories.contains(&fork.history),
            "promote reused the history {}, but must start a new one",
            fork.history
        );
        let (old_end, now) = (old.as_ref().map_or(0, |it| it.end), position(it).await?);
        ensure!(
            fork.end >= old_end,
            "promote returned the fork position {}, which is before the old end position {old_end}",
            fork.end
        );
        ensure!(
            now.history == fork.history && now.end >= fork.end,
            "promote returned {}, but observe says {}",
            json!(fork),
            json!(now)
        );
        let again = promote().await.map_err(it.error_context("a repeated promote"))?;
        ensure!(
            again == fork,
            "promote returned {}, but a repeated promote returned {}",
            json!(fork),
            json!(again)
        );
        ensure!(
            it.observe().await?.state == ServerState::Primary,
            "observe does not report the state primary after promote"
        );
        self.histories.push(fork.history);
        expect_closed(it).await?;
        it.set_client_access(true).await
    }

    /// Writes a new key, and returns the position after it.
    async fn write(&mut self, nth: usize) -> CheckResult<ReplicationPosition> {
        let (it, key) =
            (&self.instances[nth], format!("key{}", self.writes.len() + self.lost.len()));
        let before = position(it).await?;
        it.write(&key).await.map_err(it.error_context("check_write"))?;
        let after = position(it).await?;
        ensure!(
            self.histories.last() == Some(&after.history),
            "the history has changed without a promotion"
        );
        ensure!(
            after.end > before.end,
            "a write did not advance the end position from {}",
            after.end
        );
        self.writes.push(AcknowledgedWrite { key, before, after: after.clone() });
        Ok(after)
    }

    async fn sync(&self, nth: usize, expected: u32) -> CheckResult {
        let it = &self.instances[nth];
        let count = it
            .driver
            .wait_for_standby_acks(expected, self.timeout)
            .await
            .map_err(it.error_context("sync"))?;
        ensure!(count == expected, "sync counts {count} standbys, but {expected} are streaming");
        Ok(())
    }

    async fn join(&mut self, primary: usize, standbys: &[usize], discard: bool) -> CheckResult {
        for &nth in standbys {
            self.instances[nth].join_as_standby(&self.instances[primary], discard).await?;
        }
        let last = self.write(primary).await?;
        self.sync(primary, standbys.len() as u32).await?;
        for &nth in standbys {
            wait_for_position(&self.instances[nth], &last).await?;
            self.expect_complete(nth, &last).await?;
        }
        Ok(())
    }

    async fn detach_and_verify(&self, nth: usize) -> CheckResult<ReplicationPosition> {
        let it = &self.instances[nth];
        let seen = it
            .driver
            .detach_from_upstream(self.timeout)
            .await
            .map_err(it.error_context("detach"))?;
        ensure!(seen.upstream.is_none(), "detach still reports an upstream");
        let place = position(it).await?;
        ensure!(
            seen.position.as_ref() == Some(&place),
            "detach returned {}, but observe says {}",
            json!(seen.position),
            json!(place)
        );
        ensure!(self.histories.last() == Some(&place.history), "detach has changed the history");
        Ok(place)
    }

    async fn restart(&mut self, nth: usize) -> CheckResult {
        let it = &mut self.instances[nth];
        it.wait_until("go down", |it| it.state == ServerState::Down).await?;
        start_closed(it).await?;
        expect_read_only(it).await?;
        self.expect_true_position(nth).await
    }

    /// Checks that a standby has reached the position `last`, and has exactly the same writes as
    /// its primary.
    async fn expect_complete(&self, nth: usize, last: &ReplicationPosition) -> CheckResult {
        let it = &self.instances[nth];
        let (name, own) = (&it.hello.instance, position(it).await?);
        ensure!(
            own.history == last.history && own.end >= last.end,
            "{name} is only at {}, although sync confirmed a position beyond {}",
            json!(own),
            json!(last)
        );
        expect_read_only(it).await?;
        for AcknowledgedWrite { key, .. } in &self.writes {
            ensure!(
                it.has_key(key).await.map_err(it.error_context("check_read"))?,
                "{name} is missing the test key {key}"
            );
        }
        for AcknowledgedWrite { key, .. } in &self.lost {
            let has = it.has_key(key).await.map_err(it.error_context("check_read"))?;
            ensure!(!has, "{name} still has the test key {key}, which its primary does not have");
        }
        Ok(())
    }

    /// Checks that a detached server has every write before its reported position, and none after
    /// it.
    async fn expect_true_position(&self, nth: usize) -> CheckResult {
        let it = &self.instances[nth];
        let (name, seen) = (&it.hello.instance, it.observe().await?);
        for AcknowledgedWrite { key, before, after } in &self.writes {
            let has = it.has_key(key).await.map_err(it.error_context("check_read"))?;
            ensure!(
                !has || !seen.is_empty,
                "{name} is reported as empty, but has the test key {key}"
            );
            let own = seen.position.as_ref().filter(|it| it.history == after.history);
            let Some(&ReplicationPosition { end, .. }) = own else { continue };
            ensure!(
                has || end < after.end,
                "{name} reports the end position {end}, but is missing {key}, which was written \
                 before it"
            );
            ensure!(
                !has || end > before.end,
                "{name} reports the end position {end}, but has {key}, which was written after it"
            );
        }
        Ok(())
    }
}
