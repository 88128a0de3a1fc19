//! Network partitions, packet loss and delay, injected at the test cluster's virtual switch. An nft
//! counter or a measured round trip shows whether a fault took effect.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use regent_lab::network::{Cut, LinkQuality, port};

use super::Strike;
use super::strike::counted;
use crate::error::{Result, fail};
use crate::interrupt;
use crate::plan::Role;

const DROPPED: &str = "packets dropped";

/// Each of the fault's machines from each of `from` that is not one of them.
fn cuts(strike: &Strike, mut from: Vec<String>, one_way: bool) -> Vec<Cut> {
    if from.is_empty() {
        from = strike.stage.machines();
        from.push(regent_lab::network::CLIENT_NAME.to_owned());
    }
    from.retain(|other| !strike.on.contains(other));
    let each = strike.on.iter().filter(|_| !from.is_empty());
    each.map(|who| Cut { who: who.clone(), from: from.clone(), one_way }).collect()
}

/// Drops packets while `wait` runs, and returns how many.
pub(super) fn dropping(
    strike: &Strike,
    cuts: &[Cut],
    percent: u8,
    wait: impl FnOnce(),
) -> Result<u64> {
    let (network, name) = (&strike.stage.network, &strike.name);
    network.drop_packets(name, cuts, percent)?;
    strike.begin();
    wait();
    let dropped = network.stop_dropping(name).map_err(Into::into);
    strike.stage.must(dropped.clone());
    dropped
}

/// The cuts between the fault's machines and all others.
pub(super) fn from_all(strike: &Strike) -> Vec<Cut> {
    cuts(strike, Vec::new(), false)
}

pub fn cut(strike: &Strike, from: &[Role], one_way: bool, flap_ms: u64) -> Result<String> {
    let cuts = cuts(strike, strike.cast.machines(strike.stage, from)?, one_way);
    if flap_ms == 0 {
        return counted(dropping(strike, &cuts, 100, || strike.hold())?, DROPPED);
    }
    let (began, flap, mut dropped) = (Instant::now(), Duration::from_millis(flap_ms), 0);
    while began.elapsed() < strike.lasts && !interrupt::has_come() {
        dropped += dropping(strike, &cuts, 100, || interrupt::sleep(flap))?;
        interrupt::sleep(flap);
    }
    counted(dropped, DROPPED)
}

/// A ring of all nodes and instances, in which each reaches only the next and the one before.
pub fn ring(strike: &Strike) -> Result<String> {
    let ring = strike.cast.machines(strike.stage, &[Role::Nodes, Role::Instances])?;
    let far = |at: usize| {
        (2..ring.len() - 1).map(|step| ring[(at + step) % ring.len()].clone()).collect()
    };
    let cut = |(at, who): (usize, &String)| Cut { who: who.clone(), from: far(at), one_way: true };
    let cuts: Vec<_> = ring.iter().enumerate().map(cut).collect();
    counted(dropping(strike, &cuts, 100, || strike.hold())?, DROPPED)
}

pub fn lose(strike: &Strike, percent: u8) -> Result<String> {
    counted(dropping(strike, &from_all(strike), percent, || strike.hold())?, DROPPED)
}

pub fn delay(strike: &Strike, round_trip_ms: u64) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let (round_trip, address) = (Duration::from_millis(round_trip_ms), stage.address(machine)?);
    let laid =
        stage.network.set_link_quality(machine, LinkQuality { round_trip, loss_percent: 0.0 });
    strike.begin();
    // The machine's kernel answers a connection, whether it accepts or refuses it.
    let measure = || {
        let began = Instant::now();
        let answer = TcpStream::connect_timeout(
            &SocketAddr::from((address, port::HTTP_PORT)),
            4 * round_trip,
        );
        answer
            .map_or_else(|error| error.kind() == std::io::ErrorKind::ConnectionRefused, |_| true)
            .then(|| began.elapsed())
    };
    let shortest = (0..3).filter_map(|_| measure()).min();
    strike.hold();
    stage.must(stage.network.set_link_quality(machine, LinkQuality::PERFECT).map_err(Into::into));
    laid?;
    match shortest {
        Some(took) if took >= round_trip * 9 / 10 => {
            Ok(format!("a round trip took {} ms", took.as_millis()))
        }
        other => fail(format!("the shortest round trip was {other:?}")),
    }
}
