//! The field `backup`, and the files that it becomes: pgBackRest's configuration, and the times of backups.

use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp, ToSpan as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::facts::Nodes;
use super::mounted::{DIRECTORY, Files};
use super::plan::Next;
use super::reconcile::Pass;
use super::resource::{SecretKey, Spec};
use crate::error::Result;

const PGBACKREST: &str = "/usr/share/regent/pgbackrest";
pub const CONFIG: &str = "pgbackrest.conf";
const TIMES: &str = "backup-times";
/// The agents keep the schedule for so many days without the operator.
const DAYS_AHEAD: i64 = 30;
/// Under a schedule, a backup that is older was missed. It allows for a change of the clocks.
const MISSED_AFTER: SignedDuration = SignedDuration::from_hours(26);

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Backup {
    /// A backup program of the image by its whole path, and its arguments.
    #[schemars(length(min = 1))]
    pub program: Vec<String>,
    /// Without a schedule, the primary takes a base backup when the newest is this old, such as 30m or 24h.
    #[schemars(regex(pattern = "^[1-9][0-9]{0,2}[mh]$"))]
    every: String,
    schedule: Option<Schedule>,
    /// The primary takes a backup at this time, unless one has ended since. Set the present time for one now.
    #[schemars(extend("format" = "date-time"))]
    requested_at: Option<String>,
    /// Without it pgBackRest removes no backup.
    retention: Option<Retention>,
    /// The repository of pgBackRest.
    s3: Option<S3>,
}

impl Default for Backup {
    fn default() -> Self {
        let (program, every) = (vec![PGBACKREST.to_owned()], "24h".to_owned());
        Self { program, every, schedule: None, requested_at: None, retention: None, s3: None }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
struct Schedule {
    /// The times of each day's backups, such as "02:30".
    #[schemars(
        length(min = 1, max = 24),
        inner(regex(pattern = "^([01][0-9]|2[0-3]):[0-5][0-9]$"))
    )]
    at: Vec<String>,
    /// Such as Europe/Berlin. The default is UTC.
    zone: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
struct Retention {
    /// So many backups stay, with their WAL.
    #[schemars(range(min = 1))]
    backups: Option<i32>,
    /// Or: each moment of so many days can be restored.
    #[schemars(range(min = 1))]
    days: Option<i32>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct S3 {
    /// HOST or HOST:PORT. It must speak TLS.
    #[schemars(regex(pattern = r"^\S+$"))]
    endpoint: String,
    #[schemars(regex(pattern = r"^\S+$"))]
    region: String,
    #[schemars(regex(pattern = r"^\S+$"))]
    bucket: String,
    /// A folder of the bucket. Two services of one name need different folders.
    #[schemars(regex(pattern = r"^\S+$"))]
    path: String,
    /// Whether a request has the bucket in its path, as MinIO expects, and not in its host.
    #[serde(default)]
    path_style: bool,
    access_key_id: SecretKey,
    secret_access_key: SecretKey,
    /// A private authority of the endpoint's certificate.
    ca: Option<SecretKey>,
}

impl Backup {
    pub fn every_ms(&self) -> Option<i64> {
        let every = self.schedule.as_ref().map(|_| MISSED_AFTER).or(self.every.parse().ok());
        every.map(|it| it.as_secs() * 1000)
    }

    fn requested_ms(&self) -> Option<i64> {
        Some(self.requested_at.as_ref()?.parse::<Timestamp>().ok()?.as_millisecond())
    }

    /// The error names the field.
    fn times(&self, now: Timestamp) -> Result<Option<String>, String> {
        let mut all = Vec::from_iter(self.requested_ms());
        if let Some(Schedule { at, zone }) = &self.schedule {
            let wrong =
                |error| format!("spec.backup.schedule: {error}; use a zone such as Europe/Berlin");
            let today = now.in_tz(zone.as_deref().unwrap_or("UTC")).map_err(wrong)?;
            for day in today
                .date()
                .yesterday()
                .map_err(wrong)?
                .series(1.day())
                .take(2 + DAYS_AHEAD as usize)
            {
                for time in at.iter().filter_map(|it| it.parse::<Time>().ok()) {
                    let due = day.to_datetime(time).to_zoned(today.time_zone().clone());
                    all.push(due.map_err(wrong)?.timestamp().as_millisecond());
                }
            }
        }
        Ok((!all.is_empty()).then(|| all.iter().map(|it| format!("{it}\n")).collect()))
    }

    /// While a requested backup is not listed.
    pub fn awaited(&self, nodes: &Nodes, now_ms: u64) -> Option<Next> {
        let at = u64::try_from(self.requested_ms()?).ok().filter(|it| *it <= now_ms)?;
        let newest = nodes.health.restorable.as_ref().and_then(|it| it.newest_backup_ms);
        let why = "the backup of spec.backup.requestedAt has not ended";
        (nodes.is_established && newest.is_none_or(|it| it <= at))
            .then(|| Next::Wait(why.to_owned()))
    }
}

impl Spec {
    /// Whether the operator writes pgBackRest's configuration. Variables of `podTemplate` go before it.
    pub fn configures_pgbackrest(&self) -> bool {
        self.backup.as_ref().is_some_and(|it| it.s3.is_some() || it.retention.is_some())
            || self.source_archive().is_some_and(|it| it.s3.is_some())
    }
}

/// Each names a field and its fix.
pub fn problems(spec: &Spec) -> Vec<String> {
    let Some(backup) = &spec.backup else { return Vec::new() };
    let program = backup.program.first().map_or("", String::as_str);
    let wrong = [
        (!program.starts_with('/'), "program: the path is relative; write the whole path"),
        (
            spec.configures_pgbackrest() && !program.ends_with("pgbackrest"),
            "program: s3 and retention are for pgBackRest; give this program its own arguments",
        ),
        (
            backup.retention.as_ref().is_some_and(|it| it.backups.is_some() == it.days.is_some()),
            "retention: set either backups or days",
        ),
    ];
    let wrong = wrong.iter().filter(|it| it.0).map(|it| format!("spec.backup.{}", it.1));
    wrong.chain(backup.times(Timestamp::UNIX_EPOCH).err()).collect()
}

impl Pass<'_> {
    /// The lines for one repository. `None`: `open` names a Secret that is missing.
    async fn repository(
        &self,
        (field, s3): (&str, &S3),
        ca_file: &'static str,
        files: &mut Files,
        open: &mut Vec<Next>,
    ) -> Result<Option<String>> {
        let id = self.read_key(&format!("{field}.accessKeyId"), &s3.access_key_id, open).await?;
        let key =
            self.read_key(&format!("{field}.secretAccessKey"), &s3.secret_access_key, open).await?;
        let (Some(id), Some(key)) = (id, key) else { return Ok(None) };
        let mut authorities = "/etc/ssl/certs/ca-certificates.crt".to_owned();
        if let Some(ca) = &s3.ca {
            let Some(text) = self.read_key(&format!("{field}.ca"), ca, open).await? else {
                return Ok(None);
            };
            files.insert(ca_file, Some(text));
            authorities = format!("{DIRECTORY}/{ca_file}");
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

    pub async fn backup_files(&self, files: &mut Files, open: &mut Vec<Next>) -> Result<()> {
        if self.spec.paused || !problems(self.spec).is_empty() {
            return Ok(());
        }
        let backup = self.spec.backup.clone().unwrap_or_default();
        files.insert(TIMES, backup.times(Timestamp::now()).unwrap_or_default());
        // Pods read the file until they are replaced, so it is never removed.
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
            let lines = self.repository(("backup.s3", s3), "s3-ca.crt", files, open).await?;
            let Some(lines) = lines else { return Ok(()) };
            config += &lines;
        }
        let source = self
            .spec
            .source_archive()
            .filter(|it| !self.record.is_started && it.of != self.owner.name());
        if let Some((of, s3)) = source.and_then(|it| Some((&it.of, it.s3.as_ref()?))) {
            let lines =
                self.repository(("source.backup.s3", s3), super::source::CA, files, open).await?;
            let Some(lines) = lines else { return Ok(()) };
            config += &format!("[{of}]\n{lines}");
        }
        files.insert(CONFIG, Some(config));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_schedule_keeps_its_local_time_when_the_clocks_change() {
        let fields = json!({ "schedule": { "at": ["02:30"], "zone": "Europe/Berlin" } });
        let backup: Backup = serde_json::from_value(fields).expect("valid");
        let times = backup.times("2027-03-28T12:00:00Z".parse().expect("a time"));
        let utc = |ms: &str| {
            Timestamp::from_millisecond(ms.parse().expect("a number")).expect("a time").to_string()
        };
        let times = Vec::from_iter(times.expect("valid").expect("some").lines().map(utc));
        assert_eq!(
            times[..3],
            ["2027-03-27T01:30:00Z", "2027-03-28T01:30:00Z", "2027-03-29T00:30:00Z"]
        );
        assert_eq!((times.len(), backup.every_ms()), (32, Some(26 * 3_600_000)));
    }
}
