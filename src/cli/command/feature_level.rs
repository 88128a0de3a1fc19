//! Implements `regent members feature-level`, which holds the cluster's feature level during an
//! upgrade and raises it afterwards.
//!
//! The hold is set while the coordinators still run the previous release, so this command stores it
//! through the RPCs for bindings (see [`regent_core::state::level_hold`]).

use std::time::Duration;

use regent_core::state::level_hold::LEVEL_HOLD_IDENTITY;
use regent_core::state::version::ACCESS_CONTROL_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::level::require_feature_level;

/// How long `--raise` waits for the coordinators' reports of their releases. They exchange these
/// reports every second.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which a raise that the leader proposed just before the hold normally takes effect.
const PENDING_RAISE_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RAISE: &str = "raise the feature level";

/// Options of `members feature-level`.
#[derive(Debug, clap::Args)]
pub struct FeatureLevelArgs {
    /// Keep the current level after the coordinators are upgraded, so that you can downgrade them
    #[arg(long, conflicts_with = "raise")]
    hold: bool,
    /// End the hold and raise the level, after which you can no longer downgrade
    #[arg(long)]
    raise: bool,
}

/// The cluster's feature level, and what prevents a higher one.
#[derive(Clone, Copy, Debug)]
struct LevelState {
    level: u32,
    is_held: bool,
    /// The level that all coordinators support, if they are reachable and report the same one.
    supported: Option<u32>,
}

impl LevelState {
    /// Reads the state, including every change that was committed before this call.
    async fn read(cluster: &ClusterClient) -> CliResult<Self> {
        let what = "read the feature level";
        let until = Instant::now() + cluster.settings().timeout;
        let list = cluster.call(what, method::LIST_BINDINGS, &v1::ListBindingsRequest {}).await?;
        let is_held = list.bindings.iter().any(|binding| binding.identity == LEVEL_HOLD_IDENTITY);
        // A status comes from one coordinator's own state, which can be older than the list.
        loop {
            let status = cluster.call(what, method::STATUS, &v1::StatusRequest {}).await?;
            if status.stamp.unwrap_or_default().revision >= list.stamp.unwrap_or_default().revision
            {
                let (level, supported) = (status.feature_level, status.supported_feature_level);
                return Ok(Self { level, is_held, supported });
            }
            if Instant::now() >= until {
                return Err(CliError::unreachable(format!("cannot {what}"))
                    .with_cause_text("the coordinator that answered is behind the leader")
                    .hint("see `regent status --nodes`"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the state repeatedly until `is_done` accepts it or `limit` has passed, and returns the
    /// last one.
    async fn wait(
        cluster: &ClusterClient,
        limit: Duration,
        is_done: impl Fn(Self) -> bool,
    ) -> CliResult<Self> {
        let until = Instant::now() + limit;
        loop {
            let state = Self::read(cluster).await?;
            if is_done(state) || Instant::now() >= until {
                return Ok(state);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns this state, or the error of `--raise` if its level is below `level`.
    fn require(self, level: u32) -> CliResult<Self> {
        if self.level >= level {
            return Ok(self);
        }
        Err(CliError::refused(format!("cannot {RAISE}"))
            .with_cause_text("a coordinator has become unreachable, or is still being added")
            .hint(self.to_text()))
    }

    fn to_text(self) -> String {
        let level = self.level;
        if !self.is_held {
            return format!("the feature level is {level}, and it is not held");
        }
        let next = match self.supported.filter(|supported| *supported > level) {
            Some(supported) => format!("all coordinators support level {supported}; to raise it"),
            None => "after the upgrade, to raise it".to_owned(),
        };
        format!(
            "the feature level is held at {level}\n{next}, run: regent members feature-level --raise"
        )
    }
}

/// Runs `regent members feature-level`.
pub async fn run(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: FeatureLevelArgs,
) -> CliResult {
    require_feature_level(cluster, "`regent members feature-level`", ACCESS_CONTROL_LEVEL).await?;
    let state = match args {
        FeatureLevelArgs { hold: true, .. } => hold(cluster).await?,
        FeatureLevelArgs { raise: true, .. } => raise(cluster).await?,
        FeatureLevelArgs { .. } => LevelState::read(cluster).await?,
    };
    let value = || {
        json!({
            "feature_level": state.level,
            "feature_level_held": state.is_held,
            "supported_feature_level": state.supported,
        })
    };
    context.out.print(value, || state.to_text());
    Ok(())
}

async fn hold(cluster: &ClusterClient) -> CliResult<LevelState> {
    let binding = v1::Binding { identity: LEVEL_HOLD_IDENTITY.to_owned(), ..Default::default() };
    let request =
        v1::SetBindingRequest { request: cluster.next_request_id(), binding: Some(binding) };
    cluster.call_write("hold the feature level", method::SET_BINDING, &request).await?;
    // If the last coordinator has just been upgraded, the hold may have come too late. The output
    // must then show the raised level.
    sleep(PENDING_RAISE_TIME).await;
    LevelState::read(cluster).await
}

async fn raise(cluster: &ClusterClient) -> CliResult<LevelState> {
    let before = LevelState::wait(cluster, REPORT_TIMEOUT, |it| it.supported.is_some()).await?;
    // Ending the hold now would let the level rise at some later time that nobody has chosen.
    let Some(supported) = before.supported else {
        return Err(CliError::refused(format!("cannot {RAISE}"))
            .with_cause_text("a coordinator is unreachable, is being added, or is not upgraded")
            .hint(
                "nothing was changed; `regent status --nodes` shows each coordinator's release",
            ));
    };
    if !before.is_held {
        return await_level(cluster, supported).await?.require(supported);
    }
    // From here on, a failed request can leave the cluster without its hold.
    let may_have_ended = |error: CliError| {
        error.hint(
            "the hold may have ended, and the level then rises automatically; check with `regent \
             members feature-level`, and repeat this command or hold the level again",
        )
    };
    raise_held_level(cluster, supported).await.map_err(may_have_ended)?.require(supported)
}

/// Ends the hold and waits for the level `to`. Restores the hold if the level does not rise, which
/// happens if the coordinator that answered did not know what the leader is waiting for.
async fn raise_held_level(cluster: &ClusterClient, to: u32) -> CliResult<LevelState> {
    end_hold(cluster).await?;
    let state = await_level(cluster, to).await?;
    if state.level >= to {
        return Ok(state);
    }
    let state = hold(cluster).await?;
    if state.level < to {
        return Ok(state);
    }
    // The level rose just before the hold was restored.
    end_hold(cluster).await?;
    LevelState::read(cluster).await
}

async fn end_hold(cluster: &ClusterClient) -> CliResult {
    let identity = LEVEL_HOLD_IDENTITY.to_owned();
    let request = v1::RemoveBindingRequest { request: cluster.next_request_id(), identity };
    cluster.call_write(RAISE, method::REMOVE_BINDING, &request).await.map(drop)
}

async fn await_level(cluster: &ClusterClient, level: u32) -> CliResult<LevelState> {
    LevelState::wait(cluster, cluster.settings().timeout, |it| it.level >= level).await
}
