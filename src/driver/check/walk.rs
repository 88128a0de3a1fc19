//! The checks, as one life of a service: `a` is primary, then `c`, which lags, and then `b`.
//!
//! A check never rests on the driver's observations alone. It compares them with a client's reads and writes.

use std::time::Duration;

use serde_json::json;

use super::instance::{Instance, Verdict};
use crate::handle::CallError;
use crate::wire::{Observed, Place, Pong, State};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
/// The `within` of a call that is expected to use all of its time.
const SHORT: Duration = Duration::from_millis(300);

macro_rules! ensure {
    ($holds:expr, $($why:tt)*) => {{
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)*));
        }
    }};
}

/// An acknowledged write, between two positions of its primary.
struct Write {
    key: String,
    before: Place,
    after: Place,
}

pub struct Walk {
    all: [Instance; 3],
    patience: Duration,
    histories: Vec<String>,
    /// The writes that the present primary must have.
    writes: Vec<Write>,
    /// The writes beyond a fork.
    lost: Vec<Write>,
}

/// Passes only if the driver has answered with an error.
fn refused<T>(result: Result<T, CallError>, otherwise: &str) -> Verdict {
    match result {
        Ok(_) => Err(otherwise.into()),
        Err(error) if error.is_answered() => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

async fn position(of: &Instance) -> Verdict<Place> {
    of.observe()
        .await?
        .position
        .ok_or_else(|| format!("observe returns no position for {}", of.hello.instance))
}

async fn expect_closed(it: &Instance) -> Verdict {
    let name = &it.hello.instance;
    ensure!(
        !it.observe().await?.is_open,
        "{name} reports is_open, but it should be closed to clients"
    );
    refused(it.has("stray").await, &format!("{name} serves a client while it should be closed"))
}

/// Leaves the server open.
async fn expect_read_only(it: &Instance) -> Verdict {
    let name = &it.hello.instance;
    it.admit(true).await?;
    it.has("stray").await.map_err(it.failed("check_read"))?;
    refused(it.write("stray").await, &format!("{name} accepts a write without a promotion"))?;
    ensure!(it.observe().await?.state == State::Standby, "{name} is not a standby");
    Ok(())
}

async fn start_closed(it: &mut Instance) -> Verdict<Observed> {
    let seen = it.start().await?;
    ensure!(
        seen.upstream.is_none(),
        "{} has an upstream right after its start, but should have none",
        it.hello.instance
    );
    expect_closed(it).await?;
    Ok(seen)
}

impl Walk {
    pub fn new(all: [Instance; 3], patience: Duration) -> Self {
        Self { all, patience, histories: Vec::new(), writes: Vec::new(), lost: Vec::new() }
    }

    pub async fn stop_drivers(&self) {
        for it in &self.all {
            it.driver.stop().await;
        }
    }

    pub async fn hello(&mut self) -> Verdict {
        for it in &self.all {
            let greeting = it.driver.greeting(self.patience).await.map_err(it.failed("hello"))?;
            ensure!(!greeting.engine.is_empty(), "hello returns an empty engine name");
            let seen = it.driver.observe(self.patience).await.map_err(it.failed("observe"))?;
            ensure!(
                seen.state == State::Down,
                "observe reports the state {} before the server was started",
                json!(seen.state)
            );
        }
        self.expect_pong(Pong::Refused, self.patience).await
    }

    pub async fn closed_start(&mut self) -> Verdict {
        for it in &mut self.all {
            ensure!(start_closed(it).await?.is_empty, "a new server is not reported as empty");
        }
        Ok(())
    }

    pub async fn read_only_start(&mut self) -> Verdict {
        let a = &self.all[A];
        expect_read_only(a).await?;
        refused(
            a.driver.sync(0, self.patience).await,
            "sync succeeds on a standby, but should fail",
        )
    }

    pub async fn promote(&mut self) -> Verdict {
        self.make_primary(A).await
    }

    pub async fn moving_end(&mut self) -> Verdict {
        for _ in 0..3 {
            self.write(A).await?;
            let before = position(&self.all[A]).await?.end;
            self.sync(A, 0).await?;
            ensure!(
                position(&self.all[A]).await?.end > before,
                "sync did not advance the end position from {before}"
            );
        }
        Ok(())
    }

    pub async fn follow(&mut self) -> Verdict {
        self.join(A, &[B, C], false).await?;
        self.expect_pong(Pong::Answers, self.patience).await
    }

    pub async fn takeover(&mut self) -> Verdict {
        self.stop_drivers().await;
        let [a, b, _] = &self.all;
        let seen = a.observe().await?;
        ensure!(
            seen.state == State::Primary && seen.is_open,
            "instance a is no longer an open primary after its driver restarted"
        );
        b.driver.follow(&a.address, false, self.patience).await.map_err(b.failed("follow"))?;
        let seen = b.observe().await?;
        ensure!(
            a.feeds(&seen) && seen.is_open,
            "instance b stopped streaming, or is closed to clients, after a repeated follow"
        );
        self.write(A).await?;
        self.sync(A, 2).await
    }

    pub async fn frozen_server(&mut self) -> Verdict {
        let [a, _, c] = &self.all;
        a.freeze().await;
        refused(
            a.driver.observe(SHORT).await,
            "observe succeeds although the server is suspended (SIGSTOP)",
        )?;
        self.expect_pong(Pong::Silent, SHORT).await?;
        a.thaw();
        c.freeze().await;
        let count = a.driver.sync(2, SHORT).await.map_err(a.failed("sync"))?;
        ensure!(count < 2, "sync counts a standby that is suspended (SIGSTOP)");
        c.thaw();
        self.sync(A, 2).await
    }

    pub async fn detach(&mut self) -> Verdict {
        let pledged = self.detached(C).await?;
        let end = position(&self.all[A]).await?.end;
        ensure!(
            pledged.end <= end,
            "instance c reports the end position {}, which is beyond its primary's {end}",
            pledged.end
        );
        self.write(A).await?;
        self.sync(A, 1).await?;
        ensure!(
            self.detached(C).await? == pledged,
            "the position of instance c changed after detach"
        );
        expect_read_only(&self.all[C]).await?;
        self.expect_true_position(C).await
    }

    pub async fn switchover(&mut self) -> Verdict {
        self.write(A).await?;
        let a = &self.all[A];
        a.admit(false).await?;
        refused(a.write("stray").await, "a client's session can still write after admit(false)")?;
        let last = position(a).await?;
        self.sync(A, 1).await?;
        self.all[A].kill();
        self.detached(B).await?;
        self.expect_complete(B, &last).await
    }

    pub async fn crash(&mut self) -> Verdict {
        self.expect_pong(Pong::Refused, self.patience).await?;
        self.restart(A).await
    }

    pub async fn at_least(&mut self) -> Verdict {
        let c = &self.all[C];
        let own = position(c).await?;
        c.admit(false).await?;
        let beyond = Place { end: own.end.saturating_add(1), ..own.clone() };
        let foreign = Place { history: "another".into(), ..own.clone() };
        for wanted in [beyond, foreign] {
            let promoted = c.driver.promote(Some(&wanted), self.patience).await;
            refused(
                promoted,
                &format!(
                    "instance c is only at {}, but accepts a promotion with at_least {}",
                    json!(own),
                    json!(wanted)
                ),
            )?;
        }
        ensure!(position(c).await? == own, "a refused promotion has changed the position");
        expect_read_only(c).await
    }

    pub async fn new_history(&mut self) -> Verdict {
        let end = position(&self.all[C]).await?.end;
        self.lost = self.writes.extract_if(.., |it| it.before.end >= end).collect();
        self.make_primary(C).await?;
        self.write(C).await.map(drop)
    }

    pub async fn discard(&mut self) -> Verdict {
        self.join(C, &[A, B], true).await
    }

    pub async fn shutdown(&mut self) -> Verdict {
        // In this order, `a` is not ahead of `b`, which is promoted next.
        self.detached(A).await?;
        self.write(C).await?;
        self.sync(C, 1).await?;
        self.all[C].terminate().await?;
        self.detached(B).await?;
        self.restart(C).await
    }

    pub async fn failover(&mut self) -> Verdict {
        self.make_primary(B).await?;
        self.join(B, &[A], false).await
    }

    async fn expect_pong(&self, wanted: Pong, within: Duration) -> Verdict {
        let [a, b, _] = &self.all;
        let pong = b.driver.ping(&a.address, within).await.map_err(b.failed("ping"))?;
        ensure!(
            pong == wanted,
            "pinging instance a returns {} instead of {}",
            json!(pong),
            json!(wanted)
        );
        Ok(())
    }

    async fn make_primary(&mut self, nth: usize) -> Verdict {
        let it = &self.all[nth];
        it.admit(false).await?;
        let old = it.observe().await?.position;
        let promote = || it.driver.promote(old.as_ref(), self.patience);
        let fork = promote().await.map_err(it.failed("promote"))?;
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
        let again = promote().await.map_err(it.failed("a repeated promote"))?;
        ensure!(
            again == fork,
            "promote returned {}, but a repeated promote returned {}",
            json!(fork),
            json!(again)
        );
        ensure!(
            it.observe().await?.state == State::Primary,
            "observe does not report the state primary after promote"
        );
        self.histories.push(fork.history);
        expect_closed(it).await?;
        it.admit(true).await
    }

    /// Writes a new key, and returns the position after it.
    async fn write(&mut self, nth: usize) -> Verdict<Place> {
        let (it, key) = (&self.all[nth], format!("key{}", self.writes.len() + self.lost.len()));
        let before = position(it).await?;
        it.write(&key).await.map_err(it.failed("check_write"))?;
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
        self.writes.push(Write { key, before, after: after.clone() });
        Ok(after)
    }

    async fn sync(&self, nth: usize, wanted: u32) -> Verdict {
        let it = &self.all[nth];
        let count = it.driver.sync(wanted, self.patience).await.map_err(it.failed("sync"))?;
        ensure!(count == wanted, "sync counts {count} standbys, but {wanted} are streaming");
        Ok(())
    }

    async fn join(&mut self, primary: usize, standbys: &[usize], discard: bool) -> Verdict {
        for &nth in standbys {
            self.all[nth].join(&self.all[primary], discard).await?;
        }
        let last = self.write(primary).await?;
        self.sync(primary, standbys.len() as u32).await?;
        for &nth in standbys {
            let has_all = |it: &Observed| it.position.as_ref().is_some_and(|it| it.end >= last.end);
            self.all[nth].until("catch up with its primary", has_all).await?;
            self.expect_complete(nth, &last).await?;
        }
        Ok(())
    }

    async fn detached(&self, nth: usize) -> Verdict<Place> {
        let it = &self.all[nth];
        let seen = it.driver.detach(self.patience).await.map_err(it.failed("detach"))?;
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

    async fn restart(&mut self, nth: usize) -> Verdict {
        let it = &mut self.all[nth];
        it.until("go down", |it| it.state == State::Down).await?;
        start_closed(it).await?;
        expect_read_only(it).await?;
        self.expect_true_position(nth).await
    }

    /// A standby has reached `last`, with exactly the writes of its primary.
    async fn expect_complete(&self, nth: usize, last: &Place) -> Verdict {
        let it = &self.all[nth];
        let (name, own) = (&it.hello.instance, position(it).await?);
        ensure!(
            own.history == last.history && own.end >= last.end,
            "{name} is only at {}, although sync confirmed a position beyond {}",
            json!(own),
            json!(last)
        );
        expect_read_only(it).await?;
        for Write { key, .. } in &self.writes {
            ensure!(
                it.has(key).await.map_err(it.failed("check_read"))?,
                "{name} is missing the test key {key}"
            );
        }
        for Write { key, .. } in &self.lost {
            let has = it.has(key).await.map_err(it.failed("check_read"))?;
            ensure!(!has, "{name} still has the test key {key}, which its primary does not have");
        }
        Ok(())
    }

    /// A server without an upstream has each write below its position, and none beyond it.
    async fn expect_true_position(&self, nth: usize) -> Verdict {
        let it = &self.all[nth];
        let (name, seen) = (&it.hello.instance, it.observe().await?);
        for Write { key, before, after } in &self.writes {
            let has = it.has(key).await.map_err(it.failed("check_read"))?;
            ensure!(
                !has || !seen.is_empty,
                "{name} is reported as empty, but has the test key {key}"
            );
            let own = seen.position.as_ref().filter(|it| it.history == after.history);
            let Some(&Place { end, .. }) = own else { continue };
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
