//! Implements `regent console`, a web console on the loopback interface that calls the cluster with
//! the user's certificate (see `docs/console.md`).
//!
//! The page in `web` polls the JSON endpoints in `api`. It displays the Raft leader's assessment of
//! health, and makes none of its own.
//!
//! - `guard` authenticates requests, and `assets` serves the static files.
//! - `coordinators` selects the coordinator to query, and `cache` shares responses among viewers.
//! - `fleet`, `screens` and `approvals` read from the cluster, and `actions` changes it.

mod actions;
mod api;
mod approvals;
mod assets;
mod cache;
mod coordinators;
mod fleet;
mod guard;
mod screens;
#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use regent_core::authz::{AccessRole, Permission, Principal, role_has_permission};
use regent_rpc::tls::{Tls, TlsFiles};
use serde_json::json;
use tokio::net::TcpListener;

use self::guard::{ConsoleAccessGuard, PublicUrl};
use super::demo::{self, Playground};
use crate::connect::ConnectionSettings;
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult, ErrorContext as _};

/// Options of `console`.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "\
Examples:
  regent console
  regent console --port 7480 --public-url https://ops.example.org/regent --token-file token

The console listens on 127.0.0.1 until you press Ctrl-C. Keep the printed link secret, because
anyone who has it can act with the permissions of your certificate.
")]
pub struct ConsoleArgs {
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(long)]
    pub port: Option<u16>,
    /// Serve a read-only console for a team, behind your reverse proxy at this URL. Requires a
    /// certificate with the observer role
    #[arg(long, value_name = "URL", value_parser = PublicUrl::parse, requires = "port")]
    public_url: Option<PublicUrl>,
    /// Read the access token from this file, so that links stay valid after a restart [default: a
    /// random token]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

/// Serves the console until a shutdown signal arrives.
pub async fn run(context: &CommandContext, args: ConsoleArgs) -> CliResult {
    let (settings, mut stop) =
        (ConnectionSettings::resolve(&context.globals)?, ShutdownSignals::listen()?);
    tokio::select! {
        served = serve(context, args, settings, None) => served,
        () = stop.recv() => Ok(()),
    }
}

/// Runs `demo --console`.
pub async fn demo(context: &CommandContext, args: demo::DemoArgs) -> CliResult {
    let serve_lab = |lab: Playground| async move {
        serve(
            context,
            ConsoleArgs::default(),
            lab.connection_settings(context.globals.timeout)?,
            Some(lab),
        )
        .await
    };
    demo::run_with_console(context, args, serve_lab).await
}

async fn serve(
    context: &CommandContext,
    args: ConsoleArgs,
    settings: ConnectionSettings,
    lab: Option<Playground>,
) -> CliResult {
    let nodes = coordinators::CoordinatorMonitor::start(settings.clone())?;
    let identity = certificate_identity(settings)?;
    check_identity(&identity, args.public_url.is_some())?;
    let guard = ConsoleAccessGuard {
        token: guard::load_or_generate_token(args.token_file.as_deref())?,
        public: args.public_url,
    };
    let requested_address = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port.unwrap_or(0)));
    let what = || format!("cannot listen on {requested_address}");
    let listener = TcpListener::bind(requested_address).await.or_usage(what)?;
    let address = listener.local_addr().or_internal(what)?;
    let base = guard.public.as_ref().map_or_else(|| format!("http://{address}"), PublicUrl::base);
    // Do not print a token that comes from a file, because it outlives this process and could end
    // up in a log.
    let token = if args.token_file.is_some() { "TOKEN" } else { &guard.token };
    let url = format!("{base}/#token={token}");
    context.out.print(
        || json!({ "url": url, "address": address, "identity": identity.to_string() }),
        || {
            format!(
                "The console is running as {identity}. Press Ctrl-C to stop it. Open:\n\n  {url}"
            )
        },
    );
    let router = api::router(api::Console::new(nodes, identity, lab.map(Arc::new)));
    let served = axum::serve(listener, guard.protect(router)).await;
    served.or_internal(|| "the console has stopped".to_owned())
}

fn certificate_identity(settings: ConnectionSettings) -> CliResult<Principal> {
    let ConnectionSettings { cert, key, ca, trust_domain: trust, .. } = settings;
    let tls = Tls::load(TlsFiles { cert, key, ca, revoked: None, trust });
    Ok(tls.or_usage(|| "cannot use these certificates".to_owned())?.principal())
}

fn check_identity(identity: &Principal, is_shared: bool) -> CliResult {
    let why = if is_shared && identity.role != AccessRole::Observer {
        "--public-url requires a certificate with the observer role, because every viewer gets \
         the certificate's permissions"
    } else if !role_has_permission(identity.role, Permission::OperationsRead) {
        "this certificate's role is not allowed to read the health of services"
    } else {
        return Ok(());
    };
    Err(CliError::usage(format!("cannot serve the console as {identity}"))
        .with_cause_text(why)
        .hint("issue an observer certificate with `regent pki issue observer console --dir PKI`"))
}
