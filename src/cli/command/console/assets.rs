//! Serves the web console's static files, which are embedded in the binary. They contain no cluster
//! data, so they need no access token.

use axum::Router;
use axum::routing::get;

macro_rules! files {
    ($folder:literal: $($name:literal),+) => {
        &[$((concat!("/", $name), include_bytes!(concat!($folder, $name)))),+]
    };
}

type StaticAsset = (&'static str, &'static [u8]);

const CONSOLE_ASSETS: &[StaticAsset] = files!("web/":
    "icon.svg", "frame.css", "parts.css", "screens.css",
    "app.js", "api.js", "preact.js", "format.js", "parts.js", "icons.js", "dialog.js",
    "fleet.js", "service.js", "topology.js", "switchover.js", "operations.js", "report.js",
    "approvals.js", "recovery.js", "routes.js", "audit.js", "coordinators.js", "lab.js",
    "problems.js"
);
const VENDORED: &[StaticAsset] = files!("../../../../vendor/web/":
    "preact/preact.js", "preact/hooks.js", "preact/LICENSE", "htm/htm.umd.js", "htm/LICENSE",
    "inter/inter-latin-wght-normal.woff2", "inter/LICENSE"
);
const ALIASED_ASSETS: &[StaticAsset] = &[
    ("/", include_bytes!("web/index.html")),
    ("/report.css", regent_cli_base::page::STYLE.as_bytes()),
];

fn all() -> impl Iterator<Item = StaticAsset> {
    [CONSOLE_ASSETS, VENDORED, ALIASED_ASSETS].into_iter().flatten().copied()
}

pub fn is_asset_path(path: &str) -> bool {
    all().any(|(known, _)| known == path)
}

/// Returns the index page with `prefix` added to its links, for a reverse proxy that strips the
/// prefix. Relative links would lose the prefix if the browser's URL has no trailing slash.
pub fn index_with_prefix(prefix: &str) -> String {
    include_str!("web/index.html")
        .replace("href=\"", &format!("href=\"{prefix}/"))
        .replace("src=\"", &format!("src=\"{prefix}/"))
}

pub fn router() -> Router {
    all().fold(Router::new(), |router, (path, bytes)| {
        router.route(path, get(([("content-type", media_type(path))], bytes)))
    })
}

fn media_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("/") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("woff2") => "font/woff2",
        _ => "text/plain; charset=utf-8",
    }
}
