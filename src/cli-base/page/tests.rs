//! Tests that each output format escapes text in every part of a page, so that text is never
//! interpreted as markup.

use super::*;

const MARKUP: &str =
    "<script>\"'</style> a|b\n# *c* _d_ `e` [f](g) &lt; \u{202e}\u{1b}\0 {{ 7*7 }}";

fn filled_with(text: &str) -> ReportPage {
    let own = || text.to_owned();
    let event = TimelineEvent {
        at_ms: 1,
        took_ms: Some(0),
        name: own(),
        text: own(),
        tone: StatusColor::Bad,
    };
    let blocks = [
        ReportBlock::Text(own()),
        ReportBlock::Notice(own()),
        ReportBlock::name_value_list([(text, own())]),
        ReportBlock::table([text], [[own()]]),
        ReportBlock::Timeline(vec![event, TimelineEvent::default()]),
        ReportBlock::Picture("<svg></svg>".to_owned()),
    ];
    ReportPage {
        title: own(),
        status: own(),
        origin: ReportOrigin { cluster: Some(own()), version: Some(own()) },
        summary: vec![own()],
        figures: vec![KeyFigure::new(text, text, text)],
        sections: vec![ReportSection::new(text, blocks)],
        ..ReportPage::default()
    }
}

#[test]
fn markup_adds_no_tag_attribute_or_control_character_to_html() {
    let marks = |text: &str| {
        filled_with(text).html().replace(|c| !("<>\"'".contains(c) || is_terminal_control(c)), "")
    };
    assert_eq!(marks(MARKUP), marks(&"x".repeat(MARKUP.len())));
    assert!(filled_with(MARKUP).html().contains(r"&amp;lt; \u{202e}\u{1b}\u{0} {{ 7*7 }}"));
}

#[test]
fn html_has_one_style_and_loads_nothing() {
    let html = filled_with("x").html();
    assert!(html.contains(&format!("<style>{STYLE}</style>")) && html.contains("<svg></svg>"));
    assert_eq!(html.matches("<style").count(), 1);
    for banned in ["<script", "style=", "src=", "href=", "url(", "@import"] {
        assert!(!html.contains(banned), "{banned}");
    }
}

#[test]
fn markup_is_escaped_in_every_place_of_markdown() {
    let escaped = concat!(
        r#"\<script>"'\</style> a\|b\\n\# \*c\* \_d\_ \`e\` \[f](g) \&lt; "#,
        r"\\u{202e}\\u{1b}\\u{0} {{ 7\*7 }}"
    );
    let plain = "x".repeat(escaped.len());
    let expected = filled_with(&plain).markdown().replace(&plain, escaped);
    assert_eq!(filled_with(MARKUP).markdown(), expected);
}

#[test]
fn a_paragraph_becomes_no_list_quote_or_code() {
    let cases = [("- a", r"\- a"), ("12. a", r"12\. a"), ("    > a", r"\> a"), ("3 a_b", "3 a_b")];
    for (text, line) in cases {
        assert_eq!(filled_with(text).markdown().lines().nth(2), Some(line));
    }
}

#[test]
fn the_ending_of_a_file_chooses_the_format() {
    let is_html = |name| filled_with("x").render_for_file(Path::new(name)).starts_with("<!doctype");
    assert_eq!(["a.html", "a.HTM", "a.md", "html"].map(is_html), [true, true, false, false]);
}

#[test]
fn times_keep_their_milliseconds_and_name_another_day() {
    assert_eq!(
        [999, 10_000, 10_001, 134_000].map(format_duration),
        ["999 ms", "10 s", "10.001 s", "2 min 14 s"]
    );
    assert_eq!(format_event_time(1_800_000_000_120, 1_800_000_000_000), "08:00:00.120");
    assert_eq!(format_event_time(1_800_000_000_000, 1), "2027-01-15 08:00:00.000");
    assert_eq!(format_event_time(0, 0), "time unknown");
}
