//! The document model for reports on operations, drills and self-tests, which can be rendered as
//! HTML, Markdown or JSON.
//!
//! Names and reasons in a report are untrusted input. A page therefore stores plain text, and each
//! output format escapes it.

mod html;
mod markdown;
#[cfg(test)]
mod tests;

use std::path::Path;

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde::Serialize;
use serde_json::{Value, json};

pub use self::html::STYLE;
use crate::connect::ClusterClient;
use crate::render::{is_terminal_control, text};

/// A complete report, independent of the output format.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReportPage {
    /// The report's title, such as `Failover 77 of orders`.
    pub title: String,
    /// The outcome, in a few words.
    pub status: String,
    /// The colour of the outcome.
    pub tone: StatusColor,
    /// The cluster that the report is about.
    pub origin: ReportOrigin,
    /// Unix time in milliseconds at which the reported event began, or 0 if unknown.
    pub began_at_ms: u64,
    /// A summary of what happened, as complete sentences.
    pub summary: Vec<String>,
    /// The key numbers, shown at the top of the report.
    pub figures: Vec<KeyFigure>,
    /// The detailed sections that follow the summary.
    pub sections: Vec<ReportSection>,
    /// A JSON object with the machine-readable fields of the report.
    #[serde(skip)]
    pub data: Value,
}

/// The status colour of a report element. The adjacent text always conveys the same meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StatusColor {
    /// Neutral.
    #[default]
    Plain,
    /// Succeeded, or met its target.
    Good,
    /// Still in progress, or unknown.
    Warn,
    /// Failed, or missed its target.
    Bad,
}

/// Identifies the cluster that a report is about. The fields are `None` if no coordinator
/// responded.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReportOrigin {
    /// Name of the cluster.
    pub cluster: Option<String>,
    /// The Regent version that the responding coordinator currently runs.
    pub version: Option<String>,
}

impl ReportOrigin {
    /// Requests the cluster name and version from a coordinator. A failure leaves them unknown,
    /// because the report is still useful without them.
    pub async fn fetch(cluster: &ClusterClient) -> Self {
        let status = cluster.call("read the cluster status", method::STATUS, &v1::StatusRequest {});
        let Ok(status) = status.await else { return Self::default() };
        Self { cluster: Some(status.cluster), version: status.node.map(|node| node.version) }
    }
}

/// A key number shown at the top of a report.
#[derive(Clone, Debug, Default, Serialize)]
pub struct KeyFigure {
    /// Name of the measured quantity.
    pub name: String,
    /// The number with its unit, or the reason why it is unavailable.
    pub value: String,
    /// A remark that gives the figure's target or explains its meaning.
    pub note: String,
    /// The colour of the note.
    pub tone: StatusColor,
}

impl KeyFigure {
    /// Creates a figure with a neutral colour.
    pub fn new(name: &str, value: impl Into<String>, note: impl Into<String>) -> Self {
        Self {
            name: name.to_owned(),
            value: value.into(),
            note: note.into(),
            tone: StatusColor::Plain,
        }
    }

    /// Sets the note and colour to show whether the target called `label` was met. `is_met` is
    /// `None` if there is no measurement.
    #[must_use]
    pub fn with_target(self, label: &str, target_ms: Option<u64>, is_met: Option<bool>) -> Self {
        let (note, tone) = match (target_ms.map(format_duration), is_met) {
            (None, _) => (format!("no {label} target is set"), StatusColor::Plain),
            (Some(target), None) => (format!("{label} target {target}"), StatusColor::Plain),
            (Some(target), Some(true)) => {
                (format!("{label} target {target}: met"), StatusColor::Good)
            }
            (Some(target), Some(false)) => {
                (format!("{label} target {target}: missed"), StatusColor::Bad)
            }
        };
        Self { note, tone, ..self }
    }
}

/// A heading and its content.
#[derive(Clone, Debug, Serialize)]
pub struct ReportSection {
    /// The heading. Its lower-case, hyphenated form is also the link anchor.
    pub title: String,
    pub blocks: Vec<ReportBlock>,
}

impl ReportSection {
    pub fn new(title: &str, blocks: impl IntoIterator<Item = ReportBlock>) -> Self {
        Self { title: title.to_owned(), blocks: blocks.into_iter().collect() }
    }
}

/// One content element of a report section, such as a paragraph or a table.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "kind", content = "of", rename_all = "lowercase")]
pub enum ReportBlock {
    /// A paragraph.
    Text(String),
    /// A highlighted paragraph, for a risk or for information that the report lacks.
    Notice(String),
    /// A list of name and value pairs.
    Facts(Vec<(String, String)>),
    /// A table whose rows have equal length. The first row is the header.
    Table(Vec<Vec<String>>),
    /// Events, the oldest first.
    Timeline(Vec<TimelineEvent>),
    /// An SVG element, shown only in HTML. It is not escaped, so the code that builds it must
    /// escape all text inside.
    Picture(String),
}

impl ReportBlock {
    pub fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    /// Creates a list of name and value pairs, omitting pairs whose value is empty.
    pub fn name_value_list<'a>(facts: impl IntoIterator<Item = (&'a str, String)>) -> Self {
        let known = facts.into_iter().filter(|(_, value)| !value.is_empty());
        Self::Facts(known.map(|(name, value)| (name.to_owned(), value)).collect())
    }

    /// Creates a table from a header and rows.
    pub fn table<const N: usize>(
        head: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) -> Self {
        Self::Table([head.map(str::to_owned)].into_iter().chain(rows).map(Vec::from).collect())
    }
}

/// One entry in a report's chronological list of events.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TimelineEvent {
    /// Unix time in milliseconds at which the event began, or 0 if unknown.
    pub at_ms: u64,
    /// Duration in milliseconds, if the event is a phase that has finished.
    pub took_ms: Option<u64>,
    pub name: String,
    /// Description of what happened.
    pub text: String,
    /// The colour of the event's marker.
    pub tone: StatusColor,
}

impl ReportPage {
    /// Renders the report as a self-contained HTML file, with no scripts and no styles other than
    /// `STYLE`.
    pub fn html(&self) -> String {
        html::render(self)
    }

    /// Renders the report as CommonMark with GitHub tables, which is also readable in a terminal.
    pub fn markdown(&self) -> String {
        markdown::render(self)
    }

    /// Renders the report as JSON: the fields of `data` plus the fields common to all reports.
    pub fn json(&self) -> Value {
        let mut all = Value::Object(self.data.as_object().cloned().unwrap_or_default());
        all["title"] = json!(self.title);
        all["summary"] = json!(self.summary.join(" "));
        all["cluster"] = json!(self.origin.cluster);
        all["regent_version"] = json!(self.origin.version);
        all["began_at_ms"] = json!((self.began_at_ms > 0).then_some(self.began_at_ms));
        all
    }

    /// Renders the report as HTML if the file name ends in `.html` or `.htm`, and as Markdown
    /// otherwise.
    pub fn render_for_file(&self, file: &Path) -> String {
        let ending = file.extension().unwrap_or_default().to_ascii_lowercase();
        if ending == "html" || ending == "htm" { self.html() } else { self.markdown() }
    }

    fn byline(&self) -> String {
        let ReportOrigin { cluster, version } = &self.origin;
        let [cluster, version] = [cluster, version].map(|it| it.as_deref().unwrap_or("unknown"));
        format!("Cluster {cluster} · Regent {version} · {}", format_date_time(self.began_at_ms))
    }
}

/// Formats a duration. Below one minute it keeps the milliseconds, because they can decide whether
/// a target is met.
pub fn format_duration(ms: u64) -> String {
    match ms / 1_000 {
        0 => format!("{ms} ms"),
        1..60 => format!("{} s", ms as f64 / 1_000.0),
        s @ 60..3_600 => format!("{} min {} s", s / 60, s % 60),
        s => format!("{} h {} min", s / 3_600, s / 60 % 60),
    }
}

/// Formats a number with a singular or plural noun: `1 row`, `2 rows`.
pub fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a Unix time in milliseconds as a UTC date and time, to the second. 0 is shown as
/// unknown.
pub fn format_date_time(at_ms: u64) -> String {
    format_timestamp(at_ms, "%F %T UTC")
}

/// Formats a UTC time with milliseconds, adding the date only if it differs from that of
/// `began_at_ms`. 0 is shown as unknown.
pub fn format_event_time(at_ms: u64, began_at_ms: u64) -> String {
    const DAY_MS: u64 = 86_400_000;
    format_timestamp(
        at_ms,
        if at_ms / DAY_MS == began_at_ms / DAY_MS { "%T%.3f" } else { "%F %T%.3f" },
    )
}

fn format_timestamp(at_ms: u64, format: &str) -> String {
    match i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()) {
        _ if at_ms == 0 => "time unknown".to_owned(),
        Some(at) => at.strftime(format).to_string(),
        None => text::timestamp(at_ms),
    }
}

/// Escapes characters that break a line, control a terminal or reorder text, for example as `\n` or
/// `\u{202e}`.
fn escape_control_chars(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_terminal_control(c) || "\u{61c}\u{200e}\u{200f}\u{2028}\u{2029}".contains(c) {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown
}
