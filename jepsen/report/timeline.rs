//! Renders a run as an SVG timeline of faults, the Raft leader, instances, writes and routes. The
//! image needs no style sheet. It also works on dark backgrounds, because text inherits the page's
//! colour and greys are translucent.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use regent_checkers::{Epoch, Op, Workload};

use crate::page::escaped;
use crate::records::{Files, Seen, Sighting};
use crate::verdict::{Verdict, seconds};

/// Writes are counted in steps of this length. A step is at least one pixel wide.
const STEP_NS: u64 = 100_000_000;
/// A short run is stretched to this many pixels.
const LEAST_WIDTH: u64 = 680;
const PALE: &str = "#8883";
const TRACK_HEIGHT: u64 = 18;
/// Consumers of routes ask more often than this, so a longer gap is one without answers.
const ANSWER_NS: u64 = 1_500_000_000;
/// Colours that people with each common kind of colour blindness tell apart. None is the red of a violation.
/// Dark and light ones alternate.
const COLOURS: [&str; 6] = ["#4477aa", "#ccbb44", "#228833", "#66ccee", "#aa3377", "#ee9944"];

/// The epoch as the verbs show it, for histories that record PostgreSQL's timeline N as the epoch `0.N`.
pub type EpochNames = BTreeMap<Epoch, String>;

struct Picture {
    svg: String,
    y: u64,
    end_ns: u64,
    ns_per_pixel: u64,
    /// Where the time axis begins, after the names of the lanes.
    left: u64,
    /// Where the rightmost label ends.
    right: u64,
    /// The instances, for the colours of routes.
    instances: Vec<String>,
}

/// The pixels that a text needs, with a margin.
fn text_width(text: &str) -> u64 {
    7 * text.chars().count() as u64 + 4
}

impl Picture {
    const fn x(&self, ns: u64) -> u64 {
        self.left + ns / self.ns_per_pixel
    }

    fn label(&mut self, x: u64, fill: &str, text: &str) {
        self.right = self.right.max(x + text_width(text));
        let (x, y, text) = (x + 3, self.y + 11, escaped(text));
        let _ = write!(
            self.svg,
            r#"<text x="{x}" y="{y}" fill="{fill}" pointer-events="none">{text}</text>"#
        );
    }

    fn track(&mut self, label: &str) {
        self.y += TRACK_HEIGHT;
        self.label(1, "currentColor", label);
    }

    fn heading(&mut self, text: &str) {
        self.y += TRACK_HEIGHT + 6;
        let _ =
            write!(self.svg, r#"<text x="4" y="{}" font-weight="bold">{text}</text>"#, self.y + 12);
    }

    /// A bar of the present lane, with `label` in it if all of that fits.
    fn bar(&mut self, (from_ns, to_ns): (u64, u64), fill: &str, label: &str, tip: &str) {
        let (left, y) = (self.x(from_ns), self.y);
        let width = self.x(to_ns).saturating_sub(left).max(1);
        let tip = escaped(&format!("{} to {} s: {tip}", seconds(from_ns), seconds(to_ns)));
        let _ = write!(
            self.svg,
            r#"<rect x="{left}" y="{y}" width="{width}" height="15" fill="{fill}">
<title>{tip}</title></rect>"#
        );
        if !label.is_empty() && text_width(label) <= width {
            let is_light = COLOURS.iter().skip(1).step_by(2).any(|light| *light == fill);
            self.label(left, if is_light { "#000" } else { "#fff" }, label);
        }
    }

    fn faults(&mut self, files: &Files) {
        self.heading("faults (pale: no evidence)");
        let mut left: Vec<_> = files.hits.iter().collect();
        left.sort_by_key(|hit| hit.planned_ns);
        while !left.is_empty() {
            self.track("");
            let mut free_ns = 0;
            left.retain(|hit| {
                if hit.planned_ns < free_ns {
                    return true;
                }
                free_ns = hit.ended_ns + text_width(&hit.what) * self.ns_per_pixel;
                self.label(self.x(hit.ended_ns), "currentColor", &hit.what);
                let tip = format!("{}: {}{}", hit.what, hit.evidence, hit.missed);
                self.bar((hit.planned_ns, hit.ended_ns), PALE, "", &tip);
                if !hit.evidence.is_empty() {
                    self.bar((hit.begun_ns, hit.ended_ns), "#778", "", &tip);
                }
                false
            });
        }
    }

    /// Each state of a subject, with its span.
    fn states<'a>(
        &self,
        files: &'a Files,
        what: Seen,
        subject: &str,
    ) -> Vec<((u64, u64), &'a str)> {
        let of = |it: &&Sighting| it.what == what && it.subject == subject;
        let all: Vec<_> = files.sightings.iter().filter(of).collect();
        let ends = all.iter().skip(1).map(|it| it.time).chain([self.end_ns]);
        all.iter().zip(ends).map(|(it, end)| ((it.time, end), it.state.as_str())).collect()
    }

    fn cluster(&mut self, files: &Files) {
        self.heading("nodes");
        self.track("leader");
        for (span, node) in self.states(files, Seen::Leader, "") {
            if let Ok(id @ 1..) = node.parse::<usize>() {
                self.bar(span, COLOURS[id % COLOURS.len()], node, &format!("node {node} leads"));
            }
        }
        self.track("decisions");
        for it in files.sightings.iter().filter(|it| it.what == Seen::Operation) {
            self.bar((it.time, it.time + 3 * STEP_NS), "currentColor", "", &it.state);
        }
        if files.sightings.iter().any(|it| it.what == Seen::Pause) {
            self.track("the suite paused");
        }
        for it in files.sightings.iter().filter(|it| it.what == Seen::Pause) {
            let long_ns = it.state.parse::<u64>().unwrap_or(0) * 1_000_000;
            self.bar(
                (it.time.saturating_sub(long_ns), it.time),
                "currentColor",
                "",
                "no processor time",
            );
        }
    }

    fn instances(&mut self, files: &Files, names: &EpochNames) {
        self.heading(
            "instances (colour: the epoch that acknowledges; hatched: down or in recovery)",
        );
        let epochs: BTreeSet<_> = files.acknowledged(Workload::Append).map(|op| op.epoch).collect();
        for instance in self.instances.clone() {
            self.track(&instance);
            for (span, role) in self.states(files, Seen::Instance, &instance) {
                let fill = if matches!(role, "primary" | "standby") { PALE } else { "url(#down)" };
                self.bar(span, fill, "", role);
            }
            let own = files.acknowledged(Workload::Append).filter(|op| op.at == instance);
            let first = files.acknowledged(Workload::Append).find(|op| op.at == instance);
            let own = own.filter(|op| first.is_some_and(|first| first.scope == op.scope));
            for (span, epoch) in stretches(own, 3 * STEP_NS, |op| op.epoch) {
                let colour = COLOURS[epochs.range(..epoch).count() % COLOURS.len()];
                let epoch = epoch.unwrap_or_default();
                let (word, text) = match (names.get(&epoch), epoch) {
                    (Some(name), _) => ("epoch ", name.clone()),
                    (None, Epoch(0, timeline)) => ("", format!("timeline {timeline}")),
                    (None, _) => ("epoch ", epoch.to_string()),
                };
                self.bar(span, colour, &text, &format!("acknowledges under {word}{text}"));
            }
        }
    }

    fn writes(&mut self, files: &Files) {
        self.heading("acknowledged operations per 100 ms");
        let mut tracks: BTreeMap<&str, BTreeMap<u64, u64>> = BTreeMap::new();
        for workload in [Workload::Append, Workload::Bank, Workload::Election, Workload::Lease] {
            for op in files.acknowledged(workload) {
                let has_paths = matches!(workload, Workload::Append | Workload::Bank);
                let track = tracks.entry(if has_paths { &op.path } else { workload.name() });
                *track.or_default().entry(self.x(op.time / STEP_NS * STEP_NS)).or_default() += 1;
            }
        }
        for (name, steps) in tracks {
            self.track(name);
            let most = steps.values().copied().max().unwrap_or(1);
            let line = |(x, count): (&u64, &u64)| {
                format!("M{x} {}v-{}", self.y + 15, 1 + 14 * count / most)
            };
            let width = STEP_NS.div_ceil(self.ns_per_pixel);
            let lines: String = steps.iter().map(line).collect();
            let _ = write!(
                self.svg,
                r##"<path d="{lines}" stroke="#4477aa" stroke-width="{width}">
<title>most: {most}</title></path>"##
            );
        }
    }

    fn routes(&mut self, files: &Files) {
        self.heading("the primary that each router names");
        let paths: BTreeSet<_> = files.acknowledged(Workload::Routes).map(|op| &op.path).collect();
        for path in paths {
            self.track(path);
            let own = files.acknowledged(Workload::Routes).filter(|op| op.path == *path);
            for (span, primary) in stretches(own, ANSWER_NS, |op| op.value["primary"].as_str()) {
                let at = self.instances.iter().position(|one| Some(one.as_str()) == primary);
                let fill = at.map_or(PALE, |at| COLOURS[at % COLOURS.len()]);
                self.bar(span, fill, primary.unwrap_or_default(), primary.unwrap_or("none"));
            }
        }
    }
}

/// The spans in which operations with the same key follow each other within `gap_ns`.
fn stretches<'a, K: PartialEq>(
    ops: impl Iterator<Item = &'a Op>,
    gap_ns: u64,
    key: impl Fn(&'a Op) -> K,
) -> Vec<((u64, u64), K)> {
    let mut all: Vec<((u64, u64), K)> = Vec::new();
    for op in ops {
        match all.last_mut() {
            Some(((_, end), last)) if *last == key(op) && op.time <= *end + gap_ns => {
                *end = op.time
            }
            _ => all.push(((op.time, op.time), key(op))),
        }
    }
    all
}

/// The whole picture.
pub fn svg(files: &Files, verdict: &Verdict, epochs: &EpochNames) -> String {
    let instances = files.sightings.iter().filter(|it| it.what == Seen::Instance);
    let instances: BTreeSet<_> = instances.map(|it| it.subject.clone()).collect();
    let (end_ns, instances) = (files.run.ended_ns, Vec::from_iter(instances));
    let names = files.histories.values().flatten().map(|op| &op.path).chain(&instances);
    let left = names.map(|name| text_width(name)).fold(120, u64::max);
    let ns_per_pixel = (end_ns / LEAST_WIDTH).clamp(STEP_NS / 10, STEP_NS);
    let mut picture =
        Picture { svg: String::new(), y: 0, end_ns, ns_per_pixel, left, right: 0, instances };
    picture.faults(files);
    picture.cluster(files);
    if !picture.instances.is_empty() {
        picture.instances(files, epochs);
    }
    picture.writes(files);
    if files.histories.contains_key(&Workload::Routes) {
        picture.routes(files);
    }
    let (width, height) =
        (picture.x(end_ns).max(picture.right).max(LEAST_WIDTH) + 40, picture.y + 2 * TRACK_HEIGHT);
    let mut svg = format!(
        r##"<svg width="{width}" height="{height}" viewBox="0 0 {width} {height}"
font-size="11" fill="currentColor"><pattern id="down" width="4" height="4"
patternUnits="userSpaceOnUse"><path d="M0 4L4 0" stroke="#999"/></pattern>"##
    );
    for second in (0..=end_ns / 1_000_000_000).step_by(10) {
        let x = picture.x(second * 1_000_000_000);
        let _ = write!(
            svg,
            r##"<path d="M{x} 14V{height}" stroke="{PALE}"/><text x="{x}" y="11">{second} s</text>"##
        );
    }
    svg += &picture.svg;
    for (number, (_, finding)) in verdict.findings().enumerate() {
        let (x, text) = (picture.x(finding.time), escaped(&finding.text));
        let _ = write!(
            svg,
            r##"<a href="#violation-{number}"><path d="M{x} 14V{height}" stroke="#e00" stroke-width="3">
<title>{text}</title></path></a>"##
        );
    }
    svg + "</svg>"
}
