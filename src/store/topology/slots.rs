//! Redis Cluster hash slots.

use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::LazyLock;

pub(crate) type SlotRange = RangeInclusive<u16>;

const COUNT: u16 = 16384;
pub(crate) const ALL: SlotRange = 0..=COUNT - 1;

/// The slot of a key: the checksum of its hash tag, or of the whole key if it has none.
pub(crate) fn slot_of(key: &str) -> u16 {
    let tag = key
        .split_once('{')
        .and_then(|(_, rest)| Some(rest.split_once('}')?.0))
        .filter(|tag| !tag.is_empty());
    crc16::State::<crc16::XMODEM>::calculate(tag.unwrap_or(key).as_bytes()) % COUNT
}

/// The lowest number that, as a hash tag, selects this slot.
pub(in crate::store) fn tag_for(slot: u16) -> u32 {
    /// The numbers below this cover every slot.
    const LIMIT: u32 = 110_000;
    static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
        let mut tags = vec![0; COUNT.into()];
        for tag in (0..LIMIT).rev() {
            tags[usize::from(slot_of(&tag.to_string()))] = tag;
        }
        tags
    });
    TAGS[usize::from(slot)]
}

/// A set of slots, as sorted ranges to keep page tokens small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotSet(Vec<SlotRange>);

impl SlotSet {
    pub(super) fn matching(condition: impl Fn(u16) -> bool) -> Self {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for slot in ALL.filter(|slot| condition(*slot)) {
            match ranges.last_mut() {
                Some(last) if last.end() + 1 == slot => *last = *last.start()..=slot,
                _ => ranges.push(slot..=slot),
            }
        }
        Self(ranges)
    }

    pub(super) fn contains(&self, slot: u16) -> bool {
        let index = self.0.partition_point(|range| *range.end() < slot);
        self.0.get(index).is_some_and(|range| range.contains(&slot))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.0 == [ALL]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_follow_the_cluster_specification() {
        assert_eq!(slot_of("123456789"), 0x31C3);
        assert_eq!(slot_of("a{123456789}{b}"), 0x31C3);
        assert_ne!(slot_of("a{}{123456789}"), 0x31C3);
    }

    #[test]
    fn every_slot_has_a_tag() {
        for slot in ALL {
            assert_eq!(slot_of(&format!("a{{{}}}", tag_for(slot))), slot);
        }
    }
}
