//! Write load for both partitions of an active-active pair. Each transaction inserts an order and
//! increases an account balance, so a lost or duplicated transaction shows in the rows, and an
//! overwritten one shows in the sums.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, Config};

use super::pair::{EU, Pair, US, column, connect};
use crate::cluster::until;

/// A commit that takes longer has an unknown outcome.
const GIVE_UP: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(8);

/// A transaction that was acknowledged.
#[derive(Clone, Debug)]
pub struct Acked {
    pub token: String,
    pub part: u32,
    pub site: usize,
    pub at: Instant,
}

pub struct Writers {
    acked: Arc<Mutex<Vec<Acked>>>,
    stops: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Two writers for each partition, of which one begins in each site.
    pub async fn start(pair: &Pair) -> Self {
        let mut writers =
            Self { acked: Arc::default(), stops: Arc::default(), tasks: JoinSet::new() };
        for (part, site) in [(1, EU), (1, US), (2, EU), (2, US)] {
            let (acked, stops) = (writers.acked.clone(), writers.stops.clone());
            writers.tasks.spawn(write(
                [EU, US].map(|it| pair.config(it)),
                part,
                site,
                acked,
                stops,
            ));
        }
        writers.go_on(Instant::now()).await;
        writers
    }

    pub fn acked(&self) -> Vec<Acked> {
        self.acked.lock().unwrap().clone()
    }

    /// The first write of a partition after `since`, in one site if it is named.
    pub async fn first(&self, part: u32, site: Option<usize>, since: Instant) -> Instant {
        let mut first = None;
        until(&format!("a write of partition {part} in site {site:?}"), async || {
            let acked = self.acked.lock().unwrap();
            let later = acked.iter().rev().take_while(|it| it.at > since);
            first = later
                .filter(|it| it.part == part && site.is_none_or(|site| site == it.site))
                .map(|it| it.at)
                .min();
            first.is_some()
        })
        .await;
        first.unwrap()
    }

    /// Waits until both partitions are written after `since`.
    pub async fn go_on(&self, since: Instant) {
        for part in [1, 2] {
            self.first(part, None, since).await;
        }
    }

    /// The time without a write of a partition that has moved to `to` after `since`.
    pub async fn gap(&self, part: u32, to: usize, since: Instant) -> Duration {
        let first = self.first(part, Some(to), since).await;
        let acked = self.acked.lock().unwrap();
        let last = acked.iter().rev().find(|it| it.part == part && it.site != to).unwrap();
        first.saturating_duration_since(last.at)
    }

    /// Stops them, waits for equal sites, and returns the acknowledged transactions that are gone.
    pub async fn lost(mut self, pair: &Pair) -> Vec<Acked> {
        self.stops.store(true, Ordering::SeqCst);
        while self.tasks.join_next().await.transpose().unwrap().is_some() {}
        pair.equal().await;
        let client = pair.app(EU).await;
        let tokens = column(&client, "SELECT token FROM orders").await;
        let known: BTreeSet<_> = tokens.iter().collect();
        assert_eq!(known.len(), tokens.len(), "a row is doubled");
        let sums =
            column(&client, "SELECT sum(sum) FROM accounts GROUP BY part ORDER BY part").await;
        let sql =
            "SELECT count(*) FROM orders WHERE token LIKE 'writer%' GROUP BY part ORDER BY part";
        assert_eq!(sums, column(&client, sql).await, "an old value has overwritten a newer one");
        self.acked().into_iter().filter(|it| !known.contains(&it.token)).collect()
    }

    /// The same where nothing may be lost.
    pub async fn verify(self, pair: &Pair) {
        let lost = self.lost(pair).await;
        assert!(
            lost.is_empty(),
            "{} acknowledged rows are lost, the first: {:?}",
            lost.len(),
            lost[0]
        );
    }
}

/// Writes in one site until that fails, and then in the other one.
async fn write(
    configs: [Config; 2],
    part: u32,
    home: usize,
    acked: Arc<Mutex<Vec<Acked>>>,
    stops: Arc<AtomicBool>,
) {
    let (mut site, mut clients): (_, [Option<Client>; 2]) = (home, [None, None]);
    for number in (0_u64..).take_while(|_| !stops.load(Ordering::SeqCst)) {
        if clients[site].as_ref().is_none_or(Client::is_closed) {
            clients[site] =
                timeout(GIVE_UP, connect(&configs[site])).await.ok().and_then(Result::ok);
        }
        let token = format!("writer {part}.{home} {number}");
        let sql = format!(
            "UPDATE accounts SET sum = sum + 1 WHERE part = {part} AND id = {}; \
             INSERT INTO orders (part, token) VALUES ({part}, '{token}')",
            number % 8
        );
        let outcome = match &clients[site] {
            Some(client) => Some(timeout(GIVE_UP, client.batch_execute(&sql)).await),
            None => None,
        };
        match outcome {
            Some(Ok(Ok(()))) => {
                let mut acked = acked.lock().unwrap();
                acked.push(Acked { token, part, site, at: Instant::now() });
            }
            Some(Err(_)) => (clients[site], site) = (None, 1 - site),
            _ => site = 1 - site,
        }
        sleep(PAUSE).await;
    }
}
