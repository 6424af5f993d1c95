//! Reads the end offset of a partition from a majority of the nodes. A single follower may lag, and
//! a mirror that trusted it would send messages twice. Each node is asked as follows:
//!
//! ```text
//! node ─▶ same topic identity? ─▶ poll past the end ─┬─ end
//!                  │ no                              └─ 0 ─▶ poll the last message ─▶ end
//!                  ▼                                 (0 means empty, or one message)
//!           another cluster
//! ```
//!
//! An advertised address may lead to another cluster, so a node counts only if its topic has the
//! expected creation time. Nodes show only committed messages, so the highest end among a majority
//! is the true end, unless a restart of all nodes has cost the majority its tail.

use super::nodes::{Heard, Nodes};
use crate::batch::TopicName;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{PollFrom, Polled, Reply, Request, TopicInfo, Verify, record};
use crate::ingest::iggy::fingerprint::end_of_last_poll;
use crate::net::error::Place;
use crate::time::UnixMicros;

/// An offset beyond the end of every partition. A poll there returns the last offset and no
/// message. It is half the maximum, so that the server can add to it without an overflow.
const OFFSET_BEYOND_END: u64 = u64::MAX / 2;

/// The sequence of queries to one node.
#[derive(Clone, Debug)]
pub struct EndOffsetQuery {
    topic: TopicName,
    partition: u32,
    created_at: u64,
    step: EndOffsetStep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndOffsetStep {
    Identity,
    End,
    Last,
}

/// Why a node's answer does not count in a quorum read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Silence {
    /// The node lacks the topic or has another one of that name, so it probably belongs to another
    /// cluster.
    #[error("{0}")]
    Stranger(String),
    /// The node did not answer.
    #[error("{0}")]
    Mute(String),
}

/// One node's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown {
    /// The node that answered.
    pub place: Place,
    /// The partition's end offset on that node.
    pub end: u64,
}

impl EndOffsetQuery {
    /// Prepares the queries for one node. `created_at` is the topic's creation time as a configured
    /// address reports it.
    pub fn new(topic: &TopicName, partition: u32, created_at: u64) -> EndOffsetQuery {
        EndOffsetQuery {
            topic: topic.clone(),
            partition,
            created_at,
            step: EndOffsetStep::Identity,
        }
    }

    /// The next request.
    pub fn request(&self) -> Request {
        let TopicName { stream, topic } = self.topic.clone();
        let from = match self.step {
            EndOffsetStep::Identity => return Request::Topic { stream, topic },
            EndOffsetStep::End => PollFrom::Offset(OFFSET_BEYOND_END),
            EndOffsetStep::Last => PollFrom::Last,
        };
        Request::Poll { stream, topic, partition: self.partition, from, count: 1 }
    }

    /// Handles a reply. Returns `None` if another request is needed.
    pub fn answered(&mut self, result: &Result<Reply, Failure>) -> Option<Result<u64, Silence>> {
        match (self.step, result) {
            (EndOffsetStep::Identity, Ok(Reply::Topic(info))) => {
                if let Some(why) = stranger(info.as_ref(), &self.topic, self.created_at) {
                    return Some(Err(Silence::Stranger(why)));
                }
                self.step = EndOffsetStep::End;
                None
            }
            (EndOffsetStep::End, Ok(Reply::Polled(polled))) => match self.end(polled) {
                Ok(0) => {
                    self.step = EndOffsetStep::Last;
                    None
                }
                end => Some(end),
            },
            (EndOffsetStep::Last, Ok(Reply::Polled(polled))) => Some(self.end(polled)),
            // The reply is too large, so a message exists. The previous poll gave 0 as the last
            // offset, so it is the only one.
            (EndOffsetStep::Last, Err(Failure::TooLarge { .. })) => Some(Ok(1)),
            (_, Err(failure)) => Some(Err(Silence::Mute(failure.to_string()))),
            (_, Ok(_)) => Some(Err(Silence::Mute("unexpected reply type".into()))),
        }
    }

    fn end(&self, polled: &Polled) -> Result<u64, Silence> {
        if polled.partition != self.partition {
            let asked = self.partition;
            let seen = polled.partition;
            let why = format!("asked for partition {asked}, partition {seen} answered");
            return Err(Silence::Mute(why));
        }
        let records = record::scan(&polled.records, Verify::FramingOnly);
        let records = records.map_err(|error| Silence::Mute(error.to_string()))?;
        Ok(end_of_last_poll(polled, &records))
    }
}

/// Checks that `info` describes the topic that was created at `created_at`. If not, returns an
/// explanation for the operator.
pub fn stranger(info: Option<&TopicInfo>, name: &TopicName, created_at: u64) -> Option<String> {
    let seen = match info {
        Some(info) if info.created_at == created_at => return None,
        Some(info) => format!("shows topic {name} as created at {}", UnixMicros(info.created_at)),
        None => format!("shows no topic {name}"),
    };
    Some(format!(
        "{seen}, the one at the configured address was created at {}",
        UnixMicros(created_at)
    ))
}

/// Counts the distinct nodes that answered. `home` is the node that the feed is connected to, if
/// its answer counts as a vote.
pub fn heard(nodes: &Nodes, home: Option<&Place>, shown: &[Shown]) -> Heard {
    let others = shown.iter().map(|shown| &shown.place);
    let places: Vec<Place> = home.into_iter().chain(others).cloned().collect();
    Heard { nodes: nodes.told_apart(&places), answers: places.len() }
}

/// The node with the highest end offset. The first one wins a tie.
pub fn highest(shown: &[Shown]) -> Option<&Shown> {
    shown.iter().reduce(|a, b| if b.end > a.end { b } else { a })
}

/// The node with the highest end, apart from those that keep refusing sends and that a majority can
/// do without. A follower accepts only messages that continue its own log, so a primary that can
/// commit has the same end as a majority.
pub(crate) fn decisive(
    nodes: &Nodes,
    home: Option<&Place>,
    mut shown: Vec<Shown>,
    keeps_refusing: impl Fn(&Place) -> bool,
) -> Option<Shown> {
    loop {
        let top = highest(&shown)?.clone();
        shown.retain(|other| *other != top);
        if !keeps_refusing(&top.place) || heard(nodes, home, &shown).nodes < nodes.majority() {
            return Some(top);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::iggy_wire::build::{Message, build_record};

    fn topic(created_at: u64) -> Reply {
        Reply::Topic(Some(TopicInfo::example("t", created_at)))
    }

    fn polled(partition: u32, current_offset: u64, records: Bytes) -> Reply {
        let count = u32::from(!records.is_empty());
        Reply::Polled(Polled { partition, current_offset, count, records })
    }

    fn asked(replies: &[Result<Reply, Failure>]) -> Result<u64, Silence> {
        let mut inquiry = EndOffsetQuery::new(&TopicName::new("s", "t"), 3, 7);
        for (index, reply) in replies.iter().enumerate() {
            if let Some(said) = inquiry.answered(reply) {
                assert_eq!(index + 1, replies.len(), "{said:?} came early");
                return said;
            }
        }
        panic!("asks on: {inquiry:?}")
    }

    fn shown(address: &str, peer: &str, end: u64) -> Shown {
        Shown { place: Place { address: address.into(), peer: peer.into() }, end }
    }

    /// How many nodes are heard where three are configured and nothing is advertised.
    fn nodes_heard(home: Option<&str>, shown: &[Shown]) -> usize {
        let configured = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let home = home.map(|peer| Place { address: "c:1".into(), peer: peer.into() });
        let any = Place { address: "a:1".into(), peer: "a:1".into() };
        heard(&Nodes::new(&configured, &[], &any), home.as_ref(), shown).nodes
    }

    #[test]
    fn one_message_is_told_from_none() {
        let nothing = || Ok(polled(3, 0, Bytes::new()));
        let message = build_record(&[Message { payload: b"x", ..Default::default() }]).unwrap();
        let one = Ok(polled(3, 0, message.stored(3, 0, 9)));
        assert_eq!(asked(&[Ok(topic(7)), Ok(polled(3, 41, Bytes::new()))]), Ok(42));
        assert_eq!(asked(&[Ok(topic(7)), nothing(), nothing()]), Ok(0));
        assert_eq!(asked(&[Ok(topic(7)), nothing(), one]), Ok(1));
        let large = Err(Failure::TooLarge { size: 1 << 25 });
        assert_eq!(asked(&[Ok(topic(7)), nothing(), large]), Ok(1), "too large to be nothing");
    }

    #[test]
    fn another_topic_has_no_vote() {
        for other in [Ok(topic(8)), Ok(Reply::Topic(None))] {
            let said = asked(&[other]);
            assert!(matches!(&said, Err(Silence::Stranger(_))), "{said:?}");
        }
        let other = asked(&[Ok(topic(7)), Ok(polled(2, 41, Bytes::new()))]);
        assert!(matches!(&other, Err(Silence::Mute(why)) if why.contains("partition 2 answered")));
        let refused = asked(&[Ok(topic(7)), Err(Failure::Refused(3007))]);
        assert!(matches!(&refused, Err(Silence::Mute(why)) if why.contains("3007")), "{refused:?}");
    }

    #[test]
    fn only_a_minority_that_refuses_sends_is_outvoted() {
        let nodes = Nodes::without_roster(&["a:1", "b:1", "c:1"].map(str::to_owned));
        let home = shown("c:1", "c:1", 0).place;
        let end = |ends: &[u64], refuses: bool| {
            let all = ["a:1", "b:1"].iter().zip(ends).map(|(at, end)| shown(at, at, *end));
            decisive(&nodes, Some(&home), all.collect(), |_| refuses).unwrap().end
        };
        assert_eq!(end(&[9, 6], true), 6);
        assert_eq!(end(&[9, 6], false), 9, "the others may lag");
        assert_eq!(end(&[9, 9], true), 9, "a majority has the messages");
        assert_eq!(end(&[9], true), 9, "the silent node may have them");
    }

    #[test]
    fn a_node_counts_once() {
        let two = [shown("a:1", "10.0.0.1:1", 5), shown("b:1", "10.0.0.1:1", 6)];
        assert_eq!((nodes_heard(None, &two), nodes_heard(Some("10.0.0.1:1"), &two)), (1, 1));
        assert_eq!(nodes_heard(Some("10.0.0.2:1"), &two), 2);
        assert_eq!((nodes_heard(Some("10.0.0.2:1"), &[]), nodes_heard(None, &[])), (1, 0));
        assert_eq!(highest(&two).map(|shown| shown.end), Some(6));
        assert_eq!(highest(&[]), None);
    }
}
