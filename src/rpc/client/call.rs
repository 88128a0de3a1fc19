//! The retry loop behind every call of the client library and the CLI.
//!
//! Attempts are boxed and their response types are erased, so that the loop is compiled, and
//! checked for `Send`, only once.

use std::any::Any;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Code, ConnectError, Response, Status};

use super::coordinators::{CoordinatorConnection, CoordinatorList};
use super::idempotency::IdempotencyGuard;
use super::{CallError, CallErrorKind, Client};
use crate::backoff::Backoff;
use crate::calls::{CoordinatorRpcConnection, method as carried};
use crate::convert::common::request_id_to_proto;
use crate::convert::page::PaginatedResponse;
use crate::convert::status::{Refused, rule};
use crate::method::{Method, decode, encode, send};
use crate::pb::v1;

/// Delays between attempts. They stay short, because a new Raft leader is elected within a second.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// No retry starts with less time left than this, because it would only turn a definite "no leader"
/// error into an unknown outcome.
const SHORTEST_ATTEMPT: Duration = Duration::from_millis(20);
/// Number of leader hints that are followed without a delay. The limit prevents a busy loop when
/// two coordinators point at each other during an election.
const MAX_HINTS_AT_ONCE: u32 = 2;

/// Specifies whether a call may be retried after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safety {
    /// The call changes nothing, so it is always safe to retry.
    Read,
    /// The call has a request id, so it is safe to retry, but an unanswered attempt may have taken
    /// effect.
    Write,
    /// The call may be retried only if the previous attempt certainly had no effect.
    Once,
}

/// What to do after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RetryDecision {
    GiveUp,
    Follow(String),
    /// Retry after a delay of `at_least` or more, on the next coordinator if `elsewhere` is set.
    Again {
        elsewhere: bool,
        at_least: Duration,
    },
}

/// Selects how a call divides its time among attempts and coordinators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryMode {
    /// For programs that hold leases. Each attempt has a short timeout, so that a hung coordinator
    /// is abandoned quickly.
    Brisk,
    /// For CLI commands. See [`Client::in_turn`].
    InTurn,
}

/// The future of a call, including its retries.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, CallError>>;

/// A type-erased response, which the caller of the retry loop downcasts.
type ErasedResponse = Box<dyn Any + Send>;
type AttemptFuture<'a> = BoxFuture<'a, Result<ErasedResponse, Status>>;
type AttemptFn<'a> = dyn Fn(CoordinatorRpcConnection, Duration) -> AttemptFuture<'a> + Send + 'a;

fn downcast_response<T: 'static>(answer: Pending<'_, ErasedResponse>) -> Pending<'_, T> {
    Box::pin(async { Ok(*answer.await?.downcast().expect("each attempt returns this type")) })
}

impl Client {
    /// Calls a unary RPC, and retries as far as `safety` allows until a coordinator answers.
    pub fn call<Q: Message, A: Message + Default + 'static>(
        &self,
        safety: Safety,
        method: Method<Q, A>,
        request: &Q,
    ) -> Pending<'_, A> {
        let read = |answer| Ok(Box::new(decode::<A>(answer)?) as ErasedResponse);
        downcast_response(self.unary(safety, method.path, encode(request), read))
    }

    /// Runs `attempt` in the retry loop, for streams and for responses that each attempt must
    /// validate. `attempt` receives the coordinator's connection and its time limit.
    #[doc(hidden)]
    pub fn retry<'a, T, F>(
        &'a self,
        safety: Safety,
        attempt: impl Fn(CoordinatorRpcConnection, Duration) -> F + Send + 'a,
    ) -> Pending<'a, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let erase = |answer: Response<T>| Box::new(answer.into_inner()) as ErasedResponse;
        downcast_response(
            self.run(
                safety,
                Box::new(move |calls, left| attempt(calls, left).map_ok(erase).boxed()),
            ),
        )
    }

    /// Fetches all pages of a list, each with its own deadline. All fields except the rows come
    /// from the first page, so that no data in the result is older than its `Stamp`.
    pub fn list<A: PaginatedResponse>(
        &self,
        method: Method<A::Request, A>,
        mut request: A::Request,
    ) -> Pending<'_, A> {
        Box::pin(async move {
            let mut all = self.fetch_page(method, &request).await?;
            while all.advance(&mut request) {
                all.append(self.fetch_page(method, &request).await?);
            }
            Ok(all)
        })
    }

    pub(super) fn fetch_page<'a, A: PaginatedResponse>(
        &'a self,
        method: Method<A::Request, A>,
        request: &'a A::Request,
    ) -> Pending<'a, A> {
        self.retry(Safety::Read, move |calls, left| {
            let left = (self.retry_mode == RetryMode::Brisk).then_some(left);
            let page = method.call_within(calls.channel(), request, left);
            async move { A::check(request, page.await?) }
        })
    }

    /// Calls a read-only RPC, which may be retried on any coordinator.
    pub(super) fn read<Q: Message, A: Message + Default + 'static>(
        &self,
        method: Method<Q, A>,
        request: &Q,
    ) -> Pending<'_, A> {
        self.call(Safety::Read, method, request)
    }

    /// Calls an RPC that changes state. `request` builds the message from the request id that all
    /// attempts share.
    pub(super) fn write<Q: Message, A: Message + Default + 'static>(
        &self,
        method: Method<Q, A>,
        request: impl FnOnce(Option<v1::RequestId>) -> Q,
    ) -> Pending<'_, A> {
        let (slot, id) = self.reserve_request_id();
        Box::pin(self.call(Safety::Write, method, &request(id)).inspect(move |_| drop(slot)))
    }

    /// Reserves an idempotency slot, and returns it with its next request id. The caller must keep
    /// the slot until the write has finished.
    pub(super) fn reserve_request_id(&self) -> (IdempotencyGuard<'_>, Option<v1::RequestId>) {
        let slot = self.inner.idempotency_slots.take();
        let id = request_id_to_proto(self.inner.nodes.scope_to_principal(slot.request()));
        (slot, Some(id))
    }

    fn unary(
        &self,
        safety: Safety,
        path: &'static str,
        body: Bytes,
        read: fn(Bytes) -> Result<ErasedResponse, Status>,
    ) -> Pending<'_, ErasedResponse> {
        let is_brisk = self.retry_mode == RetryMode::Brisk;
        let attempt = move |calls: CoordinatorRpcConnection, left| {
            let body = body.clone();
            let answer = async move {
                match is_brisk && carried::MULTIPLEXED_METHODS.contains(&path) {
                    true => calls.send(path, body, left).await,
                    false => send(calls.channel(), path, body, is_brisk.then_some(left)).await,
                }
            };
            answer.map(move |answer| read(answer?.into_inner())).boxed()
        };
        self.run(safety, Box::new(attempt))
    }

    fn run<'a>(
        &'a self,
        safety: Safety,
        attempt: Box<AttemptFn<'a>>,
    ) -> Pending<'a, ErasedResponse> {
        Box::pin(self.retry_loop(safety, attempt))
    }

    async fn retry_loop(
        &self,
        safety: Safety,
        attempt: Box<AttemptFn<'_>>,
    ) -> Result<ErasedResponse, CallError> {
        let deadline = Instant::now() + self.options.timeout;
        let (nodes, retry_mode) = (&*self.inner.nodes, self.retry_mode);
        let mut course =
            RetryState { nodes, backoff: RETRY_BACKOFF, hints: 0, turns: 0, hinted_leader: None };
        let (mut attempt_timeout, mut attempts) = (self.options.attempt, 0);
        // The error of the first attempt of a write that may have taken effect.
        let mut lost: Option<CallError> = None;
        loop {
            let (at, node) = nodes.current();
            let node = course.hinted_leader.clone().unwrap_or(node);
            let left = deadline.saturating_duration_since(Instant::now());
            let is_limited = retry_mode == RetryMode::Brisk && safety != Safety::Once;
            let given = if is_limited { attempt_timeout.min(left) } else { left };
            attempts += 1;
            let call = attempt(node.calls.clone(), given);
            let status = match timeout(given, call).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) => broken_connection_as_unavailable(status),
                Err(_) => Status::deadline_exceeded(match retry_mode {
                    RetryMode::Brisk => format!("no answer within {} ms", given.as_millis()),
                    RetryMode::InTurn => "no answer in time".to_owned(),
                }),
            };
            let refused = Refused::from_status(&status);
            if refused.is_none() {
                attempt_timeout = attempt_timeout.saturating_mul(2);
            }
            let next = decide_retry(&status, refused.as_ref(), safety, retry_mode);
            if next == RetryDecision::GiveUp && refused.is_none() && safety == Safety::Once {
                // This call is not retried, but the next call should not wait for the same
                // coordinator.
                nodes.advance_past(at);
            }
            let pause = match retry_mode {
                RetryMode::Brisk => course.next_fast_retry(at, next),
                RetryMode::InTurn => course.next_round_robin(at, next),
            };
            let may_be_done = safety == Safety::Write && may_have_taken_effect(&status, &refused);
            let last = CallError { status, refused, endpoint: node.address.clone(), attempts };
            let again = pause.map(|pause| Instant::now() + pause);
            let Some(again) = again.filter(|again| *again + SHORTEST_ATTEMPT <= deadline) else {
                // Wait out the deadline, because CLI commands call again immediately when no
                // coordinator answers, and would otherwise spin.
                if pause.is_some() && retry_mode == RetryMode::InTurn {
                    sleep_until(deadline).await;
                }
                // If the last attempt reached no coordinator, an earlier attempt may still have
                // taken effect.
                let lost = lost.filter(|_| last.kind() == CallErrorKind::Unreachable);
                return Err(CallError { attempts, ..lost.unwrap_or(last) });
            };
            sleep_until(again).await;
            lost = lost.or(may_be_done.then_some(last));
        }
    }
}

/// The retry state of one call. After a failed attempt on the coordinator with index `at`, its
/// methods select the next coordinator and return the delay, or `None` to give up.
struct RetryState<'a> {
    nodes: &'a CoordinatorList,
    backoff: Backoff,
    /// Number of leader hints followed so far.
    hints: u32,
    /// Number of coordinators tried so far in round-robin order.
    turns: usize,
    /// The leader that the current coordinator pointed to, which is tried next.
    hinted_leader: Option<Arc<CoordinatorConnection>>,
}

impl RetryState<'_> {
    fn next_fast_retry(&mut self, at: usize, next: RetryDecision) -> Option<Duration> {
        match next {
            RetryDecision::GiveUp => None,
            RetryDecision::Follow(address) => {
                self.nodes.switch_to(&address);
                self.hints += 1;
                Some(if self.hints <= MAX_HINTS_AT_ONCE {
                    Duration::ZERO
                } else {
                    self.jittered_delay()
                })
            }
            RetryDecision::Again { elsewhere, at_least } => {
                if elsewhere {
                    self.nodes.advance_past(at);
                }
                Some(self.jittered_delay().max(at_least))
            }
        }
    }

    /// Selects the next coordinator in round-robin order. A leader hint is followed once and then
    /// forgotten, because it may be stale or unreachable from this host.
    fn next_round_robin(&mut self, at: usize, next: RetryDecision) -> Option<Duration> {
        self.hinted_leader = match (next, &self.hinted_leader) {
            (RetryDecision::GiveUp, _) => return None,
            (RetryDecision::Follow(address), None) => self.nodes.find(&address).ok(),
            _ => None,
        };
        if self.hinted_leader.is_some() {
            return Some(Duration::ZERO);
        }
        self.nodes.advance_past(at);
        self.turns += 1;
        let ends_round = self.turns.is_multiple_of(self.nodes.all().len());
        Some(if ends_round { self.jittered_delay() } else { Duration::ZERO })
    }

    /// Returns the next backoff delay with full jitter, so that clients that failed together do not
    /// retry together.
    fn jittered_delay(&mut self) -> Duration {
        self.backoff.next_delay().mul_f64(rand::random_range(0.0..1.0))
    }
}

/// The transport reports some broken HTTP/2 connections with the code `Internal`, which would look
/// like a bug in the coordinator. Unlike a coordinator's answer, such a status has a source.
fn broken_connection_as_unavailable(status: Status) -> Status {
    let first = std::error::Error::source(&status).filter(|_| status.code() == Code::Internal);
    match std::iter::successors(first, |error| error.source()).last() {
        Some(cause) => Status::unavailable(format!("the connection broke: {cause}")),
        None => status,
    }
}

/// True if a failed attempt may nevertheless have taken effect.
fn may_have_taken_effect(status: &Status, refused: &Option<Refused>) -> bool {
    match refused {
        Some(refused) => refused.rule == rule::OUTCOME_UNKNOWN,
        None => !never_connected(status),
    }
}

/// True if the attempt failed while connecting, so that no coordinator has received the request.
pub(super) fn never_connected(status: &Status) -> bool {
    let first = std::error::Error::source(status);
    std::iter::successors(first, |error| error.source()).any(|error| error.is::<ConnectError>())
}

fn decide_retry(
    status: &Status,
    refused: Option<&Refused>,
    safety: Safety,
    retry_mode: RetryMode,
) -> RetryDecision {
    let advice = refused.and_then(|refused| refused.retry_after);
    let at_least = advice.unwrap_or(Duration::ZERO);
    match (status.code(), refused) {
        (Code::Unavailable, Some(refused)) => match &refused.leader {
            Some(leader) => RetryDecision::Follow(leader.address.clone()),
            None => RetryDecision::Again { elsewhere: true, at_least },
        },
        // The CLI reports these two errors immediately, each with its own exit code.
        (Code::Internal, _) if retry_mode == RetryMode::InTurn => RetryDecision::GiveUp,
        (Code::ResourceExhausted, _)
            if retry_mode == RetryMode::InTurn && safety == Safety::Once =>
        {
            RetryDecision::GiveUp
        }
        // The coordinator is overloaded. Another coordinator would only forward the request to the
        // same leader.
        (Code::ResourceExhausted, Some(refused)) if refused.rule == rule::OVERLOADED => {
            RetryDecision::Again { elsewhere: false, at_least }
        }
        // The outcome is unknown. `Unknown` indicates a connection that broke or was rejected after
        // the handshake, and `Internal` without details indicates a reset stream.
        (Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown, _)
        | (Code::Internal, None)
            if safety != Safety::Once || never_connected(status) =>
        {
            RetryDecision::Again { elsewhere: true, at_least }
        }
        _ => RetryDecision::GiveUp,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use crate::client::ClientOptions;
    use crate::convert::status::{Leader, not_leader, outcome_unknown, overloaded, refused};
    use crate::testing::Pki;
    use regent_core::authz::AccessRole;
    use regent_core::id::NodeId;

    #[tokio::test]
    async fn a_broken_connection_is_retried_unless_the_call_must_not_be_repeated() {
        let tls = Pki::new().tls(AccessRole::Client, "app");
        let client = Client::new(&["127.0.0.1:1".to_owned()], tls, ClientOptions::default());
        let client = client.expect("a client").in_turn();
        // The first attempt fails, and any later one succeeds.
        let call = async |safety, is_broken: bool| {
            let attempts = AtomicU32::new(0);
            let attempt = |_, _| {
                let mut failure = Status::internal("h2 protocol error: http2 error");
                if is_broken {
                    failure.set_source(Arc::new(std::io::Error::other("the peer went away")));
                }
                let is_first = attempts.fetch_add(1, Relaxed) == 0;
                std::future::ready(if is_first { Err(failure) } else { Ok(Response::new(())) })
            };
            client.retry(safety, attempt).await.map_err(|error| (error.kind(), error.to_string()))
        };
        assert_eq!(call(Safety::Write, true).await, Ok(()));
        let (kind, text) = call(Safety::Once, true).await.expect_err("it is not repeated");
        assert!(kind == CallErrorKind::OutcomeUnknown && text.contains("went away"), "{text}");
        let (kind, _) = call(Safety::Write, false).await.expect_err("a coordinator has answered");
        assert_eq!(kind, CallErrorKind::Internal);
    }

    #[tokio::test]
    async fn a_change_of_members_goes_past_a_node_that_is_down() {
        let endpoints = ["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
        let tls = Pki::new().tls(AccessRole::Client, "app");
        let client = Client::new(&endpoints, tls, ClientOptions::default()).expect("a client");
        let client = client.with_timeout(Duration::from_secs(1));
        let error = client.promote_member(NodeId(7)).await.expect_err("no node listens");
        assert!(error.attempts > 1, "{error:?}");
    }

    #[tokio::test]
    async fn a_change_of_members_goes_past_a_host_that_does_not_answer() {
        // Nobody accepts these connections, so the handshake times out, as with a host that is off.
        let silent =
            [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let endpoints =
            silent.each_ref().map(|port| port.local_addr().expect("a bound port").to_string());
        let tls = Pki::new().tls(AccessRole::Client, "app");
        let client = Client::new(&endpoints, tls, ClientOptions::default()).expect("a client");
        let client = client.with_timeout(Duration::from_secs(4));
        let error = client.promote_member(NodeId(7)).await.expect_err("no node answers");
        assert!(error.attempts > 1, "{error:?}");
    }

    /// A write of which each attempt fails as `answer` says for its number, on a clock that does not
    /// run while the test does.
    async fn fails(answer: impl Fn(u32) -> Status + Sync) -> CallError {
        fails_in_mode(RetryMode::Brisk, answer).await
    }

    async fn fails_in_mode(mode: RetryMode, answer: impl Fn(u32) -> Status + Sync) -> CallError {
        let endpoints = ["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
        let tls = Pki::new().tls(AccessRole::Client, "app");
        let client = Client::new(&endpoints, tls, ClientOptions::default()).expect("a client");
        let client = client.with_timeout(Duration::from_millis(300));
        let client = if mode == RetryMode::InTurn { client.in_turn() } else { client };
        let attempts = AtomicU32::new(0);
        let begun = Instant::now();
        let attempt = |_, _| {
            std::future::ready(Err::<Response<()>, _>(answer(attempts.fetch_add(1, Relaxed) + 1)))
        };
        let error = client.retry(Safety::Write, attempt).await.expect_err("each attempt fails");
        assert!(begun.elapsed() <= Duration::from_millis(300), "{:?}", begun.elapsed());
        assert!(error.attempts >= 2 && error.attempts == attempts.load(Relaxed), "{error:?}");
        error
    }

    fn connection_refused() -> Status {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        Status::from_error(Box::new(ConnectError(Box::new(refused))))
    }

    fn no_leader() -> Status {
        not_leader(None, Duration::from_millis(10))
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_no_leader_took_had_no_effect() {
        let error = fails(|_| no_leader()).await;
        assert_eq!(error.kind(), CallErrorKind::Unreachable, "{error}");
        assert!(error.to_string().contains("no leader"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_reached_no_node_had_no_effect() {
        let error = fails(|_| connection_refused()).await;
        assert_eq!(error.kind(), CallErrorKind::Unreachable, "{error}");
        let error = fails(|n| if n == 1 { connection_refused() } else { no_leader() }).await;
        assert_eq!(error.kind(), CallErrorKind::Unreachable, "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_answer_leaves_the_outcome_unknown_whatever_comes_after_it() {
        for mode in [RetryMode::Brisk, RetryMode::InTurn] {
            let lost = |n| if n == 1 { Status::unknown("transport error") } else { no_leader() };
            assert_eq!(fails_in_mode(mode, lost).await.kind(), CallErrorKind::OutcomeUnknown);
            let lost = |n| if n == 1 { outcome_unknown("late") } else { connection_refused() };
            assert_eq!(fails_in_mode(mode, lost).await.kind(), CallErrorKind::OutcomeUnknown);
        }
    }

    fn judged(status: &Status, safety: Safety) -> RetryDecision {
        decide_retry(status, Refused::from_status(status).as_ref(), safety, RetryMode::Brisk)
    }

    #[test]
    fn an_act_without_a_request_id_is_repeated_only_when_it_was_surely_not_done() {
        let lost = Status::unknown("transport error");
        assert_eq!(judged(&lost, Safety::Once), RetryDecision::GiveUp);
        assert_eq!(judged(&outcome_unknown("late"), Safety::Once), RetryDecision::GiveUp);
        assert!(matches!(judged(&lost, Safety::Write), RetryDecision::Again { .. }));
        let later = not_leader(None, Duration::from_millis(40));
        let again = RetryDecision::Again { elsewhere: true, at_least: Duration::from_millis(40) };
        assert_eq!(judged(&later, Safety::Once), again);
    }

    #[test]
    fn a_command_does_not_repeat_a_defect_or_an_act_that_met_an_overloaded_node() {
        let next = |status: Status, safety| {
            decide_retry(&status, Refused::from_status(&status).as_ref(), safety, RetryMode::InTurn)
        };
        let busy = || overloaded("busy", Duration::ZERO);
        assert_eq!(next(Status::internal("a defect"), Safety::Read), RetryDecision::GiveUp);
        assert_eq!(next(Status::unavailable("it broke"), Safety::Once), RetryDecision::GiveUp);
        assert_eq!(next(busy(), Safety::Once), RetryDecision::GiveUp);
        assert_ne!(next(busy(), Safety::Read), RetryDecision::GiveUp);
        assert_ne!(next(connection_refused(), Safety::Once), RetryDecision::GiveUp);
    }

    #[test]
    fn a_leader_hint_is_followed_and_a_refusal_by_rule_is_final() {
        let leader = Leader { node: NodeId(2), address: "b:1".to_owned() };
        let hint = not_leader(Some(leader), Duration::ZERO);
        assert_eq!(judged(&hint, Safety::Once), RetryDecision::Follow("b:1".to_owned()));
        let no = refused("not_holder", "no", "");
        assert_eq!(judged(&no, Safety::Write), RetryDecision::GiveUp);
        let busy = overloaded("busy", Duration::from_millis(5));
        let again = RetryDecision::Again { elsewhere: false, at_least: Duration::from_millis(5) };
        assert_eq!(judged(&busy, Safety::Once), again);
    }
}
