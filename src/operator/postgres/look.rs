//! Takes a new [`Sight`] when its inputs have changed, or its time has come.

use std::time::{Duration, Instant};

use serde_json::json;

use super::facts::{Nodes, named};
use super::reconcile::Pass;
use super::sight::{Login, Look, Sight, log_in_through};
use super::status::Report;
use crate::error::Result;
use crate::object::digest;
use crate::{api, scrape};

/// The pause between two looks doubles from the first to one of the others.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const WHILE_AWAITED: Duration = Duration::from_secs(4);
const AT_REST: Duration = Duration::from_secs(30);

impl Pass<'_> {
    pub async fn look(
        &self,
        nodes: &Nodes,
        report: &Report,
        last: &mut Option<Look>,
    ) -> Result<Sight> {
        let serving = report.instances.iter().filter(|it| it.serves());
        let pod = serving.max_by_key(|it| it.is_primary).and_then(|it| self.objects.pod(&it.name));
        let Some(pod) = pod else { return Ok(Sight::default()) };
        let secrets = self.kube.cached(api::SECRET).await?;
        let secret = named(&secrets, &self.owner.child("app"));
        let ip = self.objects.cluster_ip(&self.owner.child("rw"));
        let way = secret.zip(ip).filter(|_| report.is_routed && nodes.takes_writes());
        let (epoch, wanted) = (format!("{:?}", nodes.role.epoch), self.catalog_id());
        let inputs = digest(&json!([epoch, wanted, pod["metadata"]["uid"], way]));
        let same = last.take().filter(|it| it.inputs == inputs);
        let pause = same.as_ref().map_or(FIRST_PAUSE, |it| it.pause * 2);
        if let Some(recent) = same.filter(|it| Instant::now() < it.again_at) {
            return Ok(last.insert(recent).sight.clone());
        }
        let login = async {
            let (secret, ip) = way?;
            Some(log_in_through(secret, ip, pod).await)
        };
        let (login, page) = tokio::join!(login, scrape::metrics(pod));
        let label = |metric| scrape::label(page.as_deref()?, metric).map(str::to_owned);
        let major = label("regent_instance_postgres_info").and_then(|it| it.parse().ok());
        let sight = Sight { login, major, catalog: label("regent_instance_catalog_info") };
        let lacks_catalog = way.is_some() && sight.catalog != wanted && self.spec.has_catalog();
        let pause = match &sight.login {
            Some(Login::Fails(_)) => pause.min(WHILE_AWAITED),
            _ if lacks_catalog => pause.min(WHILE_AWAITED),
            Some(Login::Works) if major.is_some() => AT_REST,
            _ => pause.min(AT_REST),
        };
        let look = Look { inputs, sight, pause, again_at: Instant::now() + pause };
        Ok(last.insert(look).sight.clone())
    }
}
