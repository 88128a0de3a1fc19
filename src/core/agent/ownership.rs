//! Whether the content of a data directory is Regent's to replace (R8).
//!
//! A clone and a cutover both ask here. A wrong path in the agent's file, a volume that is mounted elsewhere
//! and a changed mode all look like a broken standby, and none of them may cost data.

/// What is known of a data directory that has files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataDirectoryEvidence {
    /// It has one of the files that Regent writes into each cluster.
    pub has_regent_file: bool,
    /// The agent has begun a rewind or a clone there, and the directory has files of PostgreSQL.
    pub is_half_rebuilt: bool,
    /// The system identifier, if the control file can be read.
    pub system_id: Option<u64>,
    /// Why PostgreSQL would refuse its owner or its mode.
    pub permission_error: Option<String>,
    /// The server that runs there.
    pub server_pid: Option<i32>,
}

/// Judges the content. `source` is the system identifier of the data that would replace it, if that is known.
///
/// # Errors
/// Why the directory must stay as it is, and what an operator can do. The text follows the directory's name.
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
