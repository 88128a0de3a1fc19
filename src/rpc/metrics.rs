//! Supports renamed metrics by serving each one under both its old and its new name. The samples
//! under an old name never change, because dashboards and alerts depend on them.

/// The content type of the Prometheus text format.
pub const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4";

const HELP: &str = "# HELP ";

/// Describes the metric that replaces a deprecated one.
#[derive(Clone, Debug)]
pub struct MetricReplacement {
    /// The new name, without the `_total` of a counter.
    pub name: String,
    /// Number of old units per new unit, if the unit changed. Not supported for histograms.
    pub divisor: Option<f64>,
    /// A label to add, as `name="value"`.
    pub label: Option<String>,
}

/// True unless the scrape's query string contains `deprecated=false`.
pub fn scrape_includes_deprecated(query: Option<&str>) -> bool {
    !query.unwrap_or_default().split('&').any(|pair| pair == "deprecated=false")
}

/// Adds the replacements of renamed metrics to an OpenMetrics page in which each family starts with
/// its `# HELP` line.
///
/// If `deprecated` is false, the old names are omitted and the result is in [`PROMETHEUS_CONTENT_TYPE`], in
/// which a counter's header also has `_total`. `promtool` reads only that format, and would not
/// find the help of an OpenMetrics counter.
pub fn apply_renames(
    page: &str,
    deprecated: bool,
    successor: impl Fn(&str) -> Option<MetricReplacement>,
) -> String {
    let lines: Vec<_> = page.lines().filter(|line| *line != "# EOF").collect();
    let mut out = Vec::new();
    for family in lines.chunk_by(|_, next| !next.starts_with(HELP)) {
        let (old, help) = family[0].trim_start_matches(HELP).split_once(' ').unwrap_or_default();
        let kind = family.iter().find_map(|line| line.strip_prefix("# TYPE ")?.split(' ').nth(1));
        let kind = kind.unwrap_or("gauge");
        let total = if kind == "counter" { "_total" } else { "" };
        let new = successor(old);
        if deprecated {
            let note = new.as_ref().map(|new| format!(" Deprecated: use {}{total}", new.name));
            out.push(format!("{}{}", family[0], note.unwrap_or_default()));
            out.extend(family[1..].iter().map(|line| (*line).to_owned()));
            if new.is_none() {
                continue;
            }
        }
        let new = new.unwrap_or_else(|| MetricReplacement {
            name: old.to_owned(),
            divisor: None,
            label: None,
        });
        let header = format!("{}{}", new.name, if deprecated { "" } else { total });
        out.push(format!("{HELP}{header} {help}\n# TYPE {header} {kind}"));
        out.extend(family.iter().filter_map(|line| new.rewrite_sample(line.strip_prefix(old)?)));
    }
    if deprecated && page.ends_with("# EOF\n") {
        out.push("# EOF".to_owned());
    }
    out.join("\n") + "\n"
}

impl MetricReplacement {
    /// Rewrites one sample for the new metric. `rest` is the text after the old name: suffix,
    /// labels and value.
    fn rewrite_sample(&self, rest: &str) -> Option<String> {
        let (series, value) = rest.rsplit_once(' ')?;
        let series = match (&self.label, series.split_once('{')) {
            (None, _) => series.to_owned(),
            (Some(label), None) => format!("{series}{{{label}}}"),
            (Some(label), Some((suffix, others))) => format!("{suffix}{{{label},{others}"),
        };
        let value = match self.divisor {
            Some(divisor) => (value.parse::<f64>().ok()? / divisor).to_string(),
            None => value.to_owned(),
        };
        Some(format!("{}{series} {value}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT: &str = "# HELP up Up.\n# TYPE up gauge\nup 1\n";
    const OLD: &str = "# TYPE a_ms counter\n# UNIT a_ms ms\na_ms_total{k=\"x y\"} 40\n";
    const NEW: &str = "b_total{s=\"t\",k=\"x y\"} 0.04\n";

    fn scrape(query: Option<&str>) -> String {
        let page = format!("{KEPT}# HELP a_ms Time.\n{OLD}# EOF\n");
        apply_renames(&page, scrape_includes_deprecated(query), |old| {
            let label = Some("s=\"t\"".to_owned());
            (old == "a_ms").then(|| MetricReplacement {
                name: "b".to_owned(),
                divisor: Some(1e3),
                label,
            })
        })
    }

    #[test]
    fn an_old_series_stays_and_its_help_names_the_successor() {
        let old = format!("# HELP a_ms Time. Deprecated: use b_total\n{OLD}");
        assert_eq!(
            scrape(None),
            format!("{KEPT}{old}# HELP b Time.\n# TYPE b counter\n{NEW}# EOF\n")
        );
    }

    #[test]
    fn a_page_without_deprecated_series_is_in_the_text_format() {
        let expected = format!("{KEPT}# HELP b_total Time.\n# TYPE b_total counter\n{NEW}");
        assert_eq!(scrape(Some("x=1&deprecated=false")), expected);
    }
}
