//! Records a Kubernetes event for each privilege that an agent has removed from a role in order to
//! match `spec.roles`.

use super::reconcile::Reconciliation;
use super::service_check::PrivilegeRemoval;
use crate::error::Result;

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
