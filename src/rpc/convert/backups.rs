//! Cuts the result of a backup job into pages that fit into an agent's message.

use super::observe::sanitize_text_to;
use crate::pb::v1;

const BACKUPS_PER_PAGE: usize = 40;
const MAX_WARNINGS: usize = 16;
const MAX_ID_BYTES: usize = 256;
const MAX_DAMAGE_BYTES: usize = 512;
const MAX_WARNING_BYTES: usize = 768;
const MAX_ERROR_BYTES: usize = 4_096;

// These messages contain no floating-point numbers, but prost does not derive `Eq` for a message
// with a list of messages.
impl Eq for v1::BackupJob {}
impl Eq for v1::BackupReply {}

/// Returns the job with the backups from `offset` on. The texts come from the backup program, so
/// they are shortened, because a message that is too large would break the agent's stream.
pub fn page_of_job(job: &v1::BackupJob, offset: u32) -> v1::BackupJob {
    let backup = |it: &v1::DatabaseBackup| v1::DatabaseBackup {
        id: sanitize_text_to(&it.id, MAX_ID_BYTES),
        parent: sanitize_text_to(&it.parent, MAX_ID_BYTES),
        damage: it.damage.as_ref().map(|text| sanitize_text_to(text, MAX_DAMAGE_BYTES)),
        ..it.clone()
    };
    let warnings = job.warnings.iter().take(MAX_WARNINGS);
    v1::BackupJob {
        instance: job.instance.clone(),
        r#type: job.r#type.clone(),
        error: sanitize_text_to(&job.error, MAX_ERROR_BYTES),
        backups: job
            .backups
            .iter()
            .skip(offset as usize)
            .take(BACKUPS_PER_PAGE)
            .map(backup)
            .collect(),
        backup_count: job.backups.len() as u32,
        warnings: warnings.map(|text| sanitize_text_to(text, MAX_WARNING_BYTES)).collect(),
        ..*job
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::limits::MAX_AGENT_MESSAGE_BYTES;

    #[test]
    fn each_page_fits_into_a_message_whatever_the_backup_program_prints() {
        let long = "x".repeat(10_000);
        let backup = |ended_ms| v1::DatabaseBackup {
            id: long.clone(),
            parent: long.clone(),
            damage: Some(long.clone()),
            ended_ms,
            ..Default::default()
        };
        let job = v1::BackupJob {
            backups: (0..100).map(backup).collect(),
            warnings: vec![long.clone(); 100],
            error: long.clone(),
            ..Default::default()
        };
        let mut seen = Vec::new();
        while seen.len() < 100 {
            let page = page_of_job(&job, seen.len() as u32);
            assert!(
                page.encoded_len() < MAX_AGENT_MESSAGE_BYTES - 4_096 && !page.backups.is_empty()
            );
            assert_eq!(page.backup_count, 100);
            seen.extend(page.backups.iter().map(|it| it.ended_ms));
        }
        assert_eq!(seen, Vec::from_iter(0..100));
    }
}
