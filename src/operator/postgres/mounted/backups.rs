//! Generates the backup files in the Secret that pods mount: the pgBackRest configuration and the
//! list of scheduled backup times.

use jiff::Timestamp;

use super::SecretFiles;
use crate::error::Result;
use crate::postgres::plan::PlanItem;
use crate::postgres::reconcile::Reconciliation;
use crate::postgres::resource::backup::{PGBACKREST_CONFIG_FILE, Retention, S3, validation_errors};
use crate::postgres::resource::{SECRET_MOUNT_DIR, source};

const BACKUP_TIMES_FILE: &str = "backup-times";

impl Reconciliation<'_> {
    /// Returns the pgBackRest configuration lines for one S3 repository. If a required Secret is
    /// missing or unusable, adds the reason to `open` and returns `None`.
    async fn repository_config(
        &self,
        (field, s3): (&str, &S3),
        ca_file: &'static str,
        files: &mut SecretFiles,
        open: &mut Vec<PlanItem>,
    ) -> Result<Option<String>> {
        let id =
            self.read_secret_key(&format!("{field}.accessKeyId"), &s3.access_key_id, open).await?;
        let key = self
            .read_secret_key(&format!("{field}.secretAccessKey"), &s3.secret_access_key, open)
            .await?;
        let (Some(id), Some(key)) = (id, key) else { return Ok(None) };
        let mut authorities = "/etc/ssl/certs/ca-certificates.crt".to_owned();
        if let Some(ca) = &s3.ca {
            let Some(text) = self.read_secret_key(&format!("{field}.ca"), ca, open).await? else {
                return Ok(None);
            };
            files.insert(ca_file, Some(text));
            authorities = format!("{SECRET_MOUNT_DIR}/{ca_file}");
        }
        let (path, style) =
            (s3.path.trim_matches('/'), if s3.path_style { "path" } else { "host" });
        let S3 { endpoint, region, bucket, .. } = s3;
        Ok(Some(format!(
            "repo1-type=s3\nrepo1-path=/{path}\nrepo1-s3-endpoint={endpoint}\nrepo1-s3-region={region}\n\
             repo1-s3-bucket={bucket}\nrepo1-s3-uri-style={style}\nrepo1-s3-key={id}\n\
             repo1-s3-key-secret={key}\nrepo1-storage-ca-file={authorities}\nrepo1-bundle=y\n"
        )))
    }

    pub async fn add_backup_files(
        &self,
        files: &mut SecretFiles,
        open: &mut Vec<PlanItem>,
    ) -> Result<()> {
        if self.spec.paused || !validation_errors(self.spec).is_empty() {
            return Ok(());
        }
        let backup = self.spec.backup.clone().unwrap_or_default();
        files.insert(BACKUP_TIMES_FILE, backup.backup_times(Timestamp::now()).unwrap_or_default());
        // The configuration file is never removed, because existing pods read it until they are
        // replaced.
        if !self.spec.configures_pgbackrest() {
            return Ok(());
        }
        let mut config = "[global]\nlog-level-file=off\n".to_owned();
        if let Some(Retention { backups, days }) = backup.retention {
            let kind = if days.is_some() { "time" } else { "count" };
            let count = backups.or(days).unwrap_or_default();
            config += &format!("repo1-retention-full-type={kind}\nrepo1-retention-full={count}\n");
        }
        if let Some(s3) = &backup.s3 {
            let lines = self.repository_config(("backup.s3", s3), "s3-ca.crt", files, open).await?;
            let Some(lines) = lines else { return Ok(()) };
            config += &lines;
        }
        let source = self
            .spec
            .source_archive()
            .filter(|it| !self.record.is_started && it.of != self.owner.name());
        if let Some((of, s3)) = source.and_then(|it| Some((&it.of, it.s3.as_ref()?))) {
            let lines = self
                .repository_config(("source.backup.s3", s3), source::SOURCE_CA_FILE, files, open)
                .await?;
            let Some(lines) = lines else { return Ok(()) };
            config += &format!("[{of}]\n{lines}");
        }
        files.insert(PGBACKREST_CONFIG_FILE, Some(config));
        Ok(())
    }
}
