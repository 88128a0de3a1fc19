//! A thread pool for calls that may block forever, such as a DNS lookup or a write to a dead disk.
//!
//! Unlike in tokio's blocking pool, a call never queues behind another, and neither the runtime nor
//! the process waits for it at shutdown. Idle threads are reused.

use std::io;
use std::sync::mpsc::{Sender, channel};

use parking_lot::Mutex;

/// Maximum number of idle threads to keep. More calls than this run at once only while something
/// hangs.
const MAX_IDLE: usize = 8;

type BlockingCall = Box<dyn FnOnce() + Send>;

/// A pool of threads for one kind of blocking call.
pub struct BlockingPool {
    name: &'static str,
    idle: Mutex<Vec<Sender<BlockingCall>>>,
}

impl BlockingPool {
    /// Creates an empty pool whose threads will have this name.
    pub const fn new(name: &'static str) -> Self {
        Self { name, idle: Mutex::new(Vec::new()) }
    }

    /// Starts `call` immediately on an idle or new thread.
    ///
    /// # Errors
    /// Fails if no thread is idle and a new one cannot be spawned.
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
            let (tell, receiver) = channel();
            THREADS.run(move || tell.send(std::thread::current().id()).unwrap()).unwrap();
            let id = receiver.recv_timeout(Duration::from_secs(60)).unwrap();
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
