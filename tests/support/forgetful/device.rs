//! The fault switches of the simulated disk, and their effect on syncs and writes. One thread
//! serves all calls of a mount, so the device must never sleep in a call. A call that has to wait
//! is queued and answered later.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use fuser::{Errno, INodeNo};

use crate::file::File;
use crate::tree::Tree;

/// Which calls get no answer until the switch is set back or the power is cut.
///
/// SIGKILL does not end a process in such a call, as with a real disk that hangs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stall {
    /// The disk answers every call.
    #[default]
    Nothing,
    /// Syncs wait. A write with `O_SYNC` or `O_DSYNC` is a sync.
    Syncs,
    /// Syncs and all writes wait.
    SyncsAndWrites,
}

/// The evidence that a fault hit. All but `stalled_now_count` are totals since the disk was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Syncs of files and directories that arrived, and writes with `O_SYNC` or `O_DSYNC`.
    pub sync_count: u64,
    /// Syncs that got a delay.
    pub delayed_sync_count: u64,
    /// Syncs and writes that met a stall.
    pub stalled_count: u64,
    /// Syncs and writes that wait in a stall now.
    pub stalled_now_count: u64,
    /// Syncs that the switch made fail.
    pub failed_sync_count: u64,
    /// Calls that got ENOSPC.
    pub refused_write_count: u64,
    /// Bits that were flipped.
    pub flipped_bit_count: u64,
    /// Power cuts.
    pub cut_count: u64,
    /// The sum of [`Forgotten::bytes`](crate::Forgotten::bytes).
    pub forgotten_bytes: u64,
    /// Names that power cuts removed or brought back.
    pub forgotten_name_count: u64,
}

#[derive(Default)]
pub(crate) struct Switches {
    pub sync_delay: Duration,
    pub stall: Stall,
    pub is_failing: bool,
    pub is_full: bool,
    pub is_lying: bool,
}

/// Does a call and sends its answer. It gets an error instead of the device if the power is off.
pub(crate) type Answer = Box<dyn FnOnce(Result<&mut Device, Errno>) + Send>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Sync,
    Write,
}

struct Waiting {
    call: Call,
    due_at: Instant,
    /// The call is in `stalled_count` already.
    is_counted: bool,
    answer: Answer,
}

/// One mount of a disk. Only the newest gets answers, so a process that survived a power cut cannot
/// write through a file that it still has open.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Boot(u64);

#[derive(Default)]
pub(crate) struct Device {
    pub tree: Tree,
    pub switches: Switches,
    pub counters: Counters,
    pub boot: Boot,
    /// Each entry blocks a thread of some process, which bounds the list.
    waiting: Vec<Waiting>,
}

impl Device {
    /// Fails the waiting calls and all later calls of the present mount.
    pub fn disconnect(&mut self) {
        self.boot.0 += 1;
        for waiting in self.waiting.drain(..) {
            (waiting.answer)(Err(Errno::EIO));
        }
        self.counters.stalled_now_count = 0;
        self.tree.release_all();
    }

    /// Takes a call and answers it if it need not wait. Returns the delay that the call got.
    pub fn submit(&mut self, call: Call, answer: Answer) -> Duration {
        let delay = if call == Call::Sync { self.switches.sync_delay } else { Duration::ZERO };
        self.counters.sync_count += u64::from(call == Call::Sync);
        self.counters.delayed_sync_count += u64::from(!delay.is_zero());
        let due_at = Instant::now() + delay;
        self.waiting.push(Waiting { call, due_at, is_counted: false, answer });
        self.answer_due();
        delay
    }

    /// Answers the calls that no switch holds back any more, in the order of their arrival.
    pub fn answer_due(&mut self) {
        let now = Instant::now();
        self.counters.stalled_now_count = 0;
        for mut waiting in std::mem::take(&mut self.waiting) {
            let is_stalled = match self.switches.stall {
                Stall::Nothing => false,
                Stall::Syncs => waiting.call == Call::Sync,
                Stall::SyncsAndWrites => true,
            };
            if is_stalled {
                self.counters.stalled_now_count += 1;
                self.counters.stalled_count += u64::from(!waiting.is_counted);
                waiting.is_counted = true;
            }
            if is_stalled || (now < waiting.due_at && !self.switches.sync_delay.is_zero()) {
                self.waiting.push(waiting);
            } else {
                (waiting.answer)(Ok(self));
            }
        }
    }

    pub fn sync(&mut self, number: INodeNo, bytes: Range<usize>) -> Result<(), Errno> {
        if self.switches.is_failing {
            self.counters.failed_sync_count += 1;
            if let Ok(file) = self.tree.file(number) {
                file.take_dirty(bytes);
            }
            return Err(Errno::EIO);
        }
        if self.switches.is_lying { Ok(()) } else { self.tree.sync(number, bytes) }
    }

    /// Refuses the call if the disk is full.
    pub fn need_space(&mut self) -> Result<(), Errno> {
        self.counters.refused_write_count += u64::from(self.switches.is_full);
        if self.switches.is_full { Err(Errno::ENOSPC) } else { Ok(()) }
    }

    /// Prepares a change of a file's content that ends at byte `end`.
    pub fn change(&mut self, number: INodeNo, end: usize) -> Result<&mut File, Errno> {
        if end > self.tree.file(number)?.len() {
            self.need_space()?;
        }
        self.tree.inode(number)?.modified_at = SystemTime::now();
        self.tree.file(number)
    }
}
