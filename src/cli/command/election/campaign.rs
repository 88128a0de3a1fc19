//! `regent election campaign`: competes for the lease of a client election, and optionally runs a
//! command only while it holds that lease.
//!
//! With `--hold` or `--exec`, the client library renews the lease and treats it as lost before the
//! coordinators do, following the early holder expiry rule (C1). Otherwise the command tries once,
//! and the lease lasts one TTL.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use regent_core::id::{ElectionName, Locality};
use regent_rpc::client::{CampaignOptions, Lease, Session, SessionOptions};
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::election_service_client::ElectionServiceClient;
use regent_rpc::pb::v1::renewed::Outcome as Renewal;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use tokio::process::{Child, Command};

use super::failure::{campaign_error, check_exit_status, lease_lost_error, queued_error};
use super::fenced::{FencedRunner, LeasedCommand};
use crate::connect::{ClusterClient, error_from_call, error_from_status};
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::{ids, text};

/// Time that the `--exec` command gets to exit after SIGTERM, before it is killed.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Options of `election campaign`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent election campaign billing --value db1:5432 --hold
  regent election campaign nightly --exec ./run-once.sh --verbose
  regent election campaign nightly --wait 0s --exec ./job   skip the job if another host runs it
  regent election campaign billing                          try once, and lead for one --ttl

With --hold, regent waits until it wins the election, prints the epoch (a number that increases
with every new leader), and keeps renewing the lease. It resigns on SIGTERM, SIGHUP or Ctrl-C. If
it loses the lease, it exits with 1.

With --exec, regent runs a command while it is the leader, with REGENT_ELECTION, REGENT_EPOCH and
REGENT_SESSION in the environment. It kills the command's process group before another client can
become the leader. If regent itself is killed or suspended, only --fencer keeps that guarantee:
the kernel then kills all processes of the command when the lease expires. A request that the
command has already sent can still arrive later, so the resource that it uses should check the
epoch too. If the command fails, regent exits with 1, and the error shows the command's exit
status.

With -o json, the error's field `rule` tells the causes of exit code 1 apart: held_elsewhere,
not_elected, lease_lost or command_failed.
")]
pub struct ElectionCampaignArgs {
    /// Name of the election
    pub election: String,
    /// Value to publish while this client is the leader, such as its address
    #[arg(long, default_value = "", hide_default_value = true)]
    pub value: String,
    /// Time after which the lease expires unless it is renewed
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = crate::duration::parse)]
    pub ttl: Duration,
    /// Time that this client needs to stop its work when it loses the lease
    #[arg(
        long,
        value_name = "TIME",
        default_value = "250ms",
        value_parser = crate::duration::parse
    )]
    pub fence_budget: Duration,
    /// Priority in the queue; the candidate with the highest priority is elected first
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    pub priority: i32,
    /// Region in which this client runs
    #[arg(long, default_value = "", hide_default_value = true)]
    pub region: String,
    /// Zone in which this client runs
    #[arg(long, default_value = "", hide_default_value = true)]
    pub zone: String,
    /// Description of this client, which `regent election show` displays
    #[arg(long, value_name = "TEXT", default_value = "regent cli", hide_default_value = true)]
    pub label: String,
    /// Wait until this client is elected, and keep renewing the lease
    #[arg(long)]
    pub hold: bool,
    /// With --hold or --exec: stop waiting in the queue after this time; 0s tries once
    #[arg(long, value_parser = crate::duration::parse, value_name = "DURATION")]
    pub wait: Option<Duration>,
    /// Have the kernel kill the --exec command when the lease expires; needs root or CAP_SYS_ADMIN
    ///
    /// The fencer, a small process that enforces this deadline, keeps its files in DIR.
    #[arg(long, value_name = "DIR", requires = "exec")]
    pub fencer: Option<std::path::PathBuf>,
    /// Run this command while this client is the leader; all later arguments are passed to it
    #[arg(long, num_args = 1.., allow_hyphen_values = true, value_name = "COMMAND")]
    pub exec: Vec<String>,
}

impl ElectionCampaignArgs {
    fn locality(&self) -> Locality {
        Locality { region: self.region.clone(), zone: self.zone.clone(), host: String::new() }
    }
}

/// Runs `regent election campaign`.
pub async fn run(context: &CommandContext, args: ElectionCampaignArgs) -> CliResult {
    let election = ElectionName::parse(&args.election)
        .or_usage(|| format!("{:?} is not a valid election name", args.election))?;
    let cluster = ClusterClient::open(&context.globals)?;
    if !args.hold && args.exec.is_empty() {
        return campaign_once(context, &cluster, &args).await;
    }
    campaign_and_renew(context, &cluster, &args, &election).await
}

/// Tries once to win the election. After a win, the session is left to expire at the end of its
/// TTL.
async fn campaign_once(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &ElectionCampaignArgs,
) -> CliResult {
    let what = format!("campaign in {:?}", args.election);
    let nonce = rand::random_range(1..=u64::MAX);
    let open = v1::OpenSessionRequest {
        request: cluster.next_request_id(),
        ttl_ms: millis(args.ttl),
        renew_interval_ms: 0,
        fence_budget_ms: millis(args.fence_budget),
        nonce,
        label: args.label.clone(),
    };
    let opened = cluster.call_write("open a session", method::OPEN_SESSION, &open).await?;
    let session = opened.session;
    let bid = v1::CampaignRequest {
        request: cluster.next_request_id(),
        election: args.election.clone(),
        session,
        nonce,
        priority: args.priority,
        locality: Some(v1::Locality {
            region: args.region.clone(),
            zone: args.zone.clone(),
            host: String::new(),
        }),
        value: args.value.clone().into_bytes().into(),
    };
    let answer = cluster.call_write(&what, method::CAMPAIGN, &bid).await;
    let epoch = match answer {
        Ok(v1::CampaignResponse { epoch: Some(epoch), .. }) => epoch,
        Ok(queued) => {
            close_session_by_id(cluster, session, nonce).await;
            let ahead = queued.ahead;
            return Err(queued_error(cluster, &what, &args.election)
                .await
                .with_cause_text(format!("{ahead} other candidates are ahead in the queue"))
                .hint("add --hold to wait in the queue"));
        }
        Err(error) => {
            close_session_by_id(cluster, session, nonce).await;
            return Err(error);
        }
    };
    if let Err(error) = confirm_lease(cluster, session, nonce, &epoch).await {
        close_session_by_id(cluster, session, nonce).await;
        return Err(error);
    }
    context.out.print(
        || {
            json!({
                "event": "held",
                "election": args.election,
                "epoch": ids::epoch_json(&Some(epoch)),
                "session": session,
                "nonce": format!("{nonce:016x}"),
                "ttl_ms": opened.ttl_ms,
            })
        },
        || {
            format!(
                "elected leader of {} with epoch {} for {} ms\nsession {session}, nonce \
                 {nonce:016x}",
                args.election,
                text::epoch(&epoch),
                opened.ttl_ms
            )
        },
    );
    Ok(())
}

/// Sends a lease renewal that identifies the epoch just won, and waits for its acknowledgement. The
/// grant confirmation rule (C8) forbids acting as leader before that.
async fn confirm_lease(
    cluster: &ClusterClient,
    session: u64,
    nonce: u64,
    epoch: &v1::Epoch,
) -> CliResult {
    let what = "confirm the lease";
    let known_grant = epoch.revision;
    let renewal = v1::Renewal { session, nonce, known_grant, ..v1::Renewal::default() };
    // The coordinator may reject a delayed renewal under the stale renewal rule (C5), so retry.
    // Repeated failures indicate a bad connection.
    for number in 1..=3 {
        let renewals = vec![v1::Renewal { number, ..renewal.clone() }];
        let request = v1::KeepAliveRequest { renewals, probe: 0 };
        let mut stream = cluster
            .call_with(what, |channel| {
                let requests = futures::stream::iter([request.clone()]);
                async move { ElectionServiceClient::new(channel).keep_alive(requests).await }
            })
            .await?;
        let answer = tokio::time::timeout(cluster.settings().timeout, stream.message()).await;
        match answer {
            Ok(Ok(Some(message))) => match message.renewed.first().map(v1::Renewed::outcome) {
                Some(Renewal::Extended) => return Ok(()),
                Some(Renewal::SessionGone | Renewal::NonceStale) => {
                    return Err(CliError::refused(format!("cannot {what}"))
                        .with_cause_text("the session ended before the lease was confirmed")
                        .hint("use a longer --ttl"));
                }
                _ => {}
            },
            Ok(Err(status)) => return Err(error_from_status(what, "the coordinator", &status)),
            Ok(Ok(None)) | Err(_) => {}
        }
    }
    Err(CliError::unreachable(format!("cannot {what}"))
        .with_cause_text("the coordinators did not acknowledge any renewal of the lease"))
}

/// Closes the session. A failure is only logged, because the session expires by itself.
async fn close_session_by_id(cluster: &ClusterClient, session: u64, nonce: u64) {
    let request = v1::CloseSessionRequest { request: cluster.next_request_id(), session, nonce };
    let closed = cluster.call_write("close the session", method::CLOSE_SESSION, &request).await;
    if let Err(error) = closed {
        tracing::debug!(%error, "could not close the session; it will expire automatically");
    }
}

async fn campaign_and_renew(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &ElectionCampaignArgs,
    election: &ElectionName,
) -> CliResult {
    let what = format!("campaign in {:?}", args.election);
    // This comes before the campaign, so that no signal is missed while the lease is held.
    let mut stop = ShutdownSignals::listen()?.with_sighup()?;
    let fenced =
        args.fencer.as_ref().map(|dir| FencedRunner::open(dir, args.fence_budget)).transpose()?;
    let client = cluster.library_client()?;
    let options = SessionOptions {
        ttl: args.ttl,
        renew_interval: None,
        fence_budget: args.fence_budget,
        label: args.label.clone(),
    };
    let session = Session::open(&client, options)
        .await
        .map_err(|error| error_from_call("open a session", &error))?;
    print_event(context, "waiting", args, None, &session, "");
    let bid =
        CampaignOptions { priority: args.priority, locality: args.locality(), wait: args.wait };
    let won = tokio::select! {
        won = session.campaign(election, args.value.as_bytes(), bid) => won,
        () = stop.recv() => {
            close_session(session).await;
            context.out.note("received a stop signal before winning the election");
            return Ok(());
        }
    };
    let lease = match won {
        Ok(lease) => lease,
        Err(error) => {
            close_session(session).await;
            return Err(campaign_error(cluster, &what, error).await);
        }
    };
    print_event(context, "held", args, Some(&lease), &session, "");
    let ending = if args.exec.is_empty() {
        tokio::select! {
            () = lease.lost() => LeadershipEnd::Lost,
            () = stop.recv() => LeadershipEnd::Over(Ok(())),
        }
    } else if let Some(fenced) = fenced {
        run_fenced(fenced, args, &lease, &session, &mut stop).await
    } else {
        run_while_held(args, &lease, &session, &mut stop).await
    };
    match ending {
        LeadershipEnd::Over(result) => {
            let why = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
            print_event(context, "resigned", args, Some(&lease), &session, &why);
            if let Err(error) = lease.resign().await {
                tracing::warn!(%error,
                    "could not confirm the resignation; the lease will expire automatically");
            }
            close_session(session).await;
            result
        }
        LeadershipEnd::Lost => {
            let error = lease_lost_error(&args.election, &session);
            print_event(context, "lost", args, Some(&lease), &session, &error.causes.join("; "));
            drop(lease);
            close_session(session).await;
            Err(error)
        }
    }
}

/// Why this process stops acting as leader. In both cases, the `--exec` command is no longer
/// running.
enum LeadershipEnd {
    /// The lease was revoked or has expired.
    Lost,
    /// The lease is no longer needed. Contains the result to exit with.
    Over(CliResult),
}

async fn close_session(session: Session) {
    if let Err(error) = session.close().await {
        tracing::debug!(%error, "could not close the session; it will expire automatically");
    }
}

fn print_event(
    context: &CommandContext,
    name: &str,
    args: &ElectionCampaignArgs,
    lease: Option<&Lease>,
    session: &Session,
    why: &str,
) {
    let at_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    let epoch = lease.map(Lease::epoch);
    context.out.print(
        || {
            json!({
                "event": name,
                "at_ms": at_ms,
                "election": args.election,
                "session": session.id().0,
                "epoch": epoch.map(|epoch| json!({
                    "incarnation": epoch.incarnation,
                    "revision": epoch.revision.0,
                    "text": epoch.to_string(),
                })),
                "why": why,
            })
        },
        || match (name, epoch) {
            ("held", Some(epoch)) => {
                format!("elected leader of {} with epoch {epoch}", args.election)
            }
            ("lost", Some(epoch)) => {
                format!("lost the leadership of {} (epoch {epoch}): {why}", args.election)
            }
            ("resigned", Some(epoch)) => {
                format!("resigned from {} (epoch {epoch})", args.election)
            }
            _ => format!(
                "waiting to be elected leader of {} (session {})",
                args.election,
                session.id()
            ),
        },
    );
}

fn command_env(
    args: &ElectionCampaignArgs,
    lease: &Lease,
    session: &Session,
) -> Vec<(&'static str, String)> {
    vec![
        ("REGENT_ELECTION", args.election.clone()),
        ("REGENT_EPOCH", lease.epoch().to_string()),
        ("REGENT_SESSION", session.id().to_string()),
    ]
}

async fn run_fenced(
    fenced: FencedRunner,
    args: &ElectionCampaignArgs,
    lease: &Lease,
    session: &Session,
    stop: &mut ShutdownSignals,
) -> LeadershipEnd {
    let stops = Arc::new(AtomicBool::new(false));
    let run = LeasedCommand {
        argv: args.exec.clone(),
        env: command_env(args, lease, session),
        lease: session.hold(),
        epoch: lease.epoch(),
        stop_requested: Arc::clone(&stops),
        grace: STOP_GRACE_PERIOD,
    };
    let mut running = tokio::task::spawn_blocking(move || fenced.run(&run));
    let ended = tokio::select! {
        ended = &mut running => ended,
        () = stop.recv() => {
            stops.store(true, Ordering::Relaxed);
            running.await
        }
    };
    match ended.or_internal(|| "cannot wait for the command".to_owned()).flatten() {
        Ok(Some(status)) => LeadershipEnd::Over(check_exit_status(&args.exec[0], status)),
        Ok(None) => LeadershipEnd::Lost,
        Err(error) => LeadershipEnd::Over(Err(error)),
    }
}

/// Runs the `--exec` command until it exits, the lease is lost, or a stop signal arrives. The
/// command's process group is always killed before this returns, so that it is safe to resign
/// afterwards.
async fn run_while_held(
    args: &ElectionCampaignArgs,
    lease: &Lease,
    session: &Session,
    stop: &mut ShutdownSignals,
) -> LeadershipEnd {
    let mut words = args.exec.iter();
    let program = words.next().expect("clap asks for at least one word");
    let started = Command::new(program)
        .args(words)
        .envs(command_env(args, lease, session))
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .or_usage(|| format!("cannot run {program:?}"));
    let mut child = match started {
        Ok(child) => child,
        Err(error) => return LeadershipEnd::Over(Err(error)),
    };
    let group = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    tokio::select! {
        status = child.wait() => {
            // Kill any processes that the command left in its group, so that they cannot keep
            // acting as leader.
            kill_group(group);
            let status = status.or_internal(|| format!("cannot wait for {program:?}"));
            LeadershipEnd::Over(status.and_then(|status| check_exit_status(program, status)))
        }
        () = lease.lost() => {
            // The command gets half of `--fence-budget` to exit after SIGTERM. The other half is
            // reserved for SIGKILL.
            terminate_group(&mut child, group, args.fence_budget / 2).await;
            LeadershipEnd::Lost
        }
        () = stop.recv() => {
            // The lease is still being renewed, so the command gets the full grace period.
            tokio::select! {
                () = terminate_group(&mut child, group, STOP_GRACE_PERIOD) => LeadershipEnd::Over(Ok(())),
                () = lease.lost() => {
                    terminate_group(&mut child, group, Duration::ZERO).await;
                    LeadershipEnd::Lost
                }
            }
        }
    }
}

/// Ends the command and everything it started in its group: SIGTERM, then SIGKILL after `grace`.
async fn terminate_group(child: &mut Child, group: Option<Pid>, grace: Duration) {
    if let Some(group) = group {
        // An error means that the group is gone already.
        let _ = kill_process_group(group, Signal::TERM);
    }
    let ended = tokio::time::timeout(grace, child.wait()).await.is_ok();
    // Kill the group even if the command has exited, because its children may still be running.
    kill_group(group);
    if !ended {
        let _ = child.wait().await;
    }
}

/// Sends SIGKILL to the remaining processes of the group. The group ID cannot have been reused yet,
/// because the kernel assigns PIDs cyclically and the command was reaped only just now, if at all.
fn kill_group(group: Option<Pid>) {
    if let Some(group) = group {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
