//! Threads for calls that may block for good, such as a lookup, or a write to a dead disk.
//!
//! A call never waits behind another one, and neither a runtime nor the process waits for it at its end.
//! tokio's blocking pool promises neither. A thread whose call has returned is kept for the next call.

use std::io;
use std::sync::mpsc::{Sender, channel};

use parking_lot::Mutex;

/// More calls than this run at once only while something hangs.
const MAX_IDLE: usize = 8;

type BlockingCall = Box<dyn FnOnce() + Send>;

/// The threads for one kind of call.
pub struct BlockingPool {
    name: &'static str,
    idle: Mutex<Vec<Sender<BlockingCall>>>,
}

impl BlockingPool {
    /// Each thread gets this name.
    pub const fn new(name: &'static str) -> Self {
        Self { name, idle: Mutex::new(Vec::new()) }
    }

    /// Begins `call` at once.
    ///
    /// # Errors
    /// No thread is idle, and the system refuses a new one.
    pub fn run(&'static self, call: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let idle = self.idle.lock().pop();
        let thread = idle.map_or_else(|| self.spawn_thread(), Ok)?;
        thread.send(Box::new(call)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn spawn_thread(&'static self) -> io::Result<Sender<BlockingCall>> {
        let (thread, calls) = channel::<BlockingCall>();
        let own = thread.clone();
        std::thread::Builder::new().name(self.name.to_owned()).spawn(move || {
            for call in calls {
                call();
                let mut idle = self.idle.lock();
                if idle.len() == MAX_IDLE {
                    return;
                }
                idle.push(own.clone());
            }
        })?;
        Ok(thread)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_thread_is_used_again_and_a_call_that_hangs_holds_up_no_other() {
        static THREADS: BlockingPool = BlockingPool::new("test");
        let thread_of_a_call = || {
            let (tell, told) = channel();
            THREADS.run(move || tell.send(std::thread::current().id()).unwrap()).unwrap();
            let id = told.recv_timeout(Duration::from_secs(60)).unwrap();
            while THREADS.idle.lock().is_empty() {
                std::thread::yield_now();
            }
            id
        };
        let first = thread_of_a_call();
        assert_eq!(thread_of_a_call(), first);
        let (_held, gate) = channel::<()>();
        THREADS.run(move || _ = gate.recv()).unwrap();
        assert_ne!(thread_of_a_call(), first);
    }
}
