//! Finds the known word that is closest to an unknown one, for "did you mean" hints.

/// Returns the known word that is closest to `word`, if the difference looks like a typo: at most a
/// third of the letters. Swapping two adjacent letters counts as one difference.
pub fn closest_known_word<'a>(
    word: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let word = word.to_lowercase();
    known
        .into_iter()
        .map(|candidate| (strsim::osa_distance(&word, &candidate.to_lowercase()), candidate))
        .min_by_key(|(distance, _)| *distance)
        .filter(|(distance, candidate)| *distance <= candidate.len().max(word.len()).div_ceil(3))
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_of_the_finger_finds_its_word_and_a_strange_word_finds_none() {
        let known = ["instances", "policy", "description", "ttl_ms", "engine"];
        assert_eq!(closest_known_word("instnaces", known), Some("instances"));
        assert_eq!(closest_known_word("polcy", known), Some("policy"));
        assert_eq!(closest_known_word("ttl", known), None);
        assert_eq!(closest_known_word("TTL_MS", known), Some("ttl_ms"));
        assert_eq!(closest_known_word("banana", known), None);
    }
}
