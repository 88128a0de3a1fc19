//! Tracks the first start of a service, during which missing writes and a missing backup are normal.

use super::facts::ReportedServiceState;
use super::record::ServiceRecord;

/// A first backup that is still missing after this time is reported as a critical problem.
const FIRST_BACKUP_WITHIN_MS: u64 = 3_600_000;

impl ServiceRecord {
    /// Ends the phases of the first start that `nodes` shows to be over.
    pub fn record_first_start(
        &mut self,
        nodes: &ReportedServiceState,
        serves_reads: bool,
        now_ms: u64,
    ) {
        let follows = nodes.follows_external_primary() && serves_reads;
        self.is_starting &= !nodes.accepts_writes() && !follows;
        let has_backup = nodes.health.restorable.as_ref().is_some_and(|it| !it.windows.is_empty());
        let is_missing = nodes.problem_with_code("backup_missing").is_some();
        let since = self.backup_awaited_since_ms.or(is_missing.then_some(now_ms));
        let is_overdue = since.is_some_and(|at| now_ms > at + FIRST_BACKUP_WITHIN_MS);
        self.awaits_first_backup |= self.target.pod.backup_program.is_none();
        self.awaits_first_backup &= !has_backup && !is_overdue;
        self.backup_awaited_since_ms = since.filter(|_| self.awaits_first_backup);
    }

    /// True if a problem with this code is a normal part of the service's first start.
    pub fn expects_problem(&self, code: &str) -> bool {
        match code {
            "writes_down" | "writes_unknown" => self.is_starting,
            "backup_missing" => self.awaits_first_backup,
            _ => false,
        }
    }
}
