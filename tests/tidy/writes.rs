//! Checks that no command sends a write with a function for reads. Such a command would not warn
//! that its change may have been applied when the connection breaks.

/// The names of all RPCs that change nothing begin with one of these words.
const READS: [&str; 13] = [
    "AUDIT_HEAD",
    "CAN",
    "CHECK",
    "EXPLAIN",
    "GET",
    "LEADER",
    "LIST",
    "PLAN",
    "PREVIEW",
    "RESOLVE",
    "SHOW",
    "SIMULATE",
    "STATUS",
];

fn is_read(method: &str) -> bool {
    let begins_with = |word: &&str| {
        method.strip_prefix(word).is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
    };
    READS.iter().any(begins_with)
}

#[test]
fn commands_send_only_reads_as_reads() {
    let (mut checked_count, mut found) = (0, Vec::new());
    for source in super::sources().iter().filter(|source| source.path.starts_with("src/cli")) {
        for call in source.text.split(".call(").skip(1) {
            let statement = call.split(';').next().unwrap_or_default();
            let Some((_, rest)) = statement.split_once(" method::") else { continue };
            let method = rest.split([',', '.']).next().unwrap_or_default();
            checked_count += 1;
            if !is_read(method) {
                found.push(format!("{}: {method}", source.path));
            }
        }
    }
    assert!(checked_count > 30, "only {checked_count} calls were found");
    super::report("writes that must use `call_write` or `call_once`", &found);
}
