//! Lets one idle partition prove for its whole topic that upstream's logs have not been replaced.
//!
//! A watcher sees only counts, which cannot show a purge that was followed by as many messages of
//! the same size. That takes a poll. But Iggy purges and deletes only whole topics, so one poll
//! that still finds a partition's last message rules both out for the other partitions too. The
//! watcher's counts then confirm their ends.
//!
//! The partitions of a topic run on several shards, so each proof is sent to all shards through
//! the control thread. The first feed whose proof arrives is the topic's *prover*, and polls every
//! [`IdlePace::poll`]. The others wait a little longer, and poll if no proof has come by then.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::batch::{FeedId, TopicName};
use crate::config::IdlePace;
use crate::shard::mirror::parts::FeedConfig;
use crate::shard::mirror::upstream::Upstream;
use crate::time::Millis;

/// What a feed's poll has shown. Each thread has its own clock, so times are given as ages.
#[derive(Clone, Debug)]
pub(crate) struct TopicProof {
    pub topic: TopicName,
    feed: FeedId,
    /// The age of the poll.
    age: Duration,
    /// The age of the reply since which the feed has found the same log with every poll. It is
    /// `None` if the partition has at most one message, and so cannot show a purge.
    unbroken_for: Option<Duration>,
}

/// A [`TopicProof`] on this shard's clock.
#[derive(Clone, Copy, Debug)]
struct ProvenPeriod {
    feed: FeedId,
    /// [`Millis::NEVER`] if the partition cannot show a purge.
    since: Millis,
    until: Millis,
}

/// The latest proof of each topic of one mirror on one shard.
#[derive(Debug, Default)]
pub(crate) struct TopicProofs {
    latest: BTreeMap<TopicName, ProvenPeriod>,
    unsent: Vec<TopicProof>,
}

impl TopicProofs {
    /// Takes the proofs of this shard's feeds that the other shards have yet to get.
    pub fn take_unsent(&mut self) -> Vec<TopicProof> {
        std::mem::take(&mut self.unsent)
    }

    /// Keeps a proof and returns true, unless the topic has another prover that is still at work.
    pub fn handle_proof(&mut self, now: Millis, pace: IdlePace, proof: &TopicProof) -> bool {
        let since = proof.unbroken_for.map_or(Millis::NEVER, |age| now.before(age));
        let period = ProvenPeriod { feed: proof.feed, since, until: now.before(proof.age) };
        let yields = |known: &ProvenPeriod| {
            known.feed == period.feed
                || known.until + pace.proof_wait() <= now
                || (known.since == Millis::NEVER && since != Millis::NEVER)
        };
        let is_kept = self.latest.get(&proof.topic).is_none_or(yields);
        if is_kept {
            self.latest.insert(proof.topic.clone(), period);
        }
        is_kept
    }

    pub fn remove_topic(&mut self, topic: &TopicName) {
        self.latest.remove(topic);
    }

    /// Returns when an idle feed has to poll. If another feed's proof covers it, its end counts as
    /// confirmed up to `watched_at`, until which the watcher has reported every change.
    pub fn schedule_poll(
        &mut self,
        now: Millis,
        (pace, watched_at): (IdlePace, Millis),
        config: &FeedConfig,
        upstream: &mut Upstream,
    ) -> Millis {
        let topic = &config.topic.upstream;
        let feed = config.id;
        let reader = upstream.reader_mut();
        let replied_at = reader.replied_at();
        let usual = reader.replied_at() + pace.poll();
        let Some(confirmed_at) = reader.end_confirmed_at() else { return usual };
        // A purge cannot hide messages from the watcher in a partition that has never had any.
        let needed_since = if reader.cursor() == 0 { Millis::NEVER } else { confirmed_at };
        let is_covering = |proof: &&ProvenPeriod| {
            proof.feed != feed
                && proof.since <= needed_since
                && now < proof.until + pace.proof_wait()
        };
        if let Some(proof) = self.latest.get(topic).filter(is_covering) {
            let confirmed_at = confirmed_at.max(proof.until.min(watched_at));
            reader.confirm_end(confirmed_at);
            return (confirmed_at + pace.proof_wait()).min(replied_at + pace.own_poll());
        }
        let (since, polled_at) = reader.proven_period();
        let shared_at = &mut upstream.proof_shared_at;
        if shared_at.is_none_or(|at| polled_at >= at + pace.poll() / 2) {
            *shared_at = Some(polled_at);
            let age = now.since(polled_at);
            let unbroken_for = since.map(|at| now.since(at));
            self.unsent.push(TopicProof { topic: topic.clone(), feed, age, unbroken_for });
        }
        usual.min(shared_at.unwrap_or(polled_at) + pace.poll())
    }
}
