//! Defines and validates `spec.backup` of the `Postgres` resource, and computes the times of
//! scheduled backups.

use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp, ToSpan as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{SecretKey, Spec};

const PGBACKREST: &str = "/usr/share/regent/pgbackrest";
pub const PGBACKREST_CONFIG_FILE: &str = "pgbackrest.conf";
/// Number of days of backup times that the agents receive in advance, so that backups continue
/// while the operator is down.
const DAYS_AHEAD: i64 = 30;
/// With a daily schedule, a backup counts as missed when the newest one is this old. The margin
/// allows for daylight saving time changes.
const MISSED_AFTER: SignedDuration = SignedDuration::from_hours(26);

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Backup {
    /// A backup program of the image by its whole path, and its arguments.
    #[schemars(length(min = 1))]
    pub program: Vec<String>,
    /// Without a schedule, the primary takes a base backup when the newest is this old, such as 30m or 24h.
    #[schemars(regex(pattern = "^[1-9][0-9]{0,2}[mh]$"))]
    pub every: String,
    pub schedule: Option<Schedule>,
    /// The primary takes a backup at this time, unless one has ended since. Set the present time for one now.
    #[schemars(extend("format" = "date-time"))]
    pub requested_at: Option<String>,
    /// Without it pgBackRest removes no backup.
    pub retention: Option<Retention>,
    /// The repository of pgBackRest.
    pub s3: Option<S3>,
}

impl Default for Backup {
    fn default() -> Self {
        let (program, every) = (vec![PGBACKREST.to_owned()], "24h".to_owned());
        Self { program, every, schedule: None, requested_at: None, retention: None, s3: None }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Schedule {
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
pub struct Retention {
    /// So many backups stay, with their WAL.
    #[schemars(range(min = 1))]
    pub backups: Option<i32>,
    /// Or: each moment of so many days can be restored.
    #[schemars(range(min = 1))]
    pub days: Option<i32>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct S3 {
    /// HOST or HOST:PORT. It must speak TLS.
    #[schemars(regex(pattern = r"^\S+$"))]
    pub endpoint: String,
    #[schemars(regex(pattern = r"^\S+$"))]
    pub region: String,
    #[schemars(regex(pattern = r"^\S+$"))]
    pub bucket: String,
    /// A folder of the bucket. Two services of one name need different folders.
    #[schemars(regex(pattern = r"^\S+$"))]
    pub path: String,
    /// Whether a request has the bucket in its path, as MinIO expects, and not in its host.
    #[serde(default)]
    pub path_style: bool,
    pub access_key_id: SecretKey,
    pub secret_access_key: SecretKey,
    /// A private authority of the endpoint's certificate.
    pub ca: Option<SecretKey>,
}

impl Backup {
    pub fn every_ms(&self) -> Option<i64> {
        let every = self.schedule.as_ref().map(|_| MISSED_AFTER).or(self.every.parse().ok());
        every.map(|it| it.as_secs() * 1000)
    }

    pub fn requested_ms(&self) -> Option<i64> {
        Some(self.requested_at.as_ref()?.parse::<Timestamp>().ok()?.as_millisecond())
    }

    /// Returns the requested and scheduled backup times as Unix milliseconds, one per line, or
    /// `None` if there are none. An error message identifies the invalid field.
    pub fn backup_times(&self, now: Timestamp) -> Result<Option<String>, String> {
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
                    let due = day.to_datetime(time).to_zoned_datetime(today.time_zone().clone());
                    all.push(due.map_err(wrong)?.timestamp().as_millisecond());
                }
            }
        }
        Ok((!all.is_empty()).then(|| all.iter().map(|it| format!("{it}\n")).collect()))
    }
}

impl Spec {
    /// True if the operator writes the pgBackRest configuration file. Environment variables in
    /// `podTemplate` override that file.
    pub fn configures_pgbackrest(&self) -> bool {
        self.backup.as_ref().is_some_and(|it| it.s3.is_some() || it.retention.is_some())
            || self.source_archive().is_some_and(|it| it.s3.is_some())
    }
}

/// Validates `spec.backup`. Each returned message identifies an invalid field and how to fix it.
pub fn validation_errors(spec: &Spec) -> Vec<String> {
    let Some(backup) = &spec.backup else { return Vec::new() };
    let program = backup.program.first().map_or("", String::as_str);
    let wrong = [
        (!program.starts_with('/'), "program: the path is relative; use an absolute path"),
        (
            spec.configures_pgbackrest() && !program.ends_with("pgbackrest"),
            "program: s3 and retention work only with pgBackRest; configure this program through \
             its own arguments",
        ),
        (
            backup.retention.as_ref().is_some_and(|it| it.backups.is_some() == it.days.is_some()),
            "retention: set either backups or days",
        ),
    ];
    let wrong = wrong.iter().filter(|it| it.0).map(|it| format!("spec.backup.{}", it.1));
    wrong.chain(backup.backup_times(Timestamp::UNIX_EPOCH).err()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_schedule_keeps_its_local_time_when_the_clocks_change() {
        let fields = json!({ "schedule": { "at": ["02:30"], "zone": "Europe/Berlin" } });
        let backup: Backup = serde_json::from_value(fields).expect("valid");
        let times = backup.backup_times("2027-03-28T12:00:00Z".parse().expect("a time"));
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
