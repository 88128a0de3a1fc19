//! The test application, which inserts a row every 5 ms and records which rows were acknowledged.

use std::time::{Duration, Instant};

use regent_lab::writer::ledger::WriteAttempt;
use regent_lab::writer::{
    LabTestTable, SteadyWriter, TableVerdict, WriteLedger, WriteOutcome,
    verify_table_against_ledger,
};

use super::rig::Rig;
use super::timeouts::client_timing;
use crate::cluster::{PATIENCE, until};

/// Two hosts that acknowledge rows in turn so close to each other are two primaries.
const TOGETHER: Duration = Duration::from_secs(1);
/// Rows before a fault: enough that a loss would be seen.
const WARM: u64 = 100;

/// The application.
pub struct Load {
    pub writer: SteadyWriter,
    pub table: LabTestTable,
}

impl Load {
    /// Starts, and waits until rows flow.
    pub async fn start(rig: &Rig) -> Self {
        let table = LabTestTable::unique("it");
        table.create(&rig.access, PATIENCE).await.unwrap();
        let writer = SteadyWriter::start(rig.access.clone(), table.clone(), client_timing());
        let load = Self { writer, table };
        load.progress(WARM).await;
        load
    }

    /// Waits until `more` further rows are acknowledged.
    pub async fn progress(&self, more: u64) {
        let target = self.writer.ledger().outcome_counts().acked + more;
        until("more acknowledged rows", async || {
            self.writer.ledger().outcome_counts().acked >= target
        })
        .await;
    }

    /// The first row that was sent after the fault and acknowledged by another host than `not`.
    pub async fn resumed(&self, fault: Instant, not: Option<usize>) -> WriteAttempt {
        let mut first = None;
        until("an acknowledged row after the fault", async || {
            first = self.writer.ledger().first_ack_from_other_host(fault, not).copied();
            first.is_some()
        })
        .await;
        first.unwrap()
    }

    /// Stops; what was acknowledged is there, nothing is there twice or though it was refused, and
    /// no two hosts took rows at the same time.
    pub async fn all_kept(self, rig: &Rig) -> WriteLedger {
        let (ledger, verdict) = self.ended(rig).await;
        assert!(verdict.matches_ledger(), "{verdict:?}; {:?}", ledger.errors());
        ledger
    }

    /// Like [`Load::all_kept`] for lease mode, which may lose the rows of `bound` before the old
    /// primary's lease ended. `ended` is the latest instant at which that can have happened.
    pub async fn kept_within(self, rig: &Rig, bound: Duration, ended: Instant) {
        for row in self.lost_within(rig, bound).await {
            assert!(row.done <= ended, "{row:?} is lost, but the lease had ended at {ended:?}");
        }
    }

    /// Like [`Load::kept_within`] for a primary on the host `old` that was killed at `killed` and
    /// has stayed down.
    ///
    /// This compares hosts, and not the time of each acknowledgement, because the client can read a
    /// reply after the kill although the server sent it before.
    pub async fn kept_until_kill(self, rig: &Rig, bound: Duration, old: usize, killed: Instant) {
        for row in self.lost_within(rig, bound).await {
            assert_eq!(row.host, old, "{row:?} is lost, although the new primary acknowledged it");
            assert!(row.done + bound >= killed, "{row:?} is lost, long before {killed:?}");
        }
    }

    /// Stops, and returns the acknowledged rows that are lost. They may span at most `bound`.
    async fn lost_within(self, rig: &Rig, bound: Duration) -> Vec<WriteAttempt> {
        let (ledger, verdict) = self.ended(rig).await;
        assert!(verdict.twice.is_empty() && verdict.refused_but_there.is_empty(), "{verdict:?}");
        let acked = ledger.attempts().iter().filter(|one| one.outcome == WriteOutcome::Acked);
        let lost: Vec<_> = acked.filter(|one| verdict.lost.contains(&one.id)).copied().collect();
        if let Some((first, last)) = lost.first().zip(lost.last()) {
            let span = last.done - first.done;
            assert!(span <= bound, "{} rows of {span:?} are lost, not {bound:?}", lost.len());
        }
        lost
    }

    /// Stops; the ledger, and what is in the table.
    pub async fn ended(self, rig: &Rig) -> (WriteLedger, TableVerdict) {
        let ledger = self.writer.stop().await;
        let verdict =
            verify_table_against_ledger(&rig.access, &self.table, &ledger, PATIENCE).await.unwrap();
        assert!(verdict.acked >= WARM, "{verdict:?}");
        // Two primaries write two histories, and the table has only one. So hosts that take turns without
        // a lost row are a quick failback, which can take less than a second.
        if !verdict.lost.is_empty() {
            assert_eq!(ledger.dual_primary_overlaps(TOGETHER), [], "two primaries");
        }
        (ledger, verdict)
    }
}
