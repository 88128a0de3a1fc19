//! Selects the proxy for a URL from environment variables, with the same rules as curl.

use std::net::IpAddr;

use http::Uri;
use ipnet::IpNet;

/// Returns the proxy for `url`, or `None` for a direct connection. `variable` looks up an
/// environment variable.
pub(crate) fn for_url(url: &Uri, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let first =
        |names: &[&str]| names.iter().find_map(|name| variable(name).filter(|it| !it.is_empty()));
    let host = url.host()?.trim_matches(['[', ']']).trim_end_matches('.').to_lowercase();
    let address = host.parse::<IpAddr>().ok();
    if host == "localhost" || address.is_some_and(|it| it.is_loopback()) {
        return None;
    }
    let covers = |entry: &str| match address {
        Some(address) => match entry.parse::<IpNet>() {
            Ok(network) => network.contains(&address),
            Err(_) => entry.parse() == Ok(address),
        },
        None => {
            let domain = entry.trim_matches('.');
            let rest = host.strip_suffix(domain).filter(|_| !domain.is_empty());
            rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        }
    };
    let exempt = first(&["no_proxy", "NO_PROXY"]).unwrap_or_default().to_lowercase();
    if exempt == "*" || exempt.split([',', ' ', '\t']).any(covers) {
        return None;
    }
    match url.scheme_str() {
        Some("https") => first(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]),
        // A web server sets `HTTP_PROXY` from a header of the request, so curl ignores that spelling.
        _ => first(&["http_proxy", "all_proxy", "ALL_PROXY"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(url: &str, variables: &str) -> Option<String> {
        let value = |name: &str| {
            variables
                .split(';')
                .find_map(|it| Some(it.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };
        for_url(&url.parse().expect("a URL"), value)
    }

    #[test]
    fn the_scheme_chooses_the_variable() {
        for (url, variables, expected) in [
            ("http://am", "https_proxy=s;HTTP_PROXY=h", None),
            ("http://am", "http_proxy=h;all_proxy=a", Some("h")),
            ("http://am", "http_proxy=;ALL_PROXY=a", Some("a")),
            ("https://am", "ALL_PROXY=a;HTTPS_PROXY=s;http_proxy=h", Some("s")),
            ("https://127.0.0.1", "https_proxy=s", None),
        ] {
            assert_eq!(chosen(url, variables).as_deref(), expected, "{url} {variables}");
        }
    }

    #[test]
    fn no_proxy_has_domains_addresses_and_networks() {
        for (host, exempt, is_direct) in [
            ("am.corp.test", "corp.test", true),
            ("AM.corp.test.", "localhost, .Corp.test", true),
            ("corp.test", ".corp.test", true),
            ("mycorp.test", "corp.test", false),
            ("am.corp.test", "*", true),
            ("am.corp.test", "*.corp.test,,.", false),
            ("10.9.0.5", "10.0.0.0/8", true),
            ("11.9.0.5", "10.0.0.0/8,0.5", false),
            ("[fd00::5]", "fd00::/8", true),
            ("[fd00::5]", "fd00:0::5", true),
        ] {
            let variables = format!("http_proxy=p;NO_PROXY={exempt}");
            assert_eq!(
                chosen(&format!("http://{host}:9093"), &variables).is_none(),
                is_direct,
                "{host} {exempt}"
            );
        }
    }
}
