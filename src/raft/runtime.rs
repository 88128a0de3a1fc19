//! The async runtime for openraft: tokio, with two hooks that only the simulator uses.
//!
//! Inside a [`SimNode`] scope, each spawned task inherits a seed that determines its election
//! timeouts, and can be frozen or killed together with its simulated coordinator. Outside such a
//! scope this is plain tokio with OS randomness, so the simulator runs the production code.
//! openraft's `DeterministicRng` is not used because it panics outside a scope.

use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::impls::TokioRuntime;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng};
use tokio::task::AbortHandle;
use tokio::time::Instant;

tokio::task_local! {
    static SCOPE: SimTaskScope;
}

/// The task-local data of a simulated coordinator's task.
struct SimTaskScope {
    seed: Cell<u64>,
    node: SimNode,
}

/// One simulated coordinator process, through which all its tasks can be frozen or killed.
#[derive(Clone)]
pub struct SimNode(Arc<Mutex<SimProcessState>>);

#[derive(Default)]
struct SimProcessState {
    frozen: bool,
    dead: bool,
    /// Tasks that were polled while frozen.
    waiting: Vec<Waker>,
    tasks: Vec<AbortHandle>,
}

impl Default for SimNode {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for SimNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gate = self.0.lock();
        write!(f, "SimNode(frozen: {}, dead: {})", gate.frozen, gate.dead)
    }
}

impl SimNode {
    /// Creates a simulated process in the running state.
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(SimProcessState::default())))
    }

    /// Runs `future` as part of this simulated process. Tasks that it spawns belong to the process
    /// too.
    pub fn scope<F: Future>(&self, seed: u64, future: F) -> impl Future<Output = F::Output> {
        SCOPE.scope(SimTaskScope { seed: Cell::new(seed), node: self.clone() }, future)
    }

    /// Spawns `future` as a task that is frozen and killed together with this simulated process.
    pub fn spawn<F>(&self, seed: u64, future: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task = tokio::spawn(SCOPE.scope(
            SimTaskScope { seed: Cell::new(seed), node: self.clone() },
            SuspendableFuture { node: self.clone(), future: Box::pin(future) },
        ));
        let mut gate = self.0.lock();
        gate.tasks.retain(|t| !t.is_finished());
        gate.tasks.push(task.abort_handle());
        task
    }

    /// Suspends all tasks, like SIGSTOP. Time keeps passing, so their timers fire late.
    pub fn freeze(&self) {
        self.0.lock().frozen = true;
    }

    /// Resumes the frozen tasks.
    pub fn thaw(&self) {
        let waiting = {
            let mut gate = self.0.lock();
            gate.frozen = false;
            std::mem::take(&mut gate.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    pub fn is_frozen(&self) -> bool {
        self.0.lock().frozen
    }

    /// Terminates all tasks immediately, like SIGKILL.
    pub fn kill(&self) {
        let tasks = {
            let mut gate = self.0.lock();
            gate.dead = true;
            gate.waiting.clear();
            std::mem::take(&mut gate.tasks)
        };
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// True if this simulated process was killed.
    pub fn is_dead(&self) -> bool {
        self.0.lock().dead
    }

    /// True if this process's tasks may run now. While it is frozen, registers the task to be woken
    /// when it resumes.
    fn may_run(&self, cx: &Context<'_>) -> bool {
        let mut gate = self.0.lock();
        if gate.frozen && !gate.dead {
            gate.waiting.push(cx.waker().clone());
        }
        !gate.frozen && !gate.dead
    }
}

/// A future that is polled only while its simulated process is running.
struct SuspendableFuture<T> {
    node: SimNode,
    future: Pin<Box<dyn Future<Output = T> + Send>>,
}

impl<T> Future for SuspendableFuture<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if self.node.may_run(cx) { self.future.as_mut().poll(cx) } else { Poll::Pending }
    }
}

/// Derives a seed with SplitMix64. Different values of `gamma` give independent sequences, so that
/// a child task's seeds do not repeat its parent's.
fn derive_seed(seed: u64, gamma: u64) -> u64 {
    let z = seed.wrapping_add(gamma);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns this task's next seed and its simulated process, or `None` outside a simulation.
fn next_seed() -> Option<(u64, SimNode)> {
    SCOPE
        .try_with(|scope| {
            let seed = scope.seed.get();
            scope.seed.set(derive_seed(seed, 0x6a09_e667_f3bc_c908));
            (seed, scope.node.clone())
        })
        .ok()
}

/// The next instant that is a whole number of periods after `origin`.
pub(crate) fn next_aligned_instant(origin: Instant, period: Duration) -> Instant {
    let now = Instant::now();
    now + (period - Duration::from_nanos(((now - origin).as_nanos() % period.as_nanos()) as u64))
}

/// The runtime for openraft: tokio, with deterministic seeds and suspendable tasks inside a
/// simulation.
#[derive(Debug)]
pub struct RaftRuntime(TokioRuntime);

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let future = regent_tasks::box_future(future);
        match next_seed() {
            Some((seed, node)) => node.spawn(derive_seed(seed, 0x9e37_79b9_7f4a_7c15), future),
            None => TokioRuntime::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = next_seed().map_or_else(|| rand::rng().next_u64(), |(seed, _)| seed);
        SmallRng::seed_from_u64(seed)
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    async fn spawn_blocking<F, T>(f: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        if SCOPE.try_with(|_| ()).is_ok() {
            return Ok(f());
        }
        regent_tasks::spawn_blocking(f).await.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draws(seed: u64) -> (u64, u64) {
        let rt = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        rt.block_on(SimNode::new().scope(seed, async {
            let child = RaftRuntime::spawn(async { RaftRuntime::thread_rng().next_u64() });
            (RaftRuntime::thread_rng().next_u64(), child.await.expect("not aborted"))
        }))
    }

    #[test]
    fn a_seed_decides_every_draw_of_a_task_and_of_what_it_spawns() {
        assert_eq!(draws(7), draws(7));
        assert_ne!(draws(7), draws(8));
        assert_ne!(draws(7).0, draws(7).1);
    }

    #[test]
    fn outside_a_scope_draws_come_from_the_operating_system() {
        let mut a = RaftRuntime::thread_rng();
        let mut b = RaftRuntime::thread_rng();
        assert_ne!(a.next_u64(), b.next_u64());
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_node_runs_nothing_until_it_is_thawed_and_a_killed_one_never() {
        let node = SimNode::new();
        let (tx, mut rx) = tokio::sync::watch::channel(0);
        node.spawn(1, async move {
            loop {
                RaftRuntime::sleep(Duration::from_millis(10)).await;
                tx.send_modify(|n| *n += 1);
            }
        });
        tokio::time::sleep(Duration::from_millis(55)).await;
        assert_eq!(*rx.borrow_and_update(), 5);
        node.freeze();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(*rx.borrow_and_update(), 5);
        node.thaw();
        tokio::time::sleep(Duration::from_millis(25)).await;
        assert_eq!(*rx.borrow_and_update(), 8);
        node.kill();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(*rx.borrow_and_update(), 8);
        assert!(rx.changed().await.is_err());
    }
}
