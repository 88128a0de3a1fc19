//! `regent console`: a web page on loopback, with the caller's certificate behind it (docs/console.md).
//!
//! The page in `web` polls the JSON of `api`. It shows the leader's judgement, and has none of its own.
//!
//! - `guard` admits requests, and `assets` has the files of the page.
//! - `nodes` chooses the node that is asked, and `cache` shares its answers among the viewers.
//! - `fleet`, `screens` and `approvals` read. `actions` writes.

mod actions;
mod api;
mod approvals;
mod assets;
mod cache;
mod fleet;
mod guard;
mod nodes;
mod screens;
#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use regent_core::authz::{Principal, Role, Verb, allows};
use regent_rpc::tls::{Tls, TlsFiles};
use serde_json::json;
use tokio::net::TcpListener;

use self::guard::{Guard, PublicUrl};
use super::demo::{self, Playground};
use crate::connect::Settings;
use crate::context::{Context, Stop};
use crate::error::{CliError, Context as _, Outcome};

/// Options of `console`.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "\
Examples:
  regent console
  regent console --port 7480 --public-url https://ops.example.org/regent --token-file token

The console listens on 127.0.0.1 until you press Ctrl-C. Keep the printed link secret, because
anyone who has it can act with the permissions of your certificate.
")]
pub struct Args {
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

/// Runs it.
pub async fn run(context: &Context, args: Args) -> Outcome {
    let (settings, mut stop) = (Settings::resolve(&context.globals)?, Stop::listen()?);
    tokio::select! {
        served = serve(context, args, settings, None) => served,
        () = stop.told() => Ok(()),
    }
}

/// Runs `demo --console`.
pub async fn demo(context: &Context, args: demo::Args) -> Outcome {
    let serve_lab = |lab: Playground| async move {
        serve(context, Args::default(), lab.settings(context.globals.timeout)?, Some(lab)).await
    };
    demo::keep(context, args, serve_lab).await
}

async fn serve(
    context: &Context,
    args: Args,
    settings: Settings,
    lab: Option<Playground>,
) -> Outcome {
    let nodes = nodes::Nodes::follow(settings.clone())?;
    let identity = identity(settings)?;
    may_serve(&identity, args.public_url.is_some())?;
    let guard = Guard { token: guard::token(args.token_file.as_deref())?, public: args.public_url };
    let wanted = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port.unwrap_or(0)));
    let what = || format!("cannot listen on {wanted}");
    let listener = TcpListener::bind(wanted).await.or_usage(what)?;
    let address = listener.local_addr().or_internal(what)?;
    let base = guard.public.as_ref().map_or_else(|| format!("http://{address}"), PublicUrl::base);
    // A token that outlives this process must not reach a journal.
    let token = if args.token_file.is_some() { "TOKEN" } else { &guard.token };
    let url = format!("{base}/#token={token}");
    context.out.value(
        || json!({ "url": url, "address": address, "identity": identity.to_string() }),
        || {
            format!(
                "The console is running as {identity}. Press Ctrl-C to stop it. Open:\n\n  {url}"
            )
        },
    );
    let router = api::router(api::Console::new(nodes, identity, lab.map(Arc::new)));
    let served = axum::serve(listener, guard.around(router)).await;
    served.or_internal(|| "the console has stopped".to_owned())
}

fn identity(settings: Settings) -> Outcome<Principal> {
    let Settings { cert, key, ca, trust_domain: trust, .. } = settings;
    let tls = Tls::load(TlsFiles { cert, key, ca, revoked: None, trust });
    Ok(tls.or_usage(|| "cannot use these certificates".to_owned())?.principal())
}

fn may_serve(identity: &Principal, is_shared: bool) -> Outcome {
    let why = if is_shared && identity.role != Role::Observer {
        "--public-url requires a certificate with the observer role, because every viewer gets \
         the certificate's permissions"
    } else if !allows(identity.role, Verb::OperationsRead) {
        "this certificate's role is not allowed to read the health of services"
    } else {
        return Ok(());
    };
    Err(CliError::usage(format!("cannot serve the console as {identity}"))
        .because(why)
        .hint("issue an observer certificate with `regent pki issue observer console --dir PKI`"))
}
