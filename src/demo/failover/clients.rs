//! The producer and the consumer group of the failover demo. They act on a broker directly, and
//! remember what they have written and read.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::bench::plain_message;
use crate::demo::testbed::{STREAM, TOPIC};
use crate::loopback::{Control, ControlError};
use crate::os::clock;

pub(super) const PARTITIONS: u32 = 4;
const GROUP: (&str, &str, &str) = (STREAM, TOPIC, "billing");
/// Messages of one batch. A crash loses whole batches.
const BATCH: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct Clients {
    /// Ids count from 1.
    last_id: u128,
    consumed: BTreeSet<u128>,
    pub repeats: u64,
}

impl Clients {
    /// Writes `count` messages to each partition.
    pub fn produce(&mut self, broker: &Control, count: u64) -> Result<(), ControlError> {
        for partition in (0..count / BATCH).flat_map(|_| 0..PARTITIONS) {
            let batch = [(); BATCH as usize].map(|()| {
                self.last_id += 1;
                let payload = format!("order {}", self.last_id).into();
                plain_message(self.last_id, clock::wall().0, payload)
            });
            broker.append(STREAM, TOPIC, partition, &batch)?;
        }
        Ok(())
    }

    /// Reads at most `counts` messages after the group's offsets, and stores the new offsets.
    pub fn consume(
        &mut self,
        broker: &Control,
        counts: [u64; PARTITIONS as usize],
    ) -> Result<(), ControlError> {
        for ((partition, count), offset) in (0..).zip(counts).zip(Clients::offsets(broker)) {
            let from = offset.map_or(0, |it| it + 1);
            let count = count.try_into();
            for message in broker.dump(STREAM, TOPIC, partition, from, count.unwrap_or(u32::MAX))? {
                self.repeats += u64::from(!self.consumed.insert(message.id));
                broker.core().set_group_offset(GROUP, partition, Some(message.offset));
            }
        }
        Ok(())
    }

    /// The group's stored offset in each partition.
    pub fn offsets(broker: &Control) -> Vec<Option<u64>> {
        (0..PARTITIONS).map(|partition| broker.core().group_offset(GROUP, partition)).collect()
    }

    pub fn produced(&self) -> RangeInclusive<u128> {
        1..=self.last_id
    }

    pub fn has_consumed(&self, id: u128) -> bool {
        self.consumed.contains(&id)
    }
}

/// The ids in each partition's log.
pub(super) fn ids(broker: &Control) -> Result<Vec<Vec<u128>>, ControlError> {
    let logs = (0..PARTITIONS).map(|partition| broker.dump(STREAM, TOPIC, partition, 0, u32::MAX));
    logs.map(|log| Ok(log?.iter().map(|message| message.id).collect())).collect()
}
