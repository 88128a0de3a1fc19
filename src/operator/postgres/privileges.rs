//! Records a Kubernetes event for each privilege that an agent has removed from a role in order to
//! match `spec.roles`.

use super::reconcile::Reconciliation;
use crate::error::Result;
use crate::scrape;

const METRIC: &str = "regent_instance_privilege_removed_timestamp_seconds";

/// One series of the agent's metric.
#[derive(Clone, Debug, PartialEq)]
pub struct PrivilegeRemoval {
    instance: String,
    role: String,
    privilege: String,
    at_s: u64,
}

/// Returns the removals in the metrics page of the agent of `instance`.
pub fn parse_removals(instance: &str, page: &str) -> Vec<PrivilegeRemoval> {
    let removal = |(labels, at_s): (Vec<String>, f64)| {
        let [role, privilege] = labels.try_into().ok()?;
        Some(PrivilegeRemoval { instance: instance.to_owned(), role, privilege, at_s: at_s as u64 })
    };
    scrape::series(page, METRIC).into_iter().filter_map(removal).collect()
}

impl Reconciliation<'_> {
    /// Records an event for each removal that has had none. The record is updated afterwards, so a
    /// failed request repeats events instead of skipping them.
    pub async fn report_removed_privileges(&mut self, all: &[PrivilegeRemoval]) -> Result<()> {
        let mut record = self.record.clone();
        for member in &mut record.members {
            let reported = member.removals_reported_until_s;
            let is_new =
                |it: &&PrivilegeRemoval| it.instance == member.name && Some(it.at_s) > reported;
            for PrivilegeRemoval { role, privilege, at_s, .. } in all.iter().filter(is_new) {
                let message = format!(
                    "removed {privilege} from the role {role}, because its entry in spec.roles \
                     does not grant it; to restore it, add it to that entry"
                );
                self.kube.record_event(self.owner.0, true, "PrivilegeRemoved", &message).await?;
                member.removals_reported_until_s =
                    member.removals_reported_until_s.max(Some(*at_s));
            }
        }
        self.save_record(record).await
    }
}
