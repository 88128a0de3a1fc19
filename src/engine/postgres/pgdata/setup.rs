//! Operations on a data directory that only an operator's command triggers, such as initialization,
//! adoption and release.

use std::path::Path;

use super::{adopt, initdb, originals, pg_control, release};
use crate::checks::ConfigReview;
use crate::error::{DiskError, RebuildError};
use crate::facts::DataGenerationId;
use crate::orders::{RolePasswords, Secret, Upstream};
use crate::postgres::auth::passfile;
use crate::postgres::config::managed::{ManagedSettings, PRIMARY_CONNINFO};
use crate::postgres::config::review;
use crate::postgres::instance::Postgres;
use crate::postgres::{
    AdoptionOptions, AdoptionReport, AdoptionService, ReleasedConfig, RetiredSlots, RunningServer,
};

impl Postgres {
    /// Creates a cluster like [`Postgres::init`], with additional users. The initialization counts
    /// as unfinished until these users exist.
    ///
    /// # Errors
    /// Fails if the directory is not empty or a program fails.
    pub async fn init_with_users(
        &self,
        secrets: &RolePasswords,
        users: &initdb::InitialUsers,
    ) -> Result<DataGenerationId, RebuildError> {
        initdb::init(&self.options, self.programs(), secrets, users).await
    }

    /// Replaces the passfile with a private copy of `source`, and returns the passwords of Regent's
    /// roles.
    ///
    /// # Errors
    /// Fails if `source` lacks one of these passwords, or on a disk error. The passfile is then
    /// unchanged.
    pub async fn copy_passfile(&self, source: &Path) -> Result<RolePasswords, DiskError> {
        let source = source.to_owned();
        self.run_file_io(move |it, programs| passfile::copy(&source, &it.passfile, programs.owner))
            .await
    }

    /// Writes the passfile of a service that follows an external primary, with Regent's own
    /// passwords and that of the source's `user`.
    ///
    /// # Errors
    /// Fails if the file already has different passwords for Regent's roles, or on a disk error.
    pub async fn write_passfile(
        &self,
        own: RolePasswords,
        user: String,
        password: Secret,
    ) -> Result<(), DiskError> {
        self.run_file_io(move |options, programs| {
            passfile::create(&options.passfile, &own, programs.owner)?;
            passfile::set_password(&options.passfile, &user, &password, programs.owner)
        })
        .await
    }

    /// The passwords that the passfile has already. `None` if it is missing or blank.
    ///
    /// # Errors
    /// When it lacks one of Regent's roles, or cannot be read.
    pub async fn existing_role_passwords(&self) -> Result<Option<RolePasswords>, DiskError> {
        self.run_file_io(|options, _| passfile::read_if_present(&options.passfile)).await
    }

    /// Creates a login role and a database that it owns. The server must be stopped, and must not
    /// be a standby.
    ///
    /// # Errors
    /// Fails if the directory may be in use, or if PostgreSQL rejects the statements.
    pub async fn create_app_role_and_database(
        &self,
        user: &str,
        password: &Secret,
        database: &str,
    ) -> Result<(), RebuildError> {
        initdb::create_app(&self.options, self.programs(), user, password, database).await
    }

    /// Creates a superuser for administrators. The server must be stopped, and must not be a
    /// standby.
    ///
    /// # Errors
    /// Fails if the directory may be in use, or if PostgreSQL rejects the statement.
    pub async fn create_admin_superuser(
        &self,
        user: &str,
        password: &Secret,
    ) -> Result<(), RebuildError> {
        initdb::create_admin(&self.options, self.programs(), user, password).await
    }

    /// Reports what an adoption of the data directory would replace and what prevents it. Changes
    /// nothing.
    ///
    /// # Errors
    /// Fails if the directory or its configuration cannot be read.
    pub async fn inspect_for_adoption(
        &self,
        choices: &AdoptionOptions,
        service: &AdoptionService,
    ) -> Result<AdoptionReport, DiskError> {
        adopt::inspect_cluster(&self.options, self.programs(), choices, service).await
    }

    /// Creates Regent's roles in the running server, and runs a checkpoint so that the following
    /// shutdown is fast.
    ///
    /// # Errors
    /// Fails if the superuser cannot log in or a statement fails.
    pub async fn prepare_running_for_adoption(
        &self,
        report: &AdoptionReport,
        choices: &AdoptionOptions,
    ) -> Result<(), RebuildError> {
        adopt::prepare_running_server(&self.options, self.programs(), report, choices).await
    }

    /// Records the server's replication slots for the agent. If the server is running, also drops the
    /// inactive slots of Patroni's members, after Regent's own slots have taken over their WAL.
    ///
    /// # Errors
    /// Fails if the superuser cannot log in, or on a disk error.
    pub async fn retire_member_slots(
        &self,
        report: &AdoptionReport,
        choices: &AdoptionOptions,
    ) -> Result<RetiredSlots, RebuildError> {
        adopt::slots::retire_member_slots(&self.options, self.programs(), report, choices).await
    }

    /// Installs Regent's roles, settings and access rules in a cleanly stopped cluster, and
    /// configures it to reject clients. Replaced files are saved. Safe to repeat after a failure.
    ///
    /// # Errors
    /// Returns the obstacles to the adoption, or the error of the step that failed.
    pub async fn adopt(&self, choices: &AdoptionOptions) -> Result<DataGenerationId, RebuildError> {
        let _turn = self.lock_data_dir().await;
        adopt::adopt(&self.options, self.programs(), choices).await
    }

    /// Makes a stopped standby that has an upstream stream directly from `primary`, under its plain
    /// instance name. Without an agent, nothing would advance the slot of a cascading standby (D20)
    /// or replace its failed upstream, and an operator could not guess the name of its stream (D18).
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub async fn stream_directly_from(&self, primary: Upstream) -> Result<(), DiskError> {
        self.modify_files(move |options, programs| {
            let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
            if managed.get(PRIMARY_CONNINFO).is_empty() {
                return Ok(());
            }
            managed.set_upstream(&primary, options);
            managed.store()
        })
        .await
    }

    /// Returns true if this data directory was adopted, and no server has run on it since.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn is_unused_since_adoption(&self) -> Result<bool, DiskError> {
        originals::is_unused_since_adoption(&self.options)
    }

    /// Gives the data directory its configuration from before the adoption again. Call it only if
    /// the service has never had a primary, and can no longer get one.
    ///
    /// # Errors
    /// Fails if a server is running or a file cannot be written.
    pub async fn undo_adoption(&self) -> Result<ReleasedConfig, RebuildError> {
        let _turn = self.lock_data_dir().await;
        release::undo_adoption(&self.options, self.programs()).await
    }

    /// Returns PostgreSQL's reason for rejecting the configuration files, if it does. The agent
    /// starts such a server with its last valid settings, but no other program would.
    ///
    /// # Errors
    /// Fails if PostgreSQL's programs cannot be run.
    pub async fn configuration_error(&self) -> Result<Option<String>, DiskError> {
        release::configuration_error(&self.options, self.programs()).await
    }

    /// Turns the managed data directory into an ordinary one that starts with its own settings.
    /// Call it only when no instance of the service can become primary any more.
    ///
    /// # Errors
    /// Fails if a server is running or a file cannot be written.
    pub async fn release_data_directory(&self) -> Result<ReleasedConfig, RebuildError> {
        let _turn = self.lock_data_dir().await;
        release::release(&self.options, self.programs()).await
    }

    /// Checks the configuration for problems. The host does not need to have data yet.
    ///
    /// # Errors
    /// Fails if PostgreSQL's programs cannot be run.
    pub async fn check_configuration(&self) -> Result<ConfigReview, DiskError> {
        let mut review = review::run_full_review(self).await?;
        // Overridden values can only be read from a running server, so a failure is ignored.
        let overridden = self.overridden().await.unwrap_or_default();
        review.ignored.extend(overridden.into_iter().map(|(_, sentence)| sentence));
        Ok(review)
    }

    /// Returns the server running on the data directory, whether Regent or an operator started it.
    ///
    /// # Errors
    /// Fails if `postmaster.pid` cannot be read.
    pub async fn running_server(&self) -> Result<Option<RunningServer>, DiskError> {
        self.run_file_io(|options, _| pg_control::running_server(&options.data_dir)).await
    }
}
