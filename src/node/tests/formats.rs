//! Checks the messages that coordinators exchange outside Raft against the golden files
//! (docs/internals/formats.md).

use std::fmt::Debug;

use regent_core::command::{IndexedRenewalPromises, IndexedRenewalReports, Renewal};
use regent_core::reply::{RenewalOutcome, Reply};
use regent_formats::Format;
use serde::Serialize;
use serde::de::DeserializeOwned;

fn body<T: Debug + Serialize + DeserializeOwned>(name: &str) {
    let encode = |value: &T| postcard::to_vec(value).unwrap();
    let decode = |bytes: &[u8]| postcard::from_bytes(bytes).map_err(|why| why.to_string());
    Format::<T>::new(env!("CARGO_MANIFEST_DIR"), name, &encode, &decode).check();
}

#[test]
fn what_is_forwarded_is_read_and_written_as_each_release_did() {
    body::<Reply>("forwarded-reply");
    body::<Vec<Renewal>>("forwarded-renewals");
    body::<IndexedRenewalReports>("forwarded-reports");
    body::<IndexedRenewalPromises>("forwarded-promises");
    body::<Vec<RenewalOutcome>>("forwarded-outcomes");
}
