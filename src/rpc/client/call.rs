//! One call: attempts, pauses, deadline.

use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::{Code, ConnectError, Request, Response, Status};

use super::{CallError, CallErrorKind, Client};
use crate::backoff::Backoff;
use crate::calls::Calls;
use crate::convert::status::{Refused, rule};
use crate::pb::v1;

/// First pause between attempts; doubled each time.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause: a new leader is there within a second, and a call should notice.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// An attempt with less time than this is not begun. It would only turn "no leader, nothing was done"
/// into "the outcome is unknown".
const SHORTEST_ATTEMPT: Duration = Duration::from_millis(20);
/// Leader hints followed without a pause. Two nodes that point at each other during an election
/// must not make a client spin.
const MAX_HINTS_AT_ONCE: u32 = 2;

/// What an attempt without an answer allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Safety {
    /// It changes nothing: repeating it does no harm.
    Read,
    /// It carries a request id: repeating it does no harm, but an attempt may have taken effect.
    Write,
    /// Repeat it only after an answer that says it was not done.
    Once,
}

/// What to do after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Next {
    GiveUp,
    Follow(String),
    /// Here or at the next node, after a pause of at least this.
    Again {
        elsewhere: bool,
        at_least: Duration,
    },
}

/// A request that carries its deadline: the node stops its work when the caller stops waiting.
pub(super) fn request<M>(message: M, left: Duration) -> Request<M> {
    let mut request = Request::new(message);
    request.set_timeout(left);
    request
}

impl Client {
    /// A read: any node, repeated at will.
    pub(super) async fn read<T, F, A>(&self, attempt: F) -> Result<T, CallError>
    where
        F: Fn(Calls, Duration) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        self.call(Safety::Read, attempt).await
    }

    /// A write: every attempt carries the same request id.
    pub(super) async fn write<T, F, A>(&self, attempt: F) -> Result<T, CallError>
    where
        F: Fn(Calls, Duration, v1::RequestId) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let lane = self.inner.lanes.take();
        let id = crate::convert::common::request_out(self.inner.nodes.own(lane.request()));
        self.call(Safety::Write, |calls, left| attempt(calls, left, id)).await
    }

    /// The loop behind every call.
    pub(super) async fn call<T, F, A>(&self, safety: Safety, attempt: F) -> Result<T, CallError>
    where
        F: Fn(Calls, Duration) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.options.timeout;
        let nodes = &self.inner.nodes;
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut patience = self.options.attempt;
        let (mut attempts, mut hints) = (0, 0);
        // The first attempt of a write that may have taken effect.
        let mut lost: Option<CallError> = None;
        loop {
            let (at, node) = nodes.current();
            let left = deadline.saturating_duration_since(Instant::now());
            let given = match safety {
                Safety::Read | Safety::Write => patience.min(left),
                Safety::Once => left,
            };
            attempts += 1;
            let call = attempt(node.calls.clone(), given);
            let status = match timeout_at(Instant::now() + given, call).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => {
                    Status::deadline_exceeded(format!("no answer within {} ms", given.as_millis()))
                }
            };
            let refused = Refused::from_status(&status);
            let next = judge(&status, refused.as_ref(), safety);
            let wait = match &next {
                Next::GiveUp => {
                    // The call is not repeated, and the next one must not wait for the same node.
                    if refused.is_none() && safety == Safety::Once {
                        nodes.leave(at);
                    }
                    None
                }
                Next::Follow(address) if hints < MAX_HINTS_AT_ONCE => {
                    hints += 1;
                    nodes.follow(address);
                    Some(Duration::ZERO)
                }
                Next::Follow(address) => {
                    nodes.follow(address);
                    Some(jittered(&mut backoff))
                }
                Next::Again { elsewhere, at_least } => {
                    if *elsewhere {
                        nodes.leave(at);
                    }
                    if refused.is_none() {
                        patience *= 2;
                    }
                    Some(jittered(&mut backoff).max(*at_least))
                }
            };
            match wait {
                Some(wait) if Instant::now() + wait + SHORTEST_ATTEMPT <= deadline => {
                    tokio::time::sleep(wait).await;
                }
                _ => {
                    let endpoint = node.address.clone();
                    let last = CallError { status, refused, endpoint, attempts };
                    return Err(match lost {
                        // The last attempt reached no node. An earlier attempt may still have taken
                        // effect.
                        Some(lost) if last.kind() == CallErrorKind::Unreachable => {
                            CallError { attempts, ..lost }
                        }
                        _ => last,
                    });
                }
            }
            if safety == Safety::Write && lost.is_none() && may_have_arrived(&status, &refused) {
                let endpoint = node.address.clone();
                lost = Some(CallError { status, refused, endpoint, attempts });
            }
        }
    }
}

/// Whether a failed attempt may have been carried out all the same.
fn may_have_arrived(status: &Status, refused: &Option<Refused>) -> bool {
    match refused {
        Some(refused) => refused.rule == rule::OUTCOME_UNKNOWN,
        None => !never_connected(status),
    }
}

/// Whether the attempt failed before there was a connection: no node has read the request.
pub(super) fn never_connected(status: &Status) -> bool {
    let first = std::error::Error::source(status);
    std::iter::successors(first, |error| error.source()).any(|error| error.is::<ConnectError>())
}

/// Full jitter: clients that failed together do not come back together.
fn jittered(backoff: &mut Backoff) -> Duration {
    backoff.pause().mul_f64(rand::random_range(0.0..1.0))
}

fn judge(status: &Status, refused: Option<&Refused>, safety: Safety) -> Next {
    let advice = refused.and_then(|refused| refused.retry_after);
    let at_least = advice.unwrap_or(Duration::ZERO);
    match (status.code(), refused) {
        (Code::Unavailable, Some(refused)) => match &refused.leader {
            Some(leader) => Next::Follow(leader.address.clone()),
            None => Next::Again { elsewhere: true, at_least },
        },
        // Too much is under way there; another node would only pass it on to the same leader.
        (Code::ResourceExhausted, Some(refused)) if refused.rule == rule::OVERLOADED => {
            Next::Again { elsewhere: false, at_least }
        }
        // No answer, or none that says whether it was done. `Unknown` is how a connection arrives
        // that broke, or that the server refused after its handshake. `Internal` without details is
        // how a reset stream does.
        (Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown, _)
        | (Code::Internal, None)
            if safety != Safety::Once || never_connected(status) =>
        {
            Next::Again { elsewhere: true, at_least }
        }
        _ => Next::GiveUp,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    use crate::client::ClientOptions;
    use crate::convert::status::{Leader, not_leader, outcome_unknown, overloaded, refused};
    use crate::testing::Pki;
    use regent_core::authz::Role;
    use regent_core::id::NodeId;

    #[tokio::test]
    async fn a_change_of_members_goes_past_a_node_that_is_down() {
        let endpoints = ["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
        let tls = Pki::new().tls(Role::Client, "app");
        let client = Client::new(&endpoints, tls, ClientOptions::default()).expect("a client");
        let client = client.with_timeout(Duration::from_secs(1));
        let error = client.promote_member(NodeId(7)).await.expect_err("no node listens");
        assert!(error.attempts > 1, "{error:?}");
    }

    /// A write of which each attempt fails as `answer` says for its number, on a clock that does not
    /// run while the test does.
    async fn fails(answer: impl Fn(u32) -> Status) -> CallError {
        let endpoints = ["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
        let tls = Pki::new().tls(Role::Client, "app");
        let client = Client::new(&endpoints, tls, ClientOptions::default()).expect("a client");
        let client = client.with_timeout(Duration::from_millis(300));
        let attempts = Cell::new(0);
        let begun = Instant::now();
        let attempt = |_, _, _| {
            attempts.set(attempts.get() + 1);
            std::future::ready(Err::<Response<()>, _>(answer(attempts.get())))
        };
        let error = client.write(attempt).await.expect_err("each attempt fails");
        assert!(begun.elapsed() <= Duration::from_millis(300), "{:?}", begun.elapsed());
        assert!(attempts.get() >= 2 && error.attempts == attempts.get(), "{error:?}");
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
        let lost = |n| if n == 1 { Status::unknown("transport error") } else { no_leader() };
        assert_eq!(fails(lost).await.kind(), CallErrorKind::OutcomeUnknown);
        let lost = |n| if n == 1 { outcome_unknown("late") } else { connection_refused() };
        assert_eq!(fails(lost).await.kind(), CallErrorKind::OutcomeUnknown);
    }

    fn judged(status: &Status, safety: Safety) -> Next {
        judge(status, Refused::from_status(status).as_ref(), safety)
    }

    #[test]
    fn an_act_without_a_request_id_is_repeated_only_when_it_was_surely_not_done() {
        let lost = Status::unknown("transport error");
        assert_eq!(judged(&lost, Safety::Once), Next::GiveUp);
        assert_eq!(judged(&outcome_unknown("late"), Safety::Once), Next::GiveUp);
        assert!(matches!(judged(&lost, Safety::Write), Next::Again { .. }));
        let later = not_leader(None, Duration::from_millis(40));
        let again = Next::Again { elsewhere: true, at_least: Duration::from_millis(40) };
        assert_eq!(judged(&later, Safety::Once), again);
    }

    #[test]
    fn a_leader_hint_is_followed_and_a_refusal_by_rule_is_final() {
        let leader = Leader { node: NodeId(2), address: "b:1".to_owned() };
        let hint = not_leader(Some(leader), Duration::ZERO);
        assert_eq!(judged(&hint, Safety::Once), Next::Follow("b:1".to_owned()));
        let no = refused("not_holder", "no", "");
        assert_eq!(judged(&no, Safety::Write), Next::GiveUp);
        let busy = overloaded("busy", Duration::from_millis(5));
        let again = Next::Again { elsewhere: false, at_least: Duration::from_millis(5) };
        assert_eq!(judged(&busy, Safety::Once), again);
    }
}
