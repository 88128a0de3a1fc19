//! Checks whether a service can return to the data that a restore or upgrade has retained, and
//! describes what else returns with that data.

use std::path::Path;
use std::time::UNIX_EPOCH;

use regent_core::cutover::CutoverOrder;
use regent_core::id::Revision;

use super::error::refused;
use super::{Staging, dirs, retained_passwords};
use crate::capability::{CutoverPhaseError, KnownDataDifferences};
use crate::postgres::pgdata::pg_control;

impl Staging {
    /// Returns the plan of a rollback on this host, as lines of text.
    pub(super) fn check_rollback(
        &self,
        order: &CutoverOrder,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        let options = &self.live.options;
        let kept = dirs::incoming_dir(options, order);
        let Some(version) = pg_control::data_version(&kept)? else {
            // An instance added after that cutover has no retained data, and is cloned instead.
            return match order.builder == self.me {
                true => Err(refused(format!(
                    "{} does not contain a PostgreSQL cluster",
                    kept.display()
                ))),
                false => Ok(Vec::new()),
            };
        };
        options.programs(version)?;
        let aside = dirs::previous_data_dir(options, order.id);
        let mut plan = vec![
            format!("{} (PostgreSQL {version}) becomes the data directory", kept.display()),
            format!(
                "all commits since that restore or upgrade are discarded; a copy of the current \
                 data is kept in {}",
                aside.display()
            ),
            "changes since then to the files in the data directory, such as those of ALTER SYSTEM, \
             are discarded too"
                .to_owned(),
        ];
        if let Some(id) = order.kept {
            plan.extend(self.check_retained_passwords(id)?);
        }
        plan.extend(self.retained_difference_warning(&kept));
        Ok(plan)
    }

    /// Fails if Regent could not log in to the data that cutover `id` has retained. Returns a
    /// warning if that is unknown.
    fn check_retained_passwords(&self, id: Revision) -> Result<Option<String>, CutoverPhaseError> {
        match retained_passwords::changed_roles(&self.live.options, id)?.as_deref() {
            Some([]) => Ok(None),
            Some(roles) => Err(refused(format!(
                "the password of {} has changed since that restore or upgrade, so Regent could not \
                 log in after a rollback; change it back to the earlier password first",
                roles.join(" and ")
            ))),
            None => Ok(Some(
                "Regent has no record of its roles' passwords in that data; if you have changed \
                 one since then, change it back first, or the service will stay down"
                    .to_owned(),
            )),
        }
    }

    /// Returns a warning if the retained data may contain a difference that `regent verify` has
    /// found. Each instance returns to its own copy, which no later repair has touched.
    fn retained_difference_warning(&self, kept: &Path) -> Option<String> {
        let KnownDataDifferences { are_known, backups_suspect_until } = self.differences;
        let last_write = kept.join("global/pg_control").metadata().and_then(|it| it.modified());
        let retained_at = last_write.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let is_repaired_since = backups_suspect_until.is_some_and(|repaired_at| {
            retained_at.is_none_or(|at| at.as_millis() <= u128::from(repaired_at.0))
        });
        (are_known || is_repaired_since).then(|| {
            "the previous data may contain a difference between instances that `regent verify` \
             found; run `regent verify` again after the rollback"
                .to_owned()
        })
    }
}
