//! The page of a report, as HTML, Markdown or JSON. Operations, drills and selftests share it.
//!
//! Names and reasons come from other people. So a page holds plain text, and each format escapes it.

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

/// One report.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReportPage {
    /// Its subject: `Failover 77 of orders`.
    pub title: String,
    /// The outcome, in a few words.
    pub status: String,
    /// The colour of the outcome.
    pub tone: StatusColor,
    /// The cluster that it is about.
    pub origin: ReportOrigin,
    /// When its subject began; 0: unknown.
    pub began_at_ms: u64,
    /// What happened, in whole sentences.
    pub summary: Vec<String>,
    /// The few numbers that readers look for.
    pub figures: Vec<KeyFigure>,
    /// The details.
    pub sections: Vec<ReportSection>,
    /// An object with the fields for programs.
    #[serde(skip)]
    pub data: Value,
}

/// A colour. The text beside it always says the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StatusColor {
    /// No judgement.
    #[default]
    Plain,
    /// As it should be.
    Good,
    /// Open or unknown.
    Warn,
    /// Failed or missed.
    Bad,
}

/// The cluster of a report. `None`: no node has said it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReportOrigin {
    /// Its name.
    pub cluster: Option<String>,
    /// The version that the answering node runs now.
    pub version: Option<String>,
}

impl ReportOrigin {
    /// Asks a node. A report is of use without the answer, so a failure is no error.
    pub async fn fetch(cluster: &ClusterClient) -> Self {
        let status = cluster.call("read the cluster status", method::STATUS, &v1::StatusRequest {});
        let Ok(status) = status.await else { return Self::default() };
        Self { cluster: Some(status.cluster), version: status.node.map(|node| node.version) }
    }
}

/// One headline number.
#[derive(Clone, Debug, Default, Serialize)]
pub struct KeyFigure {
    /// What is measured.
    pub name: String,
    /// The number with its unit, or why there is none.
    pub value: String,
    /// Its target, or its meaning.
    pub note: String,
    /// The colour of the note.
    pub tone: StatusColor,
}

impl KeyFigure {
    /// A figure without a judgement.
    pub fn new(name: &str, value: impl Into<String>, note: impl Into<String>) -> Self {
        Self {
            name: name.to_owned(),
            value: value.into(),
            note: note.into(),
            tone: StatusColor::Plain,
        }
    }

    /// Makes the note say whether the target `label` is met. `is_met` is `None` without a measurement.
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
    /// The heading. In lower case and with hyphens, it is the anchor too.
    pub title: String,
    /// The content.
    pub blocks: Vec<ReportBlock>,
}

impl ReportSection {
    /// A section of these blocks.
    pub fn new(title: &str, blocks: impl IntoIterator<Item = ReportBlock>) -> Self {
        Self { title: title.to_owned(), blocks: blocks.into_iter().collect() }
    }
}

/// A part of a section.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "kind", content = "of", rename_all = "lowercase")]
pub enum ReportBlock {
    /// A paragraph.
    Text(String),
    /// A paragraph that stands out: a risk, or something that the report lacks.
    Notice(String),
    /// Names with their values.
    Facts(Vec<(String, String)>),
    /// Rows of equal length. The first one is the head.
    Table(Vec<Vec<String>>),
    /// Events, the oldest first.
    Timeline(Vec<TimelineEvent>),
    /// An SVG element, only for HTML. It is not escaped, so its maker must escape each text in it.
    Picture(String),
}

impl ReportBlock {
    /// A paragraph.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    /// The facts that have a value.
    pub fn facts<'a>(facts: impl IntoIterator<Item = (&'a str, String)>) -> Self {
        let known = facts.into_iter().filter(|(_, value)| !value.is_empty());
        Self::Facts(known.map(|(name, value)| (name.to_owned(), value)).collect())
    }

    /// A table.
    pub fn table<const N: usize>(
        head: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) -> Self {
        Self::Table([head.map(str::to_owned)].into_iter().chain(rows).map(Vec::from).collect())
    }
}

/// One line of a timeline.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TimelineEvent {
    /// When it began; 0: unknown.
    pub at_ms: u64,
    /// The length of a stage that is over.
    pub took_ms: Option<u64>,
    /// Its name.
    pub name: String,
    /// What happened.
    pub text: String,
    /// The colour of its mark.
    pub tone: StatusColor,
}

impl ReportPage {
    /// One file that loads nothing. It has no script, and no style but [`STYLE`].
    pub fn html(&self) -> String {
        html::render(self)
    }

    /// CommonMark with GitHub's tables. It reads well in a terminal too.
    pub fn markdown(&self) -> String {
        markdown::render(self)
    }

    /// The fields of `data`, and those that all pages have.
    pub fn json(&self) -> Value {
        let mut all = Value::Object(self.data.as_object().cloned().unwrap_or_default());
        all["title"] = json!(self.title);
        all["summary"] = json!(self.summary.join(" "));
        all["cluster"] = json!(self.origin.cluster);
        all["regent_version"] = json!(self.origin.version);
        all["began_at_ms"] = json!((self.began_at_ms > 0).then_some(self.began_at_ms));
        all
    }

    /// HTML for a name that ends in `.html` or `.htm`, and Markdown for any other.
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

/// A length of time. It keeps its milliseconds below a minute, where they can decide about a target.
pub fn format_duration(ms: u64) -> String {
    match ms / 1_000 {
        0 => format!("{ms} ms"),
        1..60 => format!("{} s", ms as f64 / 1_000.0),
        s @ 60..3_600 => format!("{} min {} s", s / 60, s % 60),
        s => format!("{} h {} min", s / 3_600, s / 60 % 60),
    }
}

/// A number with its noun: `1 row`, `2 rows`.
pub fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Day and second in UTC. 0 is unknown.
pub fn format_date_time(at_ms: u64) -> String {
    format_timestamp(at_ms, "%F %T UTC")
}

/// The millisecond in UTC, with its day unless that is the day of `began_at_ms`. 0 is unknown.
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

/// Writes out the characters that break a line, steer a terminal or reorder text: `\n`, `\u{202e}`.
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
