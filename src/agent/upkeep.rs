//! Passes the machine's state on to the steps and to the tasks beside the loop.

use regent_core::agent::machine::{Event, Machine};
use regent_core::agent::messages::Instruction;
use regent_core::cutover::Goal;
use regent_core::id::InstanceName;
use regent_core::role::WorkKind;
use regent_core::role::observe::Run;
use regent_core::site::Hearing;
use regent_core::spec::Follow;
use regent_core::verify::VerifyOrder;
use regent_engine::{Against, DeclaredSettings, OutsideSource, Source};
use tokio::sync::watch;

use crate::cutover::{Situation, differences};
use crate::roster;
use crate::server::Managed;
use crate::site::Duty;
use crate::steps::Tools;
use crate::{health, outside, slots};

/// Wakes the task only for another value.
fn update<T: PartialEq>(input: &watch::Sender<T>, value: T) {
    input.send_if_modified(|now| {
        let differs = *now != value;
        *now = value;
        differs
    });
}

/// The copies with which a verification compares this primary.
fn against(told: &Instruction, order: &VerifyOrder, tools: &Tools) -> Result<Against, String> {
    if order.subject == told.spec.name {
        if told.spec.instances.len() == 1 && !order.effort.is_deep {
            return Err(
                "the service has no standby to compare with; use --deep to check a single server"
                    .to_owned(),
            );
        }
        let others = told.spec.instances.iter().filter(|one| one.name != tools.me);
        let one =
            |name| Ok((InstanceName::to_string(name), tools.source(name).map_err(|it| it.why)?));
        return Ok(Against::Standbys {
            primary: tools.me.to_string(),
            standbys: others.map(|it| one(&it.name)).collect::<Result<_, String>>()?,
            own_parameters: order.own_parameters.clone(),
        });
    }
    let site = told.site.as_ref().ok_or("the service is not one of a pair of sites")?;
    let Hearing::From(source) = &site.hearing else {
        return Err("the sites are not replicating from each other, so their data cannot be \
            compared"
            .to_owned());
    };
    let (host, port) = source.address.rsplit_once(':').unwrap_or_default();
    let other = Source {
        host: host.trim_matches(['[', ']']).to_owned(),
        port: port.parse().unwrap_or_default(),
    };
    let names = [told.spec.name.to_string(), order.other_site.clone()];
    Ok(Against::Site { names, other, database: site.database.clone() })
}

impl Managed {
    /// Another instruction is in force.
    pub(crate) fn reconfigure(&mut self, machine: &Machine) {
        let Some(told) = machine.instruction() else { return };
        let (tools, me) = (&mut self.tools, machine.me());
        tools.declared.clone_from(&told.spec.instances);
        tools.sources = told.follows().into_iter().flat_map(Follow::named).collect();
        tools.is_taken_over = told.outside.is_some_and(|it| it.is_taken);
        tools.engine.name_source(told.follows().zip(told.outside).map(|(follow, order)| {
            OutsideSource {
                hosts: tools
                    .sources
                    .iter()
                    .filter_map(|(_, name)| tools.source(name).ok())
                    .collect(),
                user: follow.user.clone(),
                superuser: follow.superuser.clone(),
                stream: Follow::stream_of(me),
                slot: follow.slot_of(me),
                ca: (!follow.ca.is_empty()).then(|| follow.ca.clone().into()),
                tag: order.tag,
            }
        }));
        let next = Vec::from_iter(told.next_upstreams(me).filter_map(|it| tools.source(it).ok()));
        tools.engine.expect_upstreams(&next, told.fence.is_some());
        tools.site.clone_from(&told.site);
        tools.discard = matches!(told.work, Some((_, WorkKind::Reinit { discard: true })));
        tools.clone_sources = told.clone_sources(me).to_vec();
        tools.near_sources = (!told.has_differences).then(|| told.near_sources(me));
        tools.backups_suspect_until = told.backups_suspect_until;
        let may_lead = told.declared(me).is_none_or(|one| one.electable());
        tools.engine.keep_delay(!told.counts(me) && !may_lead);
        let settings = told.settings.clone().unwrap_or_default();
        let declared = DeclaredSettings {
            parameters: settings.parameters,
            access: settings.access,
            ident: settings.ident,
        };
        update(&self.tasks.settings, Some(declared));
        update(
            &self.tasks.verifications.job,
            told.verify.clone().map(|order| {
                let against = against(told, &order, tools);
                (order, against)
            }),
        );
    }

    /// After each event.
    pub(crate) fn look_after(&mut self, machine: &Machine) {
        let (tools, local, told) = (&self.tools, machine.local(), machine.instruction());
        tools.declared.iter().for_each(|one| regent_names::learn(&one.address));
        let run = local.run();
        let answers = matches!(run, Run::Standby | Run::Primary);
        let upstream = told.and_then(|told| told.upstream()).filter(|_| run == Run::Standby);
        let slots = answers.then(|| slots::Wanted {
            me: tools.me.clone(),
            others: (!tools.declared.is_empty())
                .then(|| roster::others(&tools.declared, &tools.me)),
            upstream: upstream.and_then(|one| tools.source(&one.name).ok()),
            streams: local.streams(),
            relayed: told
                .filter(|it| run == Run::Primary && it.spec.policy.relays == Some(true))
                .map(|told| {
                    told.relays
                        .keys()
                        .filter_map(|it| Some((it.clone(), tools.source(it).ok()?)))
                        .collect()
                }),
        });
        update(&self.tasks.slots, slots);
        let health = answers.then(|| health::Wanted {
            is_primary: run == Run::Primary,
            check: told.and_then(|told| told.spec.policy.check.clone()),
            open_at: local.open.then(|| tools.source(&tools.me).ok()).flatten(),
        });
        update(&self.tasks.health, health);
        let others = tools.declared.iter().filter(|one| one.name != tools.me);
        let peers =
            others.filter_map(|one| Some((one.name.clone(), tools.source(&one.name).ok()?)));
        update(&self.tasks.peers, answers.then(|| peers.collect()));
        tools.sources.iter().for_each(|(address, _)| regent_names::learn(address));
        let hosts = tools
            .sources
            .iter()
            .filter_map(|(address, name)| Some((address.clone(), tools.source(name).ok()?)));
        let begun = told.and_then(|told| told.outside?.begun);
        let is_settled = told.is_some() && (local.serves() || local.streams());
        update(
            &self.tasks.outside.probes,
            outside::Wanted { hosts: hosts.collect(), begun, is_settled },
        );
        update(&self.tasks.outside.end, local.replayed.filter(|_| begun.is_some()));
        update(&self.tasks.cutovers.situation, self.situation(machine));
    }

    fn situation(&self, machine: &Machine) -> Situation {
        let (local, order) = (machine.local(), machine.cutover());
        Situation {
            is_told: machine.instruction().is_some(),
            order: order.cloned(),
            builder: order.and_then(|order| {
                Some(Source { port: order.staged.port, ..self.tools.source(&order.builder).ok()? })
            }),
            builders_server: order
                .filter(|order| order.builder != self.tools.me)
                .and_then(|order| self.tools.source(&order.builder).ok()),
            delayed: order.and_then(|order| match &order.goal {
                Goal::Restore { delayed: Some(name), .. } => self.tools.source(name).ok(),
                _ => None,
            }),
            differences: machine.instruction().map(differences).unwrap_or_default(),
            halted: machine.halted(),
            serves_as: (local.serves() || local.streams()).then_some(local.run()),
        }
    }

    /// Passes the site's order on. Returns the findings of the site's loops that the log lacks.
    pub(crate) fn look_after_site(&mut self, machine: &Machine) -> Option<Event> {
        let site = machine.instruction().and_then(|told| Some((told.epoch, told.site.as_ref()?)));
        let duty = match site {
            Some(_) if machine.local().run() == Run::Standby => Duty::Standby,
            Some((role, order)) if machine.leads_site() => {
                Duty::Primary(role, Box::new(order.clone()))
            }
            _ => Duty::None,
        };
        let member = &self.tools.member;
        let partitions = site.map(|(_, order)| member.partitions(order));
        self.page.lock().partitions = partitions.unwrap_or_default();
        let news = member.news(&duty);
        update(&member.duty, duty);
        (!news.is_empty()).then_some(Event::SiteFound(news))
    }
}
