//! Whether the content of a data directory is Regent's to replace (R8).
//!
//! A clone and a cutover both ask here. A wrong path in the agent's file, a volume that is mounted elsewhere
//! and a changed mode all look like a broken standby, and none of them may cost data.

/// What is known of a data directory that has files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// It has one of the files that Regent writes into each cluster.
    pub has_mark: bool,
    /// The agent has begun a rewind or a clone there, and the directory has files of PostgreSQL.
    pub is_half_rebuilt: bool,
    /// The system identifier, if the control file can be read.
    pub system: Option<u64>,
    /// Why PostgreSQL would refuse its owner or its mode.
    pub wrong_rights: Option<String>,
    /// The server that runs there.
    pub server_pid: Option<i32>,
}

/// Judges the content. `source` is the system identifier of the data that would replace it, if that is known.
///
/// # Errors
/// Why the directory must stay as it is, and what an operator can do. The text follows the directory's name.
pub fn judge(content: &Content, source: Option<u64>) -> Result<(), String> {
    if let Some(pid) = content.server_pid {
        return Err(format!("is in use by the server with pid {pid}: stop that server"));
    }
    if let Some(wrong) = &content.wrong_rights {
        return Err(wrong.clone());
    }
    match (content.system, source) {
        (Some(found), Some(wanted)) if found != wanted => Err(format!(
            "has system identifier {found}, but the service has {wanted}: move it away, or \
             correct postgres.data_dir"
        )),
        (Some(_), Some(_)) => Ok(()),
        _ if content.has_mark || content.is_half_rebuilt => Ok(()),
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
        let ours = Content { has_mark: true, system: Some(7), ..Content::default() };
        let replaced = [
            ours.clone(),
            Content { system: None, ..ours.clone() },
            Content { has_mark: false, ..ours.clone() },
            Content { is_half_rebuilt: true, ..Content::default() },
        ];
        for content in replaced {
            assert_eq!(judge(&content, Some(7)), Ok(()), "{content:?}");
        }
        let kept = [
            Content::default(),
            Content { system: Some(8), ..ours.clone() },
            Content { system: Some(8), is_half_rebuilt: true, ..ours.clone() },
            Content { server_pid: Some(1), ..ours.clone() },
            Content { wrong_rights: Some("has mode 755".into()), ..ours.clone() },
        ];
        for content in kept {
            assert!(judge(&content, Some(7)).is_err(), "{content:?}");
        }
        assert!(judge(&Content { has_mark: false, ..ours }, None).is_err());
    }
}
