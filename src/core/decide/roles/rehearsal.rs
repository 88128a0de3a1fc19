//! The leader's look at one service, for callers that only want to know what it would do.

use std::cell::OnceCell;

use super::{Look, Memory, View, calm, zone};
use crate::decide::Decision;
use crate::id::{InstanceName, ServiceName};
use crate::reason::Reason;

/// A leader that has all facts from its first look on.
pub(in crate::decide) struct Rehearsal {
    memory: Memory,
    hook_ms: Option<u64>,
    /// Empty: the facts of other services are not played, and a silent zone changes only a verdict's name.
    dark: OnceCell<zone::Dark>,
}

impl Rehearsal {
    pub fn new(hook_ms: Option<u64>) -> Self {
        Self { memory: Memory::default(), hook_ms, dark: zone::Dark::default().into() }
    }

    /// What it would propose now.
    pub fn look(&mut self, view: &View<'_>, name: &ServiceName) -> Decision {
        let mut decision = Decision::default();
        if let Some((look, seen)) = self.at(view, name) {
            look.take(seen, false, &mut decision);
        }
        decision
    }

    /// Whether the disk of an instance would let it be primary.
    pub fn can_write(&mut self, view: &View<'_>, name: &ServiceName, one: &InstanceName) -> bool {
        self.at(view, name).is_none_or(|(look, _)| look.can_write(one))
    }

    fn at<'l>(
        &'l mut self,
        view: &'l View<'l>,
        name: &'l ServiceName,
    ) -> Option<(Look<'l>, calm::Seen)> {
        let (service, role) = (view.state.services().get(name)?, view.state.roles().get(name)?);
        let Self { memory, hook_ms, dark } = self;
        let look = Look {
            view,
            name,
            spec: &service.spec,
            role,
            has_facts: true,
            dark,
            memory,
            hook_ms: *hook_ms,
        };
        Some((look, calm::Seen::now(view, name, service, role)))
    }
}

/// Why flap control would hold a failover of this service back now.
pub(in crate::decide) fn flap_control(view: &View<'_>, name: &ServiceName) -> Option<Reason> {
    Rehearsal::new(None).at(view, name)?.0.flaps()
}
