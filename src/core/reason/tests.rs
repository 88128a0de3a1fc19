//! Tests how structured reasons are rendered as sentences, and how they are encoded for storage.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::sentence::{self, TemplateCatalog};
use super::*;
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::state::cbor_codec;
use crate::state::legacy::sentences::FROZEN_TEMPLATES;

const FROZEN_HASH: u64 = 7_244_314_424_480_886_596;

fn refusal() -> Reason {
    let reasons = vec![reason!(no_stop_receipt, holder = "a"), reason!(lease_not_lapsed)];
    reason!(several, reasons)
}

#[test]
fn a_template_takes_numbers_names_lists_and_other_reasons() {
    assert_eq!(
        refusal().to_string(),
        "a has not confirmed that it has stopped; the old primary's lease has not expired"
    );
    assert_eq!(
        reason!(loss, ms = Some(7), bytes = None).recorded(),
        "7 ms and about unknown bytes"
    );
    assert_eq!(
        reason!(not_found, what = "service", name = "a\"b"),
        r#"service "a\"b" does not exist"#
    );
}

#[test]
fn an_unknown_number_has_words_of_its_own() {
    assert_eq!(reason!(loss, ms = Some(7), bytes = None).to_string(), "7 ms and unknown size");
}

#[test]
fn a_count_of_one_takes_the_singular_except_in_the_recorded_sentence() {
    let reason = reason!(move_partial, moved_count = 1_u64, left_count = 2_u64);
    assert_eq!(reason.to_string(), "1 service has moved, 2 stay where they are");
    assert_eq!(reason.recorded(), "1 services have moved, 2 stay where they are");
}

#[test]
fn a_text_is_never_read_as_a_template() {
    assert_eq!(reason!(about, subject = "{why}", why = "{subject"), "{why}: {subject");
}

#[test]
fn a_code_of_a_later_release_shows_its_fields() {
    let later = Reason::received("disk_worn".into(), [("percent".into(), Value::Number(97))]);
    assert_eq!(later.to_string(), "disk_worn (percent: 97)");
}

#[test]
fn a_reworded_reason_keeps_its_stored_bytes_and_its_recorded_sentence() {
    let reason = reason!(needs_operator);
    assert_eq!(reason.to_string(), "an operator must repair it");
    assert_eq!(reason.recorded(), "people have to mend it");
    assert_eq!(cbor_codec::encode(&reason), b"\xa1\x6eneeds_operator\xa0");
    assert_eq!(postcard::to_vec(&reason).unwrap(), b"\x16people have to mend it");
}

#[test]
fn each_code_has_one_frozen_sentence_and_one_of_today() {
    for lists in [&FROZEN_TEMPLATES[..], &[sentence::ENGLISH]] {
        let lines = || lists.iter().copied().flat_map(sentence::parse_templates);
        let all = lists.iter().flat_map(|list| list.lines());
        let line_count = all.filter(|line| !line.is_empty() && !line.starts_with('#')).count();
        assert_eq!(lines().collect::<TemplateCatalog>().len(), line_count);
    }
}

/// Audit chains and older releases rest on these sentences.
#[test]
fn the_frozen_sentences_are_unchanged() {
    let hash = xxhash_rust::xxh3::xxh3_64(FROZEN_TEMPLATES.concat().as_bytes());
    assert_eq!(hash, FROZEN_HASH, "reword a sentence in english.txt instead");
}

#[test]
#[should_panic(expected = "apply reads the sentence")]
fn a_handler_that_reads_a_sentence_is_noticed() {
    let _applying = sentence::guard::ApplyGuard::begin();
    let _ = refusal().to_string();
}

#[test]
fn a_reason_that_nests_too_deeply_keeps_its_sentence_and_can_be_read_back() {
    let deep =
        (0..40).fold(refusal(), |inner, _| reason!(several, reasons = [inner, "x".into()][..]));
    assert_eq!(deep, refusal().recorded().into_owned() + &"; x".repeat(40));
    let (back, _) = cbor_codec::decode::<Reason>(&cbor_codec::encode(&deep)).unwrap();
    assert_eq!(cbor_codec::encode(&back), cbor_codec::encode(&deep));
}

#[test]
fn the_decoder_refuses_endless_nesting() {
    let bytes = b"\xa1\x61c\xa1\x61f".repeat(100_000);
    assert!(cbor_codec::decode::<Reason>(&bytes).is_err());
}

proptest! {
    #[test]
    fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        if let Ok((reason, _)) = cbor_codec::decode::<Reason>(&bytes) {
            let again = cbor_codec::encode(&reason);
            prop_assert_eq!(cbor_codec::decode::<Reason>(&again).unwrap(), (reason, 0));
        }
    }
}

#[test]
fn a_forwarded_rejection_keeps_its_codes_and_an_older_node_reads_its_sentence() {
    let reply = Reply::Rejected(Rejection::Poisoned { why: refusal() });
    let (bytes, of_older_leader) =
        (reply.encode_for_forwarding(), postcard::to_vec(&reply).unwrap());
    let read = Reply::decode_forwarded(&bytes).unwrap();
    assert_eq!(cbor_codec::encode(&read), cbor_codec::encode(&reply));
    assert_eq!(postcard::from_bytes::<Reply>(&bytes).unwrap(), reply);
    assert_eq!(Reply::decode_forwarded(&of_older_leader).unwrap(), reply);
}
