//! The pages that a record adds to its key, and their place in the record's encoding.
//!
//! A record is encoded as its stamp, its contents and its deduplication table. A record with
//! [`RecordPages`] wraps the contents in one further variant, so records without pages have the
//! bytes that older versions read.

use super::{Datum, Record, Value, ballot::Stamp};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        self, DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess,
        value::EnumAccessDeserializer,
    },
};
use simpledynamo_data::value::{
    page::{PageName, PageStamp},
    root::NewPages,
};
use std::{fmt, sync::Arc};

/// The index of the variant that wraps the contents. [`Datum`] must never get a variant with it.
pub const WITH_PAGES: u8 = 127;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecordPages {
    /// The record that this one was built on. A replica that had all pages of that record has all
    /// pages of this one.
    pub previous: Stamp,
    pub new: NewPages,
}

impl From<Stamp> for PageStamp {
    fn from(Stamp { ballot, version }: Stamp) -> PageStamp {
        PageStamp { round: ballot.round, node: ballot.node.0, version }
    }
}

impl Record {
    #[must_use]
    pub fn new_pages(&self) -> &[(PageName, Value)] {
        self.pages.as_ref().map_or(&[], |pages| &pages.new)
    }

    #[must_use]
    pub fn new_page_bytes(&self) -> usize {
        self.new_pages().iter().map(|(_, page)| page.len()).sum()
    }

    /// A copy for a reader, which needs no new pages.
    #[must_use]
    pub fn without_new_pages(&self) -> Record {
        let mut record = self.clone();
        if !self.new_pages().is_empty() {
            record.pages = Some(Arc::new(RecordPages { previous: self.stamp, new: Vec::new() }));
        }
        record
    }

    /// Whether a replica that replaces `stored` by this record misses no page by that.
    #[must_use]
    pub fn follows(&self, stored: Option<&Record>) -> bool {
        let Some(pages) = &self.pages else { return true };
        let is_written_back = |old: &Record| old.pages == self.pages && old.datum == self.datum;
        pages.previous == stored.map_or_else(Stamp::default, |stored| stored.stamp)
            || stored.is_some_and(is_written_back)
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Record { stamp, datum, dedup, pages } = self;
        match pages {
            None => (stamp, datum, dedup).serialize(serializer),
            Some(pages) => (stamp, WITH_PAGES, pages, datum, dedup).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Record, D::Error> {
        let (stamp, Contents(pages, datum), dedup) = Deserialize::deserialize(deserializer)?;
        Ok(Record { stamp, datum, dedup, pages })
    }
}

/// A [`Datum`], or the variant that wraps one.
struct Contents(Option<Arc<RecordPages>>, Datum);

impl<'de> Deserialize<'de> for Contents {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Contents, D::Error> {
        deserializer.deserialize_enum("Datum", &[], ContentsVisitor)
    }
}

struct ContentsVisitor;

impl<'de> de::Visitor<'de> for ContentsVisitor {
    type Value = Contents;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the contents of a record")
    }

    fn visit_enum<A: EnumAccess<'de>>(self, data: A) -> Result<Contents, A::Error> {
        let (index, fields) = data.variant::<u32>()?;
        if index == u32::from(WITH_PAGES) {
            return fields.newtype_variant().map(|(pages, datum)| Contents(Some(pages), datum));
        }
        let datum = Datum::deserialize(EnumAccessDeserializer::new(KnownVariant(index, fields)))?;
        Ok(Contents(None, datum))
    }
}

/// An enum whose variant index has been read already.
struct KnownVariant<A>(u32, A);

impl<'de, A: VariantAccess<'de>> EnumAccess<'de> for KnownVariant<A> {
    type Error = A::Error;
    type Variant = A;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, A), A::Error> {
        Ok((seed.deserialize(self.0.into_deserializer())?, self.1))
    }
}
