//! Passes the state of the agent's state machine on to the step executor and the PostgreSQL
//! background tasks.

use regent_core::agent::machine::{AgentEvent, AgentMachine};
use regent_core::agent::messages::Instruction;
use regent_core::cutover::CutoverGoal;
use regent_core::id::InstanceName;
use regent_core::role::MaintenanceKind;
use regent_core::role::observe::ServerRunState;
use regent_core::site::SubscriptionState;
use regent_core::spec::ExternalPrimaryPolicy;
use regent_core::verify::VerifyInstruction;
use regent_engine::{CopySourceServer, DeclaredSettings, ExternalPrimarySource, VerifyTargets};
use tokio::sync::watch;

use crate::postgres::cutover::{CutoverInput, differences};
use crate::postgres::monitor::health;
use crate::postgres::site::SiteRole;
use crate::postgres::steps::StepExecutor;
use crate::postgres::tasks::{external_primary, slots};
use crate::roster;
use crate::server::ManagedPostgres;

/// Sends `value` to a task, but wakes the task only if the value has changed.
fn send_if_changed<T: PartialEq>(input: &watch::Sender<T>, value: T) {
    input.send_if_modified(|now| {
        let differs = *now != value;
        *now = value;
        differs
    });
}

/// Returns the servers with which a data verification compares this primary.
fn verification_targets(
    instruction: &Instruction,
    order: &VerifyInstruction,
    tools: &StepExecutor,
) -> Result<VerifyTargets, String> {
    if order.subject == instruction.spec.name {
        if instruction.spec.instances.len() == 1 && !order.effort.is_deep {
            return Err(
                "the service has no standby to compare with; use --deep to check a single server"
                    .to_owned(),
            );
        }
        let others = instruction.spec.instances.iter().filter(|one| one.name != tools.me);
        let one =
            |name| Ok((InstanceName::to_string(name), tools.source(name).map_err(|it| it.reason)?));
        return Ok(VerifyTargets::Standbys {
            primary: tools.me.to_string(),
            standbys: others.map(|it| one(&it.name)).collect::<Result<_, String>>()?,
            own_parameters: order.per_instance_parameters.clone(),
        });
    }
    let site = instruction.site.as_ref().ok_or("the service is not one of a pair of sites")?;
    let SubscriptionState::From(source) = &site.subscription else {
        return Err("the sites are not replicating from each other, so their data cannot be \
            compared"
            .to_owned());
    };
    let (host, port) = source.address.rsplit_once(':').unwrap_or_default();
    let other = CopySourceServer {
        host: host.trim_matches(['[', ']']).to_owned(),
        port: port.parse().unwrap_or_default(),
    };
    let names = [instruction.spec.name.to_string(), order.other_site.clone()];
    Ok(VerifyTargets::Site { names, other, database: site.database.clone() })
}

impl ManagedPostgres {
    /// Updates the step executor and the tasks after a new instruction from the coordinators.
    pub(crate) fn reconfigure(&mut self, machine: &AgentMachine) {
        let Some(instruction) = machine.instruction() else { return };
        let (tools, me) = (&mut self.executor, machine.instance_name());
        tools.declared_instances.clone_from(&instruction.spec.instances);
        tools.external_hosts = instruction
            .external_primary()
            .into_iter()
            .flat_map(ExternalPrimaryPolicy::named_hosts)
            .collect();
        tools.is_taken_over = instruction.outside.is_some_and(|it| it.has_taken_over);
        tools.engine.set_external_source(
            instruction.external_primary().zip(instruction.outside).map(|(follow, order)| {
                ExternalPrimarySource {
                    hosts: tools
                        .external_hosts
                        .iter()
                        .filter_map(|(_, name)| tools.source(name).ok())
                        .collect(),
                    user: follow.user.clone(),
                    superuser: follow.superuser.clone(),
                    stream: ExternalPrimaryPolicy::replication_name(me),
                    slot: follow.slot_name(me),
                    ca: (!follow.ca.is_empty()).then(|| follow.ca.clone().into()),
                    tag: order.tag,
                }
            }),
        );
        let next = Vec::from_iter(
            instruction.likely_next_upstreams(me).filter_map(|it| tools.source(it).ok()),
        );
        tools.engine.expect_upstreams(&next, instruction.fence.is_some());
        tools.site.clone_from(&instruction.site);
        tools.may_discard_data = matches!(
            instruction.maintenance_task,
            Some((_, MaintenanceKind::Reinit { discard: true }))
        );
        tools.clone_sources = instruction.clone_sources(me).to_vec();
        tools.near_sources =
            (!instruction.has_differences).then(|| instruction.nearby_clone_sources(me));
        tools.backups_suspect_until = instruction.backups_suspect_until;
        let may_lead = instruction.instance_spec(me).is_none_or(|one| one.is_promotable());
        tools.engine.keep_delay(!instruction.is_sync_standby(me) && !may_lead);
        let settings = instruction.settings.clone().unwrap_or_default();
        let declared = DeclaredSettings {
            parameters: settings.parameters,
            access: settings.access,
            ident: settings.ident,
        };
        send_if_changed(&self.tasks.settings, Some(declared));
        send_if_changed(
            &self.tasks.verifications.job,
            instruction.verify.clone().map(|order| {
                let against = verification_targets(instruction, &order, tools);
                (order, against)
            }),
        );
    }

    /// Updates the inputs of the background tasks. The main loop calls this after each event.
    pub(crate) fn update_task_inputs(&mut self, machine: &AgentMachine) {
        let (tools, local, instruction) =
            (&self.executor, machine.local_state(), machine.instruction());
        tools.declared_instances.iter().for_each(|one| regent_names::prefetch(&one.address));
        let run = local.run_state();
        let answers = matches!(run, ServerRunState::Standby | ServerRunState::Primary);
        let upstream = instruction
            .and_then(|instruction| instruction.upstream())
            .filter(|_| run == ServerRunState::Standby);
        let slots = answers.then(|| slots::SlotTopology {
            me: tools.me.clone(),
            others: (!tools.declared_instances.is_empty())
                .then(|| roster::peer_names(&tools.declared_instances, &tools.me)),
            upstream: upstream.and_then(|one| tools.source(&one.name).ok()),
            is_streaming: local.is_streaming(),
            cascaded_standbys: instruction
                .filter(|it| run == ServerRunState::Primary && it.spec.policy.relays == Some(true))
                .map(|instruction| {
                    instruction
                        .relays
                        .keys()
                        .filter_map(|it| Some((it.clone(), tools.source(it).ok()?)))
                        .collect()
                }),
        });
        send_if_changed(&self.tasks.slots, slots);
        let health = answers.then(|| health::HealthCheckTarget {
            is_primary: run == ServerRunState::Primary,
            check: instruction.and_then(|instruction| instruction.spec.policy.check.clone()),
            client_address: local.accepts_clients.then(|| tools.source(&tools.me).ok()).flatten(),
        });
        send_if_changed(&self.tasks.health, health);
        let others = tools.declared_instances.iter().filter(|one| one.name != tools.me);
        let peers =
            others.filter_map(|one| Some((one.name.clone(), tools.source(&one.name).ok()?)));
        send_if_changed(&self.tasks.peers, answers.then(|| peers.collect()));
        tools.external_hosts.iter().for_each(|(address, _)| regent_names::prefetch(address));
        let hosts = tools
            .external_hosts
            .iter()
            .filter_map(|(address, name)| Some((address.clone(), tools.source(name).ok()?)));
        let takeover_revision =
            instruction.and_then(|instruction| instruction.outside?.takeover_revision);
        let is_settled =
            instruction.is_some() && (local.is_serving_primary() || local.is_streaming());
        send_if_changed(
            &self.tasks.external_primary.probes,
            external_primary::ExternalProbeInput {
                hosts: hosts.collect(),
                takeover_revision,
                is_settled,
            },
        );
        send_if_changed(
            &self.tasks.external_primary.replayed_end,
            local.replayed_end.filter(|_| takeover_revision.is_some()),
        );
        send_if_changed(&self.tasks.cutovers.input, self.cutover_input(machine));
    }

    fn cutover_input(&self, machine: &AgentMachine) -> CutoverInput {
        let (local, order) = (machine.local_state(), machine.cutover_order());
        CutoverInput {
            has_instruction: machine.instruction().is_some(),
            order: order.cloned(),
            builder: order.and_then(|order| {
                Some(CopySourceServer {
                    port: order.staged.port,
                    ..self.executor.source(&order.builder).ok()?
                })
            }),
            builders_server: order
                .filter(|order| order.builder != self.executor.me)
                .and_then(|order| self.executor.source(&order.builder).ok()),
            delayed: order.and_then(|order| match &order.goal {
                CutoverGoal::Restore { delayed: Some(name), .. } => self.executor.source(name).ok(),
                _ => None,
            }),
            differences: machine.instruction().map(differences).unwrap_or_default(),
            halted: machine.completed_halt_level(),
            serves_as: (local.is_serving_primary() || local.is_streaming())
                .then_some(local.run_state()),
        }
    }

    /// Passes the desired state of the site (one half of an active-active pair) to its tasks.
    /// Returns their findings that are not yet in the Raft log.
    pub(crate) fn update_site_tasks(&mut self, machine: &AgentMachine) -> Option<AgentEvent> {
        let site = machine
            .instruction()
            .and_then(|instruction| Some((instruction.epoch, instruction.site.as_ref()?)));
        let duty = match site {
            Some(_) if machine.local_state().run_state() == ServerRunState::Standby => {
                SiteRole::Standby
            }
            Some((role, order)) if machine.is_ready_site_primary() => {
                SiteRole::Primary(role, Box::new(order.clone()))
            }
            _ => SiteRole::None,
        };
        let member = &self.executor.member;
        let partitions = site.map(|(_, order)| member.partitions(order));
        self.page.lock().partitions = partitions.unwrap_or_default();
        let news = member.unlogged_findings(&duty);
        send_if_changed(&member.role, duty);
        (!news.is_empty()).then_some(AgentEvent::SiteFound(news))
    }
}
