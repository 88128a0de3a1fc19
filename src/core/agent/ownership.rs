//! Decides whether Regent may delete the contents of a data directory. This implements the safe
//! deletion rule (R8).
//!
//! Both a clone and a cutover (a restore or a major upgrade) run this check first. A wrong path in
//! the agent's configuration, a volume mounted in the wrong place, and changed permissions all look
//! like a broken standby. Without the check, Regent would repair such a standby by deleting data
//! that may not be its own.

/// The facts about a non-empty data directory that determine whether Regent may replace it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataDirectoryEvidence {
    /// True if the directory contains one of the files that Regent writes into every data directory
    /// that it manages.
    pub has_regent_file: bool,
    /// True if the agent has begun a rewind or a clone in this directory, and the directory
    /// contains PostgreSQL files.
    pub is_half_rebuilt: bool,
    /// The system identifier from the control file. `None` if that file cannot be read.
    pub system_id: Option<u64>,
    /// The reason why PostgreSQL would refuse the directory's owner or permissions. `None` if they
    /// are correct.
    pub permission_error: Option<String>,
    /// Process id of the server that is running in this directory, if any.
    pub server_pid: Option<i32>,
}

/// Checks that Regent may replace the contents of a data directory. `source` is the system
/// identifier of the data that would replace them, if known.
///
/// # Errors
/// Returns the reason why the directory must be left alone, and what an operator can do. The text
/// is meant to follow the directory's name in a sentence.
pub fn check_replaceable(
    content: &DataDirectoryEvidence,
    source: Option<u64>,
) -> Result<(), String> {
    if let Some(pid) = content.server_pid {
        return Err(format!("is in use by the server with pid {pid}: stop that server"));
    }
    if let Some(wrong) = &content.permission_error {
        return Err(wrong.clone());
    }
    match (content.system_id, source) {
        (Some(found), Some(expected)) if found != expected => Err(format!(
            "has system identifier {found}, but the service has {expected}: move it away, or \
             correct postgres.data_dir"
        )),
        (Some(_), Some(_)) => Ok(()),
        _ if content.has_regent_file || content.is_half_rebuilt => Ok(()),
        _ => Err(
            "contains files that are not Regent's: move them away, or correct postgres.data_dir"
                .into(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_with_a_sign_of_this_service_is_replaced() {
        let ours = DataDirectoryEvidence {
            has_regent_file: true,
            system_id: Some(7),
            ..DataDirectoryEvidence::default()
        };
        let replaced = [
            ours.clone(),
            DataDirectoryEvidence { system_id: None, ..ours.clone() },
            DataDirectoryEvidence { has_regent_file: false, ..ours.clone() },
            DataDirectoryEvidence { is_half_rebuilt: true, ..DataDirectoryEvidence::default() },
        ];
        for content in replaced {
            assert_eq!(check_replaceable(&content, Some(7)), Ok(()), "{content:?}");
        }
        let kept = [
            DataDirectoryEvidence::default(),
            DataDirectoryEvidence { system_id: Some(8), ..ours.clone() },
            DataDirectoryEvidence { system_id: Some(8), is_half_rebuilt: true, ..ours.clone() },
            DataDirectoryEvidence { server_pid: Some(1), ..ours.clone() },
            DataDirectoryEvidence { permission_error: Some("has mode 755".into()), ..ours.clone() },
        ];
        for content in kept {
            assert!(check_replaceable(&content, Some(7)).is_err(), "{content:?}");
        }
        assert!(
            check_replaceable(&DataDirectoryEvidence { has_regent_file: false, ..ours }, None)
                .is_err()
        );
    }
}
