//! Keeps the files in the Secret `NAME-passwords` in line with the `Postgres` resource and the
//! user's own Secrets.
//!
//! Every instance pod mounts that Secret, so a change does not require a new pod. If the input of a
//! file is invalid, the file keeps its current content.

mod backups;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::manifests::with_passfile_entry;
use super::plan::PlanItem;
use super::reconcile::Reconciliation;
use super::resource::{SecretKey, catalog, source};
use crate::api::SECRET;
use crate::error::{Error, Result};
use crate::object::{self, INSTANCE_LABEL, label, secret_text};

const CATALOG_FILE: &str = "catalog.json";
/// Pod annotation that holds the digest of the mounted files.
const FILES_DIGEST_ANNOTATION: &str = "regent.example.org/passwords";

/// Desired file contents, by key of the Secret. `None` removes the file.
pub type SecretFiles = BTreeMap<&'static str, Option<String>>;

impl Reconciliation<'_> {
    /// Returns the id of the catalog file (the declared roles and databases) that the agents
    /// receive, or `None` if there is no such file.
    pub fn catalog_id(&self) -> Option<String> {
        let file: Value = secret_text(&self.passwords, CATALOG_FILE)?.parse().ok()?;
        file["id"].as_str().map(str::to_owned)
    }

    /// Reads one key of a user's Secret. If the value is missing or unusable, adds the reason to
    /// `open` and returns `None`.
    pub async fn read_secret_key(
        &self,
        field: &str,
        SecretKey { name, key }: &SecretKey,
        open: &mut Vec<PlanItem>,
    ) -> Result<Option<String>> {
        let secret = self.kube.get_unwatched_cached(SECRET, name).await?;
        let value = secret.as_ref().and_then(|it| secret_text(it, key)).unwrap_or_default();
        let why = match secret {
            None => "does not exist; create it".to_owned(),
            Some(_) if value.is_empty() => format!("has no value for the key {key}; add one"),
            Some(_) if !field.ends_with(".ca") && value.contains(char::is_control) => {
                format!(
                    "has a line break in {key}; write the value without one, for example with \
                     `printf`"
                )
            }
            Some(_) => return Ok(Some(value)),
        };
        open.push(PlanItem::Stall(
            "SecretUnusable",
            format!("spec.{field}: the Secret {name} {why}"),
        ));
        Ok(None)
    }

    pub fn app_password(&self) -> Result<String> {
        let missing = || {
            Error::other(format!(
                "the Secret {} does not contain the key `app`",
                object::name(&self.passwords)
            ))
        };
        secret_text(&self.passwords, "app").ok_or_else(missing)
    }

    async fn add_login_files(
        &self,
        files: &mut SecretFiles,
        open: &mut Vec<PlanItem>,
    ) -> Result<()> {
        let (owner, mut passwords) = (&*self.record.bootstrap.owner, BTreeMap::new());
        for role in self.spec.roles.iter().flatten().filter(|_| !self.spec.paused) {
            let Some(secret) = &role.password_secret else { continue };
            let field = format!("roles[{}].passwordSecret", role.name);
            passwords.extend(
                self.read_secret_key(&field, secret, open).await?.map(|it| (&*role.name, it)),
            );
        }
        let mut roles = self.spec.roles.iter().flatten();
        let has_own = roles.any(|it| it.name == owner && it.password_secret.is_some());
        let app = passwords.get(owner).cloned().map_or_else(|| self.app_password(), Ok)?;
        if self.record.sets_password && !has_own {
            passwords.insert(owner, app.clone());
        }
        let passfile = secret_text(&self.passwords, "pgpass");
        let salt = passfile.as_deref().and_then(|it| it.lines().next()).unwrap_or_default();
        if self.spec.paused {
            files.insert(CATALOG_FILE, None);
        } else if catalog::validation_errors(self.spec).is_empty() {
            let managed = self.record.managed_attributes.as_ref();
            let file = catalog::build_catalog_file(self.spec, managed, &passwords, salt);
            files.insert(CATALOG_FILE, Some(file.to_string()));
        }
        let mut passfile = passfile.map(|it| with_passfile_entry(&it, owner, &app));
        if let Some(source) = self.spec.external_primary().filter(|_| !self.record.is_started) {
            let field = "source.primary.passwordSecret";
            if let Some(password) =
                self.read_secret_key(field, &source.password_secret, open).await?
            {
                passfile = passfile.map(|it| with_passfile_entry(&it, &source.user, &password));
            }
            if let Some(ca) = &source.ca {
                let text = self.read_secret_key("source.primary.ca", ca, open).await?;
                files.extend(text.map(|it| (source::SOURCE_CA_FILE, Some(it))));
            }
        }
        files.insert("pgpass", passfile);
        files.insert("app", Some(app));
        Ok(())
    }

    pub async fn update_mounted_files(&mut self, open: &mut Vec<PlanItem>) -> Result<()> {
        let (mut files, app) = (SecretFiles::new(), self.app_password()?);
        // If the user has changed the key `app`, set the role's password to it, even where the
        // operator cannot test a login.
        let passfile = secret_text(&self.passwords, "pgpass").unwrap_or_default();
        let line = with_passfile_entry("", &self.record.bootstrap.owner, &app);
        let mut record = self.record.clone();
        record.sets_password |= !passfile.contains(&line);
        if !self.spec.paused && catalog::validation_errors(self.spec).is_empty() {
            record.record_managed_attributes(self.spec);
        }
        self.save_record(record).await?;
        self.add_login_files(&mut files, open).await?;
        self.add_backup_files(&mut files, open).await?;
        files.retain(|key, desired| *desired != secret_text(&self.passwords, key));
        if !files.is_empty() {
            let encode = |key, text: &str| object::secret_data(&[(key, text)])[key].take();
            let data = files.iter().map(|(key, it)| (*key, it.as_ref().map(|it| encode(key, it))));
            let patch = json!({
                "metadata": { "resourceVersion": self.passwords["metadata"]["resourceVersion"] },
                "data": data.collect::<Value>(),
            });
            self.passwords = self.kube.patch(SECRET, object::name(&self.passwords), patch).await?;
        }
        let version = object::short_json_digest(&self.passwords["data"]);
        for pod in self.objects.pods.iter().filter(|it| !label(it, INSTANCE_LABEL).is_empty()) {
            self.kube.set_pod_version_annotation(pod, FILES_DIGEST_ANNOTATION, &version).await;
        }
        Ok(())
    }
}
