//! The libraries that a start or a login loads. PostgreSQL's own program tries them, in an empty directory.

use regent_core::spec::Parameters;

use super::trial_start;
use crate::error::DiskError;
use crate::postgres::options::Options;
use crate::postgres::programs::Programs;

pub(crate) const AT_START: &str = "shared_preload_libraries";
pub(crate) const AT_LOGIN: [&str; 2] = ["session_preload_libraries", LOCAL];
const LOCAL: &str = "local_preload_libraries";
/// How PostgreSQL says that a file is missing or of another version. Other faults may be those of the try.
const FAULTS: [&str; 3] =
    ["could not access file", "could not load library", "incompatible library"];

/// Why the server cannot load `list`, the value of the setting `key`. `asked` are the site's settings.
pub(crate) async fn fault(
    (options, programs): (&Options, &Programs),
    asked: &Parameters,
    (key, list): (&str, &str),
) -> Result<Option<String>, DiskError> {
    let names =
        list.split(',').map(|name| name.trim().trim_matches('"')).filter(|it| !it.is_empty());
    let place = |name: &str| match key == LOCAL && !name.contains('/') {
        true => format!("\"$libdir/plugins/{name}\""),
        false => format!("\"{name}\""),
    };
    let names: Vec<_> = names.filter(|name| *name != "plpgsql").map(place).collect();
    if names.is_empty() {
        return Ok(None);
    }
    let mut tried = Parameters::from([(AT_START.to_owned(), names.join(","))]);
    tried.extend(
        asked.get_key_value("dynamic_library_path").map(|(key, it)| (key.clone(), it.clone())),
    );
    let why = trial_start::starts(options, programs, &tried).await?.err();
    Ok(why
        .filter(|why| FAULTS.iter().any(|it| why.contains(it)))
        .map(|why| format!("{key}: {why}")))
}

/// Why a start would fail for its libraries.
pub(crate) async fn fault_of_start(
    options: &Options,
    programs: &Programs,
) -> Result<Option<String>, DiskError> {
    let own = options.clone();
    let asked =
        crate::postgres::task::beside(move || crate::postgres::config::alter_system::asked(&own))
            .await?;
    let list = asked.get(AT_START).map_or("", String::as_str);
    fault((options, programs), &asked, (AT_START, list)).await
}
