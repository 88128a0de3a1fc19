//! Converts the errors of a lab into CLI errors, each with its exit code and a hint.

use regent_lab::LabError;
use regent_lab::databases::DatabaseError;
use regent_lab::databases::prerequisites::PrerequisiteError;
use regent_lab::network::NetworkError;

use crate::error::CliError;

/// Converts a `LabError` into a CLI error with a hint for the user. `what` describes the action
/// that failed.
pub fn from_lab_error(what: &str, error: LabError) -> CliError {
    use regent_lab::layout::OpenLabError;
    let (base, hint) = match &error {
        LabError::Exists { .. } => {
            (CliError::refused(what), "stop it first: `regent lab down --dir D`")
        }
        LabError::NotEmpty { .. } => (CliError::refused(what), "choose a new or empty directory"),
        LabError::Open(OpenLabError::None { .. }) => {
            (CliError::usage(what), "create one: `regent lab up --dir D`")
        }
        LabError::Regions(_) => (CliError::usage(what), "see `regent lab up --help`"),
        LabError::Size { .. } => (CliError::usage(what), "3 and 5 are the usual sizes"),
        LabError::NotReady { .. } => {
            (CliError::unreachable(what), "check `regent lab status` and the coordinators' logs")
        }
        LabError::Ports => {
            (CliError::internal(what), "check which programs listen on ports 20000-32000")
        }
        LabError::Database(DatabaseError::Network(error)) | LabError::Network(error) => {
            from_network_error(what, error)
        }
        LabError::Database(error) => (from_database_error(what, error), database_hint(error)),
        _ => (CliError::internal(what), ""),
    };
    base.caused_by(error).hint(hint)
}

fn from_network_error(what: &str, error: &NetworkError) -> (CliError, &'static str) {
    match error {
        NetworkError::NotAllowed { .. } => (
            CliError::usage(what),
            "run it as root, in a container with --privileged, or without --network",
        ),
        NetworkError::NoProgram { .. } => (
            CliError::usage(what),
            "install it (Debian, Ubuntu: sudo apt-get install iproute2 nftables vde2)",
        ),
        NetworkError::None => {
            (CliError::usage(what), "create a lab with its own network: `regent lab up --network`")
        }
        NetworkError::Unknown { .. } => (CliError::usage(what), ""),
        _ => (CliError::internal(what), ""),
    }
}

fn from_database_error(what: &str, error: &DatabaseError) -> CliError {
    match error {
        DatabaseError::Ground(_) | DatabaseError::Size { .. } => CliError::usage(what),
        DatabaseError::NotReady { .. } => CliError::unreachable(what),
        DatabaseError::Declare(_) => CliError::refused(what),
        _ => CliError::internal(what),
    }
}

const fn database_hint(error: &DatabaseError) -> &'static str {
    match error {
        DatabaseError::Ground(PrerequisiteError::NoPostgres) => {
            "install it (Debian, Ubuntu: sudo apt-get install postgresql), or add --nodes-only"
        }
        DatabaseError::Ground(
            PrerequisiteError::NoVersion(_) | PrerequisiteError::NoEarlierVersion(_),
        ) => "install both versions, or put their programs on PATH",
        DatabaseError::Ground(PrerequisiteError::NoBackupProgram(_)) => {
            "install it (Debian, Ubuntu: sudo apt-get install pgbackrest jq), or leave --backups out"
        }
        DatabaseError::Ground(PrerequisiteError::NoHaproxy) => {
            "install it (Debian, Ubuntu: sudo apt-get install haproxy), or leave --haproxy out"
        }
        DatabaseError::Ground(PrerequisiteError::NoValkey) => {
            "install one (Debian, Ubuntu: sudo apt-get install valkey-server, or redis-server)"
        }
        DatabaseError::Ground(PrerequisiteError::NoOwner) => {
            "install PostgreSQL's package, which creates that user, or run the lab as an \
             ordinary user"
        }
        DatabaseError::Ground(PrerequisiteError::Closed { .. }) => {
            "choose a directory that every user may enter, for example below /tmp, or run chmod o+x on it"
        }
        DatabaseError::Proxy { .. }
        | DatabaseError::Init { .. }
        | DatabaseError::Died { .. }
        | DatabaseError::NotReady { .. } => {
            "`regent lab up --keep` keeps the agents' logs (<dir>/*/agent.log) so that you can \
             read them"
        }
        DatabaseError::Ports => "check which programs listen on ports 20000-32000",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lab_without_postgresql_says_the_one_command_that_installs_it() {
        let error = LabError::Database(DatabaseError::Ground(PrerequisiteError::NoPostgres));
        let error = from_lab_error("cannot make the lab", error);
        assert_eq!(error.kind.exit_code(), 2);
        assert!(error.to_string().contains("apt-get install postgresql"), "{error}");
    }

    #[test]
    fn a_lab_that_requires_haproxy_says_the_one_command_that_installs_it() {
        let error = LabError::Database(DatabaseError::Ground(PrerequisiteError::NoHaproxy));
        let error = from_lab_error("cannot make the lab", error);
        assert_eq!(error.kind.exit_code(), 2);
        assert!(error.to_string().contains("apt-get install haproxy"), "{error}");
    }
}
