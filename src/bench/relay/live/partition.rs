//! Compares one partition of `bench live` with its copy, and reads the lag of each message from the
//! times at which the two servers appended it.

use crate::bench::error::BenchError;
use crate::bench::relay::direct_access::{DirectAccess, PartitionName};
use crate::bench::relay::real::ClockSkew;
use crate::iggy_wire::{MessageView, Record};
use crate::loopback::Message;

/// An upstream partition, and the partition with the same id that it is copied to.
pub(super) struct MirroredPartition {
    stream: String,
    upstream_topic: String,
    destination_topic: String,
    id: u32,
    /// The number of messages that were appended upstream.
    messages: u64,
}

impl MirroredPartition {
    pub fn new(stream: &str, topics: &(String, String), id: u32) -> MirroredPartition {
        let stream = stream.to_owned();
        let (upstream_topic, destination_topic) = topics.clone();
        MirroredPartition { stream, upstream_topic, destination_topic, id, messages: 0 }
    }

    pub fn append(
        &mut self,
        upstream: &mut DirectAccess,
        messages: &[Message],
    ) -> Result<(), BenchError> {
        self.messages += messages.len() as u64;
        upstream.append(self.original(), messages)
    }

    /// When the destination has appended upstream's last message, in microseconds since 1970.
    pub fn last_copied_at(&self, destination: &DirectAccess) -> Result<Option<u64>, BenchError> {
        let records = destination.read(self.copy(), self.messages.saturating_sub(1), 1)?;
        Ok(records.first().map(|record| record.appended_at().0))
    }

    /// Returns the lag of each message in microseconds, and fails unless the copy is exact.
    pub fn lags(
        &self,
        upstream: &DirectAccess,
        destination: &DirectAccess,
        skew: ClockSkew,
    ) -> Result<Vec<u64>, BenchError> {
        let original = upstream.read_all(self.original())?;
        let copy = destination.read_all(self.copy())?;
        let lags: Vec<u64> = appended(&original)
            .zip(appended(&copy))
            .filter(|((sent, _), (copied, _))| sent == copied)
            .map(|((_, sent_at), (_, copied_at))| skew.lag(sent_at, copied_at))
            .collect();
        let what = format!("messages in partition {} of {}", self.id, self.destination_topic);
        BenchError::check_count(&what, appended(&copy).count() as u64, self.messages)?;
        BenchError::check_count(&format!("unchanged {what}"), lags.len() as u64, self.messages)?;
        Ok(lags)
    }

    fn original(&self) -> PartitionName<'_> {
        (&self.stream, &self.upstream_topic, self.id)
    }

    fn copy(&self) -> PartitionName<'_> {
        (&self.stream, &self.destination_topic, self.id)
    }
}

/// Each message with the time of its append, in microseconds.
fn appended(records: &[Record]) -> impl Iterator<Item = (MessageView<'_>, u64)> {
    records.iter().flat_map(|record| record.messages().map(|it| (it, record.appended_at().0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::relay::payloads::Payloads;
    use crate::loopback::{Server, ServerOptions};

    #[test]
    fn only_an_exact_copy_has_lags() {
        let sent = Payloads::events().next_record(121, 7);
        let mut changed = sent.clone();
        changed[70].payload = "another".into();
        let longer = [&sent[..], &sent[..1]].concat();
        for (copy, is_copied, error) in [
            (&sent[..], true, None),
            (&sent[..120], false, Some("messages in partition 0 of b: saw 120, expected 121")),
            (&longer[..], true, Some("messages in partition 0 of b: saw 122, expected 121")),
            (&changed[..], true, Some("unchanged messages in partition 0 of b: saw 120")),
        ] {
            let broker = Server::start(ServerOptions::default()).unwrap();
            let [mut upstream, mut destination] = ["a", "b"].map(|topic| {
                broker.control().create_topic("s", topic, 1);
                DirectAccess::BuiltIn(broker.control())
            });
            let mut partition = MirroredPartition::new("s", &("a".to_owned(), "b".to_owned()), 0);
            partition.append(&mut upstream, &sent).unwrap();
            destination.append(partition.copy(), copy).unwrap();
            assert_eq!(partition.last_copied_at(&destination).unwrap().is_some(), is_copied);
            match (partition.lags(&upstream, &destination, ClockSkew::default()), error) {
                (Ok(lags), None) => assert_eq!(lags.len(), sent.len()),
                (Err(seen), Some(words)) => assert!(seen.to_string().starts_with(words), "{seen}"),
                (outcome, _) => panic!("{outcome:?}, expected {error:?}"),
            }
        }
    }
}
