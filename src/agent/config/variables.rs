//! Parses and validates the environment variables that the agent's configuration sets for the
//! server.

use std::collections::BTreeMap;

use serde::Deserialize;

/// Limit on the total size of the configured variables, so that they fit in the fencer's start
/// command.
const MAX_VARIABLES_BYTES: usize = 8 << 10;

pub(super) fn deserialize_variables<
    'de,
    D: serde::Deserializer<'de>,
    T: FromIterator<(String, String)>,
>(
    from: D,
) -> Result<T, D::Error> {
    let all = BTreeMap::<String, String>::deserialize(from)?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let wrong = |why: String| Err(serde::de::Error::custom(why));
    if let Some((name, _)) = all
        .iter()
        .find(|(name, it)| name.is_empty() || !name.chars().all(is_plain) || it.contains('\0'))
    {
        return wrong(format!("{name:?} is not a valid variable name: use letters, digits and _"));
    }
    if all.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > MAX_VARIABLES_BYTES
    {
        return wrong(format!("the variables exceed the limit of {MAX_VARIABLES_BYTES} bytes"));
    }
    Ok(all.into_iter().collect())
}
