//! The `[backup]` table of `agent.toml`: the backup program and the schedule (docs/backups.md).

use regent_core::backup::BackupSchedule;
use regent_core::time::WallMs;
use serde::Deserialize;

use super::AgentConfigError;

const MIN_INTERVAL_MS: u64 = 60_000;

/// The program that keeps base backups and WAL, and the intervals between backups.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupConfig {
    /// The program's absolute path and its leading arguments.
    pub program: Vec<String>,
    /// The interval between full backups.
    #[serde(default)]
    pub every_ms: Option<u64>,
    #[serde(default)]
    pub differential_every_ms: Option<u64>,
    #[serde(default)]
    pub incremental_every_ms: Option<u64>,
    /// A time in RFC 3339 format, from which all intervals count.
    #[serde(default)]
    pub align_to: Option<String>,
}

fn parse_time(text: &str) -> Option<WallMs> {
    let time: jiff::Timestamp = text.parse().ok()?;
    time.as_millisecond().try_into().ok().map(WallMs)
}

impl BackupConfig {
    pub(crate) fn schedule(&self) -> BackupSchedule {
        BackupSchedule {
            full_ms: self.every_ms,
            differential_ms: self.differential_every_ms,
            incremental_ms: self.incremental_every_ms,
            aligned_to: self.align_to.as_deref().and_then(parse_time),
        }
    }

    pub(super) fn check(&self) -> Result<(), AgentConfigError> {
        let value =
            |field, problem: String, fix| Err(AgentConfigError::Value { field, problem, fix });
        if !self.program.first().is_some_and(|path| path.starts_with('/'))
            || self.program.iter().any(|word| word.contains(char::is_control))
        {
            let problem =
                "the program's path is not absolute, or an argument has a line break".to_owned();
            return value("backup.program", problem, "see docs/backups.md");
        }
        let no_schedule = |field| {
            let problem = "no full backups are scheduled".to_owned();
            value(field, problem, "set backup.every_ms too, such as 604800000 for a week")
        };
        let mut longer: Option<(&str, u64)> = None;
        for (field, interval_ms) in [
            ("backup.every_ms", self.every_ms),
            ("backup.differential_every_ms", self.differential_every_ms),
            ("backup.incremental_every_ms", self.incremental_every_ms),
        ] {
            let Some(ms) = interval_ms else { continue };
            if ms < MIN_INTERVAL_MS {
                return value(field, format!("{ms} ms is too short"), "use at least 60000");
            }
            if self.every_ms.is_none() {
                return no_schedule(field);
            }
            if let Some((other, _)) = longer.filter(|(_, longer_ms)| ms >= *longer_ms) {
                let problem = format!("{ms} ms is not shorter than {other}");
                return value(field, problem, "shorten it, or no such backup is ever due");
            }
            longer = Some((field, ms));
        }
        match &self.align_to {
            Some(text) if parse_time(text).is_none() => value(
                "backup.align_to",
                format!("{text:?} is not a time with a zone"),
                "write a time such as \"2027-01-03T01:00:00Z\"",
            ),
            Some(_) if self.every_ms.is_none() => no_schedule("backup.align_to"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(keys: &str) -> Result<BackupSchedule, String> {
        let config: BackupConfig =
            toml::from_str(&format!("program = ['/hook']\n{keys}")).expect("valid TOML");
        config.check().map(|()| config.schedule()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_schedule_needs_full_backups_and_shorter_intervals_for_the_other_types() {
        assert_eq!(read(""), Ok(BackupSchedule::default()));
        let keys =
            "every_ms = 90000\nincremental_every_ms = 60000\nalign_to = '1970-01-01T02:00+01:00'";
        let schedule = read(keys).expect("a valid schedule");
        assert_eq!(schedule.aligned_to, Some(WallMs(3_600_000)));
        assert_eq!((schedule.full_ms, schedule.incremental_ms), (Some(90_000), Some(60_000)));
        for (keys, problem) in [
            ("every_ms = 59999", "too short"),
            ("differential_every_ms = 60000", "no full backups are scheduled"),
            ("align_to = '2027-01-03T01:00:00Z'", "no full backups are scheduled"),
            ("every_ms = 60000\ndifferential_every_ms = 60000", "not shorter than backup.every_ms"),
            ("every_ms = 60000\nalign_to = 'Sunday'", "not a time with a zone"),
        ] {
            assert!(read(keys).is_err_and(|why| why.contains(problem)), "{keys}");
        }
    }
}
