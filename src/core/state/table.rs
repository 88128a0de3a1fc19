//! The generic table type of the replicated state, and the `tables!` macro that declares all
//! tables.
//!
//! The macro generates the code for journaling, rollback, hashing and snapshots from the list in
//! `tables.rs`, so none of that code needs to change when a table is added.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

/// An ordered map from keys to rows. Rows are shared with watchers and snapshots, so a write
/// replaces the whole row instead of modifying it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct RowTable<K, V>(BTreeMap<K, Arc<V>>);

/// A shared row, or `None` if the row does not exist.
pub(super) type OptionalRow<V> = Option<Arc<V>>;

/// The previous values of the rows that one log entry has written to a table.
pub(super) type PreviousRows<K, V> = BTreeMap<K, OptionalRow<V>>;

impl<K: Ord + Clone, V> RowTable<K, V> {
    /// Writes a row, or deletes it if `row` is `None`, and returns the replaced row. The first
    /// write to a key saves its original value in `before` for rollback.
    pub fn write(
        &mut self,
        before: &mut PreviousRows<K, V>,
        key: &K,
        row: Option<V>,
    ) -> OptionalRow<V> {
        let old = self.put(key, row.map(Arc::new));
        if !before.contains_key(key) {
            before.insert(key.clone(), old.clone());
        }
        old
    }

    pub fn roll_back(&mut self, before: PreviousRows<K, V>) {
        for (key, row) in before {
            self.put(&key, row);
        }
    }

    /// Returns the current value of each row that is listed in `before`, or `None` for a deleted
    /// row.
    pub fn written<'a>(
        &'a self,
        before: &'a PreviousRows<K, V>,
    ) -> impl Iterator<Item = (&'a K, Option<&'a V>)> {
        before.keys().map(|key| (key, self.0.get(key).map(Arc::as_ref)))
    }

    fn put(&mut self, key: &K, row: OptionalRow<V>) -> OptionalRow<V> {
        match (row, self.0.get_mut(key)) {
            (None, _) => self.0.remove(key),
            (Some(row), Some(slot)) => Some(std::mem::replace(slot, row)),
            (Some(row), None) => self.0.insert(key.clone(), row),
        }
    }
}

impl<K, V> Default for RowTable<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K, V> Deref for RowTable<K, V> {
    type Target = BTreeMap<K, Arc<V>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for RowTable<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        Self(rows.into_iter().map(|(key, row)| (key, Arc::new(row))).collect())
    }
}

impl<C, K: Encode<C>, V: Encode<C>> Encode<C> for RowTable<K, V> {
    fn encode<W: encode::Write>(
        &self,
        to: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        to.map(self.0.len() as u64)?;
        for (key, row) in &self.0 {
            to.encode_with(key, context)?.encode_with(&**row, context)?;
        }
        Ok(())
    }

    /// Omits an empty table from snapshots, so that a release that adds a table writes the same
    /// bytes until the table is used.
    fn is_nil(&self) -> bool {
        self.0.is_empty()
    }
}

impl<'b, C, K: Decode<'b, C> + Ord, V: Decode<'b, C>> Decode<'b, C> for RowTable<K, V> {
    fn decode(from: &mut Decoder<'b>, context: &mut C) -> Result<Self, decode::Error> {
        from.map_iter_with::<C, K, V>(context)?.collect()
    }

    fn nil() -> Option<Self> {
        Some(Self::default())
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for RowTable<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Declares the tables of the replicated state. Each line gives a table's number, the name of its
/// getter on `ReplicatedState` and `Tables`, the name of its setter on `Transaction`, and its key
/// and row types.
macro_rules! tables {
    ($($(#[$doc:meta])* $number:literal $name:ident, $write:ident: $key:ty => $row:ty;)*) => {
        /// All tables of the replicated state. Handlers get read-only access, and write through a
        /// [`Transaction`].
        #[derive(Clone, Debug, Default, PartialEq, Eq, minicbor::Encode, minicbor::Decode)]
        #[cbor(map)]
        pub(super) struct Tables {
            #[n(0)]
            pub cluster: ClusterRow,
            /// The open sessions. This is a plain map instead of a [`RowTable`], because one entry
            /// of renewals updates thousands of rows in place.
            #[n(4)]
            pub sessions: BTreeMap<SessionId, SessionRow>,
            $(#[n($number)] pub $name: RowTable<$key, $row>,)*
            #[cbor(skip)]
            pub index: TableIndexes,
        }

        /// The previous values of the rows that one log entry has written, for each table.
        #[derive(Debug, Default)]
        pub(super) struct Touched {
            $(pub $name: PreviousRows<$key, $row>,)*
        }

        impl Touched {
            pub fn is_empty(&self) -> bool {
                $(self.$name.is_empty())&&*
            }

            pub fn roll_back(self, tables: &mut Tables) {
                $(tables.$name.roll_back(self.$name);)*
            }

            pub fn hash(&self, tables: &Tables, mixer: &mut RollingHasher) {
                $(for (key, row) in tables.$name.written(&self.$name) {
                    mixer.add_row($number, key, row);
                })*
            }
        }

        impl Tables {
            $(pub fn $name(&self) -> &BTreeMap<$key, Arc<$row>> {
                &self.$name
            })*
        }

        impl ReplicatedState {
            $($(#[$doc])*
            pub fn $name(&self) -> &BTreeMap<$key, Arc<$row>> {
                self.tables.$name()
            })*
        }

        impl Transaction<'_> {
            $(pub fn $write(&mut self, key: &$key, row: Option<$row>) -> OptionalRow<$row> {
                self.write(|tables, touched| (&mut tables.$name, &mut touched.$name), key, row)
            })*
        }
    };
}

pub(super) use tables;
