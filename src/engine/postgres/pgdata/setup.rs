//! What only an operator's verb does to a data directory.

use std::path::Path;

use super::{adopt, initdb, pg_control, release};
use crate::checks::ConfigReview;
use crate::error::{DiskError, RebuildError};
use crate::facts::GenerationId;
use crate::orders::{RELAYED_PREFIX, Secret, Secrets, Upstream};
use crate::postgres::auth::passfile;
use crate::postgres::config::managed::{ManagedSettings, PRIMARY_CONNINFO};
use crate::postgres::config::review;
use crate::postgres::instance::Postgres;
use crate::postgres::{AdoptChoices, AdoptionReport, RunningServer};

impl Postgres {
    /// Like [`Postgres::init`]. The directory counts as interrupted until it has these users too.
    ///
    /// # Errors
    /// When the directory is not empty, or a program fails.
    pub async fn init_with_users(
        &self,
        secrets: &Secrets,
        users: &initdb::InitialUsers,
    ) -> Result<GenerationId, RebuildError> {
        initdb::init(&self.options, self.programs(), secrets, users).await
    }

    /// Makes the passfile a private copy of `source`, and returns the passwords of Regent's roles.
    ///
    /// # Errors
    /// When `source` lacks one of them, or the disk refuses. The passfile then stays.
    pub async fn copy_passfile(&self, source: &Path) -> Result<Secrets, DiskError> {
        let source = source.to_owned();
        self.run_file_io(move |it, programs| passfile::copy(&source, &it.passfile, programs.owner))
            .await
    }

    /// Writes the passfile of a service that follows an outside primary: Regent's own passwords, and that of
    /// the source's `user`.
    ///
    /// # Errors
    /// When the file has other passwords of Regent's roles, or the disk refuses.
    pub async fn write_passfile(
        &self,
        own: Secrets,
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
    pub async fn existing_secrets(&self) -> Result<Option<Secrets>, DiskError> {
        self.run_file_io(|options, _| passfile::read_if_present(&options.passfile)).await
    }

    /// Makes a role that may log in, and a database that it owns. Only while no server runs on the
    /// directory, and only where it would come up as a primary.
    ///
    /// # Errors
    /// When the directory may be in use, or the server's program refuses.
    pub async fn create_app(
        &self,
        user: &str,
        password: &Secret,
        database: &str,
    ) -> Result<(), RebuildError> {
        initdb::create_app(&self.options, self.programs(), user, password, database).await
    }

    /// Makes a superuser for administrators. The conditions are those of [`Postgres::create_app`].
    ///
    /// # Errors
    /// When the directory may be in use, or the server's program refuses.
    pub async fn create_admin(&self, user: &str, password: &Secret) -> Result<(), RebuildError> {
        initdb::create_admin(&self.options, self.programs(), user, password).await
    }

    /// What an adoption of the directory would replace, and what speaks against it. Changes nothing.
    ///
    /// # Errors
    /// When what is there cannot be read.
    pub async fn inspect_for_adoption(
        &self,
        choices: &AdoptChoices,
    ) -> Result<AdoptionReport, DiskError> {
        adopt::inspect_cluster(&self.options, self.programs(), choices).await
    }

    /// Makes Regent's roles in the server that runs, and writes a checkpoint, so that it stops fast.
    ///
    /// # Errors
    /// When the superuser cannot log in, or the server refuses.
    pub async fn adopt_running(
        &self,
        report: &AdoptionReport,
        choices: &AdoptChoices,
    ) -> Result<(), RebuildError> {
        adopt::prepare_running_server(&self.options, self.programs(), report, choices).await
    }

    /// Makes a cluster that was stopped in order one of Regent's: roles, settings, access; closed on
    /// disk. What is replaced is kept aside. May be repeated after a failure.
    ///
    /// # Errors
    /// What speaks against it, or what failed.
    pub async fn adopt(&self, choices: &AdoptChoices) -> Result<GenerationId, RebuildError> {
        let _turn = self.lock_data_dir().await;
        adopt::adopt(&self.options, self.programs(), choices).await
    }

    /// Points a stopped standby at `primary` if it has streamed from a relay (D20). Without an agent,
    /// nothing would advance its slot on the primary, or replace a relay that fails.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub async fn leave_relay(&self, primary: Upstream) -> Result<(), DiskError> {
        self.modify_files(move |options, programs| {
            let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
            if !managed.get(PRIMARY_CONNINFO).contains(RELAYED_PREFIX) {
                return Ok(());
            }
            managed.set_upstream(&primary, options);
            managed.store()
        })
        .await
    }

    /// Makes a closed directory an ordinary one, which starts with its own settings. Call it only
    /// when no instance of the service can be granted the primary's role any more.
    ///
    /// # Errors
    /// When a server runs, or a file cannot be written.
    pub async fn release(&self) -> Result<(), RebuildError> {
        let _turn = self.lock_data_dir().await;
        release::release(&self.options, self.programs())?;
        Ok(release::raise_minimums(&self.options, self.programs()).await?)
    }

    /// What is wrong with the configuration, on a host that may have no data yet.
    ///
    /// # Errors
    /// When the server's programs cannot be asked.
    pub async fn check_configuration(&self) -> Result<ConfigReview, DiskError> {
        let mut review = review::run_full_review(self).await?;
        // Only a server that runs has values in force.
        let overridden = self.overridden().await.unwrap_or_default();
        review.ignored.extend(overridden.into_iter().map(|(_, sentence)| sentence));
        Ok(review)
    }

    /// The server that runs on the directory, whether Regent or an operator started it.
    ///
    /// # Errors
    /// When its file cannot be read.
    pub async fn running(&self) -> Result<Option<RunningServer>, DiskError> {
        self.run_file_io(|options, _| pg_control::running_server(&options.data_dir)).await
    }
}
