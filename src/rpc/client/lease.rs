//! Sessions and leases: acquiring the permission to act, and checking at any instant whether it is
//! still valid.
//!
//! ```no_run
//! # use regent_rpc::client::*;
//! # async fn run(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! let session = Session::open(&client, SessionOptions::default()).await?;
//! let lease = session
//!     .campaign(&"orders".parse()?, b"10.0.0.7:5432", CampaignOptions::default())
//!     .await?;
//! while lease.is_held() {
//!     // Do one short action, and pass `lease.epoch()` to the resource, which refuses lower epochs.
//! }
//! # Ok(()) }
//! ```
//!
//! [`Lease::is_held`] becomes false before the cluster can give the lease to another session. This
//! is true even if the network or the coordinators fail, or this process is frozen or suspended,
//! because the function reads both clocks itself and depends on no task. It cannot interrupt an
//! action in progress, so each action must be short, or the resource must check the epoch.
//!
//! # Dropping
//!
//! A dropped lease ends immediately, and the client resigns it in the background, retrying until
//! the cluster confirms or the session ends. A session ends when its last handle is dropped (its
//! leases are handles too), and the client then closes it in the background. Both steps only let
//! other candidates acquire the lease sooner, since it would expire anyway. To wait for the
//! cluster's confirmation, call [`Lease::resign`] and [`Session::close`].

mod campaign;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_core::id::{ElectionName, Epoch, Locality, Nonce, SessionId};
use regent_core::lease::holder::{EpochStatus, HolderSession, VoidReason};
use regent_core::lease::{ClockMargins, HolderClock};
use regent_core::time::ClockReading;
use tokio::sync::oneshot;

use super::candidacy::{Candidacies, Candidacy};
use super::resign::Resignation;
use super::session_state::SharedSessionState;
use super::{CallError, CallErrorKind, Client};
use crate::convert::election::DEFAULT_FENCE_BUDGET_MS;
use crate::pb::v1;

/// A waiting task rechecks at least this often even without a notification, because timers stop
/// while the machine is suspended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Options for opening a session.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    /// How long the cluster keeps the session without a renewal. A TTL that is too short for the
    /// lease timing budget (C6) is refused, and `status` shows the minimum.
    pub ttl: Duration,
    /// How often to renew; `None`: `min(500 ms, ttl/10)`.
    pub renew_interval: Option<Duration>,
    /// How long this client needs to stop acting. A lease ends locally this much earlier than its
    /// TTL.
    pub fence_budget: Duration,
    /// A human-readable description, such as the host and program name.
    pub label: String,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(10),
            renew_interval: None,
            fence_budget: Duration::from_millis(DEFAULT_FENCE_BUDGET_MS),
            label: String::new(),
        }
    }
}

/// How to campaign.
#[derive(Clone, Debug, Default)]
pub struct CampaignOptions {
    /// Candidates with a higher priority win first.
    pub priority: i32,
    /// Where this client is.
    pub locality: Locality,
    /// How long to wait in the queue, or `None` for no limit. The campaign is always sent, so even
    /// a wait of zero wins an election that has no leader. The last request and the confirmation of
    /// a win may together take up to the client's timeout in addition.
    pub wait: Option<Duration>,
}

/// The reason why a lease was not acquired or has ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LeaseError {
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The session has ended, and so have all its leases. Open a new session.
    #[error("the session has ended: {}", session_end_text(*.0))]
    SessionOver(VoidReason),
    /// The lease is over.
    #[error("the lease of {election} under epoch {epoch} has ended")]
    Over {
        election: ElectionName,
        /// The epoch of the lease that has ended.
        epoch: Epoch,
    },
    /// This session already has a campaign or a lease in this election.
    #[error("this session is already a candidate for, or the leader of, {0}")]
    SeatTaken(ElectionName),
    /// The session was still in the queue after `CampaignOptions::wait`. If the coordinators did not
    /// answer, the error is [`LeaseError::Call`] instead.
    #[error("did not win the election {election} within {} ms", waited.as_millis())]
    NotWon {
        election: ElectionName,
        /// How long the campaign waited.
        waited: Duration,
    },
}

pub(super) fn session_end_text(reason: VoidReason) -> &'static str {
    match reason {
        VoidReason::SessionGone => "the cluster reports that it is no longer open",
        VoidReason::NonceStale => "another process of this client has taken it over",
        VoidReason::ClockChanged => "this machine's clock changed",
        VoidReason::IncarnationChanged => "the cluster was restored",
        VoidReason::ClockDiffers => "this machine's clock differs from the cluster's",
        VoidReason::Closed => "it was closed",
    }
}

/// An open session. Clones refer to the same session.
#[derive(Clone)]
pub struct Session {
    inner: Arc<SessionInner>,
}

struct SessionInner {
    client: Client,
    state: Arc<SharedSessionState>,
    session: SessionId,
    nonce: Nonce,
    candidacies: Candidacies,
    closed: AtomicBool,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("id", &self.inner.session).finish_non_exhaustive()
    }
}

impl Session {
    /// Opens a session and starts to renew it in the background.
    ///
    /// # Errors
    /// [`CallError`]. If the TTL is too short, the error contains the minimum.
    pub async fn open(client: &Client, options: SessionOptions) -> Result<Self, CallError> {
        // The nonce is random, so that a restarted client is never mistaken for its predecessor.
        let nonce = Nonce(rand::random_range(1..=u64::MAX));
        let request = v1::OpenSessionRequest {
            request: None,
            ttl_ms: millis(options.ttl),
            renew_interval_ms: options.renew_interval.map_or(0, millis),
            fence_budget_ms: millis(options.fence_budget),
            nonce: nonce.0,
            label: options.label,
        };
        let opened = client.open_session(&request).await?;
        let session = SessionId(opened.session);
        let rules = ClockMargins {
            max_drift_ppm: opened.rho_ppm.max(ClockMargins::PRODUCTION.max_drift_ppm),
            ..ClockMargins::PRODUCTION
        };
        let of = HolderSession {
            session,
            nonce,
            incarnation: opened.stamp.map_or(0, |stamp| stamp.incarnation),
            ttl_ms: opened.ttl_ms,
            renew_interval_ms: opened.renew_interval_ms,
            fence_budget_ms: opened.fence_budget_ms,
        };
        let state = Arc::new(SharedSessionState::new(HolderClock::new(of, rules)));
        client.renewer().add_session(Arc::clone(&state));
        let inner = SessionInner {
            client: client.clone(),
            state,
            session,
            nonce,
            candidacies: Candidacies::default(),
            closed: AtomicBool::new(false),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    pub fn id(&self) -> SessionId {
        self.inner.session
    }

    pub(super) fn shared_state(&self) -> &SharedSessionState {
        &self.inner.state
    }

    pub(super) fn now(&self) -> ClockReading {
        self.inner.now()
    }

    /// Renews sooner than planned.
    pub(super) fn renew_soon(&self) {
        self.inner.client.renewer().renew_soon(self.inner.session);
    }

    /// Renews the session together with the next message on the agent's stream.
    pub(super) fn renew_with_next_message(&self) {
        self.inner.client.renewer().renew_with_next_message(self.inner.session);
    }

    /// Returns why the session has ended, or `None` if it is still open.
    pub fn over(&self) -> Option<VoidReason> {
        self.inner.state.clock().session_end_reason()
    }

    /// Whether a renewal was acknowledged so recently that leases of this session may be acted on.
    pub fn is_live(&self) -> bool {
        let now = self.inner.now();
        let clock = self.inner.state.clock();
        clock.valid_until().is_some_and(|until| is_before(now, until))
    }

    /// Closes the session. All its leases end immediately and pass to the next candidates.
    ///
    /// # Errors
    /// [`CallError`] if the cluster did not confirm. The leases have still ended locally.
    pub async fn close(self) -> Result<(), CallError> {
        self.inner.end();
        self.inner.client.close_session(self.inner.session, self.inner.nonce).await.map(|_| ())
    }

    /// Stops renewing the session without closing it. The session then expires after its TTL,
    /// unless another session replaces it first. An expired lease is stronger evidence that its
    /// holder has stopped than a closed one.
    pub fn abandon(&self) {
        self.inner.end();
    }
}

impl SessionInner {
    fn now(&self) -> ClockReading {
        self.client.inner.clock.now()
    }

    fn standing(&self, epoch: Epoch) -> EpochStatus {
        let mut clock = self.state.clock();
        // Read the time while holding the lock, so that no other thread can have evaluated a later
        // time first.
        clock.epoch_status(self.now(), epoch)
    }

    /// Waits until a renewal that includes `epoch` is acknowledged. Returns false if the lease ends
    /// first.
    async fn wait_until_confirmed(&self, epoch: Epoch) -> bool {
        let mut happened = self.state.subscribe();
        loop {
            match self.standing(epoch) {
                EpochStatus::Held => return true,
                EpochStatus::Over => return false,
                EpochStatus::Unconfirmed => {
                    let _ = tokio::time::timeout(POLL_INTERVAL, happened.changed()).await;
                }
            }
        }
    }

    /// Ends the session and all its leases locally. Returns true if the session was still open.
    fn end(&self) -> bool {
        let was_open = !self.closed.swap(true, Ordering::AcqRel);
        self.state.clock().invalidate(VoidReason::Closed);
        self.state.notify_subscribers();
        if was_open && let Some(renewer) = self.client.inner.renewer.get() {
            renewer.remove_session(self.session);
        }
        was_open
    }
}

impl Drop for SessionInner {
    fn drop(&mut self) {
        let gone = self.state.is_gone();
        if self.end() && !gone {
            let (client, session, nonce) = (self.client.clone(), self.session, self.nonce);
            in_background(async move {
                if let Err(error) = client.close_session(session, nonce).await {
                    tracing::debug!(
                        %session,
                        %error,
                        "could not close a session that the application dropped"
                    );
                }
            });
        }
    }
}

/// A session's participation in an election, as a queued candidate or as the leader. Dropping it
/// resigns.
struct CandidacyGuard {
    inner: Arc<SessionInner>,
    election: ElectionName,
    candidacy: Arc<Candidacy>,
    /// The epoch of the lease, or `None` while the session is still queued.
    epoch: Option<Epoch>,
    given_up: AtomicBool,
}

impl CandidacyGuard {
    fn new(inner: Arc<SessionInner>, election: ElectionName, candidacy: Arc<Candidacy>) -> Self {
        Self { inner, election, candidacy, epoch: None, given_up: AtomicBool::new(false) }
    }

    /// Resigns an unusable grant through the candidacy's idempotency slot, without ending the
    /// campaign.
    async fn resign(&self, epoch: Epoch) -> Result<(), CallError> {
        let inner = &self.inner;
        let (session, nonce) = (inner.session, inner.nonce);
        let mut slot = self.candidacy.idempotency_slot.lock().await;
        let id = slot.next_request_id();
        let outcome = inner.client.resign(id, &self.election, session, nonce, Some(epoch)).await;
        match outcome {
            // This grant is no longer in force. The next campaign request shows whether another one
            // is.
            Err(error) if error.kind() == CallErrorKind::Refused => Ok(()),
            outcome => outcome.map(|_| ()),
        }
    }

    /// Ends the candidacy locally. Only the first call returns the resignation to send to the
    /// cluster.
    fn give_up(&self) -> Option<Resignation> {
        if self.given_up.swap(true, Ordering::AcqRel) {
            return None;
        }
        let inner = &self.inner;
        if let Some(epoch) = self.epoch {
            inner.state.clock().mark_resigned(epoch);
            inner.state.notify_subscribers();
        }
        Some(Resignation {
            client: inner.client.clone(),
            session_state: Arc::clone(&inner.state),
            session: inner.session,
            nonce: inner.nonce,
            election: self.election.clone(),
            epoch: self.epoch,
            generation: self.candidacy.free(),
            candidacy: Arc::clone(&self.candidacy),
        })
    }

    fn give_up_in_background(&self, after: Duration) {
        let Some(work) = self.give_up() else { return };
        in_background(async move {
            if !after.is_zero() {
                tokio::time::sleep(after).await;
            }
            work.run(oneshot::channel().0).await;
        });
    }
}

impl Drop for CandidacyGuard {
    fn drop(&mut self) {
        self.give_up_in_background(Duration::ZERO);
    }
}

/// Spawns `work` on the current tokio runtime. Outside a runtime it does nothing, and the leases
/// simply expire.
fn in_background(work: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(work);
    }
}

/// The permission to act as the leader of an election.
pub struct Lease {
    guard: CandidacyGuard,
}

impl std::fmt::Debug for Lease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease")
            .field("election", &self.guard.election)
            .field("epoch", &self.epoch())
            .finish_non_exhaustive()
    }
}

impl Lease {
    pub fn election(&self) -> &ElectionName {
        &self.guard.election
    }

    /// Returns the fencing token. Pass it to the protected resource with every action.
    pub fn epoch(&self) -> Epoch {
        self.guard.epoch.unwrap_or(Epoch::NONE)
    }

    /// Whether acting is allowed now. Costs two readings of the clock and a lock that is held for
    /// nanoseconds. Once false it stays false.
    pub fn is_held(&self) -> bool {
        self.guard.inner.standing(self.epoch()) == EpochStatus::Held
    }

    /// Returns how long the lease remains valid without a further renewal, or zero if it is not
    /// held.
    pub fn held_for(&self) -> Duration {
        if !self.is_held() {
            return Duration::ZERO;
        }
        let inner = &self.guard.inner;
        let until = inner.state.clock().valid_until();
        until.map_or(Duration::ZERO, |until| time_until(inner.now(), until))
    }

    /// Waits until the lease ends for any reason. The holder then has its `fence_budget` to stop
    /// acting. After that time the client resigns, so that a session that stays open does not block
    /// the election.
    pub async fn lost(&self) {
        let inner = &self.guard.inner;
        let mut happened = inner.state.subscribe();
        while inner.standing(self.epoch()) != EpochStatus::Over {
            let until = inner.state.clock().valid_until();
            let left = until.map_or(Duration::ZERO, |until| time_until(inner.now(), until));
            // Sleep until just after the deadline, to avoid a busy loop shortly before it.
            let wait = (left + Duration::from_millis(1)).min(POLL_INTERVAL);
            let _ = tokio::time::timeout(wait, happened.changed()).await;
        }
        let budget_ms = inner.state.clock().session().fence_budget_ms;
        self.guard.give_up_in_background(Duration::from_millis(budget_ms));
    }

    /// Publishes `value` under this lease's epoch.
    ///
    /// # Errors
    /// [`LeaseError::Over`], without contacting the cluster, if the lease has ended. Otherwise the
    /// cluster's error.
    pub async fn proclaim(&self, value: &[u8]) -> Result<(), LeaseError> {
        let (election, epoch) = (&self.guard.election, self.epoch());
        if !self.is_held() {
            return Err(LeaseError::Over { election: election.clone(), epoch });
        }
        let inner = &self.guard.inner;
        inner.client.proclaim(election, inner.session, epoch, value).await?;
        Ok(())
    }

    /// Gives up the lease. It ends locally before the cluster is notified.
    ///
    /// # Errors
    /// [`CallError`] if the cluster did not confirm. If no coordinator was reachable, the client
    /// retries in the background for as long as the session is open.
    pub async fn resign(self) -> Result<(), CallError> {
        let Some(work) = self.guard.give_up() else { return Ok(()) };
        let (first, outcome) = oneshot::channel();
        // Use a separate task, so that the resignation continues if the caller stops waiting.
        tokio::spawn(work.run(first));
        outcome.await.unwrap_or(Ok(()))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Whether `now` is before `until` on both clocks.
fn is_before(now: ClockReading, until: ClockReading) -> bool {
    now.boottime_us < until.boottime_us && now.raw_us < until.raw_us
}

/// Returns the time from `now` to `until` on whichever of the two clocks reaches `until` first.
fn time_until(now: ClockReading, until: ClockReading) -> Duration {
    let boot = until.boottime_us.saturating_sub(now.boottime_us);
    let raw = until.raw_us.saturating_sub(now.raw_us);
    Duration::from_micros(boot.min(raw))
}
