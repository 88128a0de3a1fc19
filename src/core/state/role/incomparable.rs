//! The first grant among servers behind a driver whose data cannot be compared (protocol.md N16).

use super::{fence, first, load};
use crate::id::{InstanceName, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reply::{Rejection, Reply};
use crate::role::FenceKind;
use crate::state::describe::clipped;
use crate::state::journal::Draft;
use crate::state::version::EVIDENCE_LEVEL;

/// The verdict of the failover that N16 opens.
const POSITIONS_UNKNOWN: &str = "PositionsUnknown";

/// The first grant. N16: if the servers' data cannot be compared, the same entry opens a failover, so that
/// `candidate` is never told to lead under this grant. That failover has no loss bound, and therefore needs
/// an approval unless the policy accepts any loss. An operator can also choose another candidate in it.
pub(super) fn grant_first(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    candidate: InstanceName,
) -> Result<Reply, Rejection> {
    let (service, role) = load(draft, name)?;
    let is_first = draft.level() >= EVIDENCE_LEVEL && role.holder.is_none();
    let Some(why) = role.why_incomparable(&service.spec, &candidate).filter(|_| is_first) else {
        return first::grant(draft, name, candidate);
    };
    fence::not_paused(draft, &role)?;
    let reply = first::grant(draft, name, candidate)?;
    if matches!(reply, Reply::Granted { .. }) {
        let kind = FenceKind::Failover { verdict: POSITIONS_UNKNOWN.to_owned(), to: None };
        let (epoch, why) = (draft.epoch(), clipped(why, MAX_TEXT_BYTES));
        fence::open(draft, name, kind, epoch, why)?;
    }
    Ok(reply)
}
