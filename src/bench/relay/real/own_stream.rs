//! The stream in which a benchmark works on a real cluster. Only this file creates or deletes
//! anything there, and only under a random name that it has first found unused.
#![allow(clippy::disallowed_methods)] // reads the clock

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::{ClusterClient, ClusterPair};
use crate::bench::error::BenchError;
use crate::config::{Durability, TopicDefaults};
use crate::fanout::ensure::topic_options;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin};
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::ops::text::complain;

/// A server creates at most this many partitions in one request.
const PARTITIONS_PER_REQUEST: u32 = 1_000;
/// Topics are created and deleted side by side while they have this many partitions together.
const PARTITIONS_AT_ONCE: u32 = 48;
/// A deletion is repeated for this long while the cluster is unavailable.
const CLEANUP_LIMIT: Duration = Duration::from_secs(30);
const CLEANUP_PAUSE: Duration = Duration::from_millis(500);
/// What a routed source without `topic_defaults` creates.
const ROUTED_TOPIC: TopicDefaults = TopicDefaults {
    partitions_count: 1,
    compression_algorithm: None,
    replication_factor: None,
    message_expiry: None,
    max_topic_size: None,
    durability: Durability::Persisted,
};

/// A destructor cannot return its failure, so it leaves it here for the exit code.
static HAS_LEFTOVER: AtomicBool = AtomicBool::new(false);

/// Whether the removal of a stream has failed since the last call.
pub(crate) fn take_leftover_flag() -> bool {
    HAS_LEFTOVER.swap(false, Ordering::Relaxed)
}

/// A stream that this process has created. Dropping it deletes the stream.
pub(crate) struct OwnStream {
    name: Arc<str>,
    pub client: ClusterClient,
}

impl OwnStream {
    /// Creates the stream upstream and at the destination, which may be one server. Fails without a
    /// change if either has a stream of this name.
    pub(in crate::bench::relay) fn create_pair(
        clusters: &ClusterPair,
        name: &str,
    ) -> Result<[Arc<OwnStream>; 2], BenchError> {
        let up = ClusterClient::open(&clusters.up, clusters.waiter.as_ref())?;
        let down = ClusterClient::open(&clusters.down, clusters.waiter.as_ref())?;
        require_unused(&up, name)?;
        require_unused(&down, name)?;
        // In this order, no mirror between the clusters can create the destination's stream.
        let down = OwnStream::create(down, name)?;
        Ok([OwnStream::create(up, name)?, down].map(Arc::new))
    }

    fn create(client: ClusterClient, name: &str) -> Result<OwnStream, BenchError> {
        let request = Request::CreateStream { stream: name.into() };
        match client.run(async move |client| Ok(create_once(client, request).await))? {
            Err(error) if error.refusal().is_some() && !error.is_unavailable() => {
                Err(creation_failure(&error))
            }
            // A request without a reply may have created the stream, so it is deleted then too.
            outcome => {
                let stream = OwnStream { name: name.into(), client };
                outcome.map(|()| stream).map_err(|error| creation_failure(&error))
            }
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn create_topics(&self, topics: &[String], partitions: u32) -> Result<(), BenchError> {
        self.for_each_topic(topics, partitions, async move |client, stream, topic| {
            let first = Request::CreateTopic {
                stream: stream.clone(),
                topic: topic.clone(),
                partitions: partitions.min(PARTITIONS_PER_REQUEST),
                options: Vec::new(),
            };
            create_once(client, first).await?;
            for created in (0..partitions).step_by(PARTITIONS_PER_REQUEST as usize).skip(1) {
                let add = PARTITIONS_PER_REQUEST.min(partitions - created);
                let stream = stream.clone();
                client
                    .call(&Request::CreatePartitions { stream, topic: topic.clone(), add })
                    .await?;
            }
            Ok(())
        })
    }

    /// Creates topics as a routed source would, so that the server syncs each send to its disk.
    pub fn create_routed_topics(&self, topics: &[String]) -> Result<(), BenchError> {
        let partitions = ROUTED_TOPIC.partitions_count;
        self.for_each_topic(topics, partitions, async move |client, stream, topic| {
            let known = match client.call(&Request::DescribeTopicOptions).await? {
                Reply::Options(known) => known,
                _ => Vec::new(),
            };
            let catalogue = known.into_iter().map(|option| option.key).collect();
            let (options, _) = topic_options(&ROUTED_TOPIC, None, &catalogue);
            create_once(client, Request::CreateTopic { stream, topic, partitions, options }).await
        })
    }

    pub fn delete_topics(&self, topics: &[String], partitions: u32) -> Result<(), BenchError> {
        self.for_each_topic(topics, partitions, async |client, stream, topic| {
            client.call(&Request::DeleteTopic { stream, topic }).await.map(drop)
        })
    }

    fn for_each_topic<F>(
        &self,
        topics: &[String],
        partitions: u32,
        work: F,
    ) -> Result<(), BenchError>
    where
        F: AsyncFnOnce(&AdminClient, Arc<str>, Arc<str>) -> Result<(), AdminError>,
        F: Copy + Send + 'static,
    {
        let start = |topic: &String| {
            let stream = self.name.clone();
            let topic: Arc<str> = topic.as_str().into();
            self.client.start(async move |client| work(client, stream, topic).await)
        };
        for group in topics.chunks(PARTITIONS_AT_ONCE.div_ceil(partitions.max(3)) as usize) {
            let started: Vec<_> = group.iter().map(start).collect();
            started.into_iter().try_for_each(|pending| pending?.wait())?;
        }
        Ok(())
    }

    /// The messages in the topics whose names begin with `prefix`.
    pub fn count_messages(&self, prefix: &str) -> Result<u64, BenchError> {
        let request = Request::Topics { stream: self.name.clone() };
        let reply = self.client.run(async move |client| client.call(&request).await)?;
        let Reply::Topics(topics) = reply else { return Ok(0) };
        Ok(topics.iter().filter(|it| it.name.starts_with(prefix)).map(|it| it.messages_count).sum())
    }
}

impl Drop for OwnStream {
    fn drop(&mut self) {
        let stream = self.name.clone();
        let client = self.client.for_cleanup();
        if let Err(error) = client.run(async move |client| delete(client, stream).await) {
            HAS_LEFTOVER.store(true, Ordering::Relaxed);
            complain(&format!(
                "error: the stream {0} may remain on {1}: {error}; remove it there with `iggy \
                 stream delete {0}`",
                self.name, client.key
            ));
        }
    }
}

fn require_unused(client: &ClusterClient, name: &str) -> Result<(), BenchError> {
    let lookup = Request::Stream { stream: name.into() };
    match client.run(async move |client| Ok(client.call(&lookup).await))? {
        Ok(Reply::Stream(None)) => Ok(()),
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(creation_failure(&error)),
        Ok(_) => Err(BenchError::Refused(format!(
            "{} already has a stream {name}, which is left alone; run the benchmark again",
            client.key
        ))),
    }
}

/// The name was unused, so "exists" answers the repetition of a request that has succeeded.
async fn create_once(client: &AdminClient, request: Request) -> Result<(), AdminError> {
    match client.call(&request).await {
        Err(error)
            if error.refusal().is_some_and(|it| it.is_exists() || it.is_already_applied()) =>
        {
            Ok(())
        }
        outcome => outcome.map(drop),
    }
}

async fn delete(client: &AdminClient, stream: Arc<str>) -> Result<(), AdminError> {
    let begun = Instant::now();
    let call = Request::DeleteStream { stream };
    loop {
        match client.call(&call).await {
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) if error.is_unavailable() && begun.elapsed() < CLEANUP_LIMIT => {
                client.expire_view();
                client.sleep(CLEANUP_PAUSE).await;
            }
            outcome => return outcome.map(drop),
        }
    }
}

fn creation_failure(error: &AdminError) -> BenchError {
    let mut text = error.to_string();
    if error.refusal().is_some_and(ServerError::is_unauthorized) {
        text += "; use a file whose users have the global permission manage_streams";
    }
    BenchError::machine("cannot create the benchmark's stream")(io::Error::other(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::client::ServerLogin;
    use crate::loopback::{Server, ServerOptions};

    #[test]
    fn a_stream_that_exists_on_either_side_is_neither_used_nor_removed() {
        for side in 0..2 {
            let servers = [(); 2].map(|()| Server::start(ServerOptions::default()).unwrap());
            servers[side].control().create_topic("taken", "t", 1);
            let logins = servers.each_ref().map(|server| ServerLogin::local(server.address()));
            let clusters = ClusterPair::of_logins(logins.into()).unwrap();
            let outcome = OwnStream::create_pair(&clusters, "taken");
            assert!(matches!(outcome, Err(BenchError::Refused(_))));
            assert_eq!(servers[side].control().all_partitions().len(), 1);
        }
    }
}
