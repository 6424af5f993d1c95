//! Follows a producer and consumer groups of the official SDK through cutovers and failbacks.
//!
//! The applications know only the address of a proxy. Three consumer groups read side by side, one
//! for each way to treat a consumer when it moves.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use iggy::prelude::*;
use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::Server;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::support::{Config, Daemon, Groups, Home, Proxy, eventually, when};
use super::{STREAM, TOPIC, broker, logged_in, messages, with_topic};

const LIMIT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Treatment {
    KeptRunning,
    KeptRunningWithReplay,
    Restarted,
}

struct ConsumerApp {
    treatment: Treatment,
    /// The numbers of the messages that the application has received, over all its runs.
    received: Arc<Mutex<Vec<u64>>>,
    task: Option<JoinHandle<()>>,
}

impl ConsumerApp {
    fn group(&self) -> String {
        format!("{:?}", self.treatment)
    }

    fn start(&mut self, runtime: &Runtime, front: &Proxy) {
        let client = runtime.block_on(reconnecting_client(front));
        let builder = client.consumer_group(&self.group(), STREAM, TOPIC).expect("valid names");
        let mut builder = builder
            .polling_strategy(PollingStrategy::next())
            .auto_commit(AutoCommit::When(AutoCommitWhen::ConsumingEachMessage))
            .poll_interval(IggyDuration::new(RETRY));
        // An automatic commit would skip every offset below the last one that it has stored, and
        // so repeat one batch. The small batches make that visible.
        let stores_offsets = self.treatment == Treatment::KeptRunningWithReplay;
        if stores_offsets {
            builder = builder.allow_replay().auto_commit(AutoCommit::Disabled).batch_length(4);
        }
        let received = Arc::clone(&self.received);
        self.task = Some(runtime.spawn(async move {
            let _client = client;
            let mut consumer = builder.build();
            consumer.init().await.expect("a membership");
            while let Some(next) = consumer.next().await {
                // An error only reports a lost connection, which the client opens again.
                let Ok(next) = next else { continue };
                let number = u64::try_from(next.message.header.id - 1).expect("a small id");
                received.lock().expect("no panic").push(number);
                if stores_offsets {
                    let offset = next.message.header.offset;
                    let partition = next.partition_id;
                    consumer.store_offset(offset, Some(partition)).await.expect("a stored offset");
                }
            }
        }));
    }

    fn received(&self) -> Vec<u64> {
        self.received.lock().expect("no panic").clone()
    }
}

async fn reconnecting_client(front: &Proxy) -> IggyClient {
    let credentials = Credentials::UsernamePassword("iggy".to_owned(), "iggy".to_owned().into());
    let retry = IggyDuration::new(RETRY);
    let client = IggyClient::builder()
        .with_tcp()
        .with_server_address(front.address().to_string())
        .with_auto_sign_in(AutoLogin::Enabled(credentials))
        .with_reestablish_after(retry)
        .with_reconnection_interval(NonZeroIggyDuration::try_from(retry).expect("not zero"))
        .build()
        .expect("a client");
    client.connect().await.expect("a connection");
    client
}

/// Two clusters, and the applications, which begin at `east`.
struct Sites {
    producer: IggyProducer,
    consumers: [ConsumerApp; 3],
    runtime: Runtime,
    /// The applications' address.
    front: Proxy,
    /// The daemon's way to `east`.
    link: Proxy,
    east: Server,
    west: Server,
    home: Home,
}

fn topic() -> TopicName {
    TopicName::new(STREAM, TOPIC)
}

fn end(cluster: &Server) -> u64 {
    cluster.control().end(STREAM, TOPIC, 0).unwrap_or(0)
}

impl Sites {
    fn start() -> Sites {
        let east = broker();
        let west = broker();
        let runtime = Runtime::new().expect("a runtime");
        let [front, link] = [(); 2].map(|()| Proxy::start(&east.address().to_string()));
        let producer = runtime.block_on(async {
            with_topic(&logged_in(&east).await, 1).await;
            let client = reconnecting_client(&front).await;
            let producer = client.producer(STREAM, TOPIC).expect("valid names").build();
            producer.init().await.expect("the topic");
            producer
        });
        let all = [Treatment::KeptRunning, Treatment::KeptRunningWithReplay, Treatment::Restarted];
        let consumers = all.map(|treatment| {
            let mut consumer = ConsumerApp { treatment, received: Arc::default(), task: None };
            consumer.start(&runtime, &front);
            consumer
        });
        Sites { producer, consumers, runtime, front, link, east, west, home: Home::new() }
    }

    fn mirror(&self, initial_offset: &str) -> Daemon {
        let config = Config::between(self.link.address(), self.west.address()).topic(&topic());
        let config = config.source("initial_offset", initial_offset);
        let daemon = Daemon::start(&self.home, &config.source("sync_consumer_offsets", true));
        eventually(LIMIT, "the start", || when(daemon.feed(&topic(), 0)?["status"] == "Running"));
        daemon
    }

    /// Sends the messages, and waits until every consumer has received the last one and has stored
    /// its offset at `cluster`.
    fn exchange(&self, numbers: Range<u64>, cluster: &Server) {
        let count = numbers.end - numbers.start;
        eventually(LIMIT, "an ack", || {
            self.runtime.block_on(self.producer.send(messages(numbers.start, count))).ok()
        });
        let mut groups = Groups::at(&cluster.address().to_string());
        for consumer in &self.consumers {
            eventually(LIMIT, &consumer.group(), || {
                let is_received = consumer.received().contains(&(numbers.end - 1));
                let last = end(cluster).checked_sub(1);
                when(is_received && groups.offset(&topic(), &consumer.group(), 0) == last)
            });
        }
    }

    /// Runs `cutover` or `failback`, and returns the reason of its advice for consumers.
    fn run(&self, command: &[&str]) -> String {
        let file = self.home.config_file().display().to_string();
        let common = ["--config", &file, "--source", "mirror", "--json"];
        let (code, out, errors) = self.home.run(&[command, &common].concat());
        assert_eq!(code, 0, "{out}{errors}");
        let report: Value = serde_json::from_str(&out).expect("JSON");
        let advice = &report["consumer_restart"];
        let detail = advice["detail"].as_str().expect("text");
        assert_eq!(advice["needed"], advice["reason"] != "offsets_equal");
        assert_eq!(advice["needed"], detail.starts_with("restart the consumers"), "{detail}");
        advice["reason"].as_str().expect("text").to_owned()
    }

    fn cut_over(&self) -> String {
        self.run(&["cutover", "--quiet-period", "100ms"])
    }

    /// Follows the runbook: it fences the old cluster, stops the consumer that is to be restarted,
    /// changes the address, and starts that consumer again.
    fn move_clients(&mut self, clusters: fn(&Sites) -> (&Server, &Server)) {
        clusters(self).0.control().stop();
        let task = self.consumers[2].task.take().expect("a running consumer");
        task.abort();
        assert!(self.runtime.block_on(task).is_err_and(|error| error.is_cancelled()));
        self.front.point_at(&clusters(self).1.address().to_string());
        self.consumers[2].start(&self.runtime, &self.front);
    }

    /// For each treatment, how many of these messages never arrived.
    fn missed(&self, numbers: Range<u64>) -> [usize; 3] {
        self.consumers.each_ref().map(|consumer| {
            let received = consumer.received();
            numbers.clone().filter(|number| !received.contains(number)).count()
        })
    }
}

fn westward(sites: &Sites) -> (&Server, &Server) {
    (&sites.east, &sites.west)
}

fn eastward(sites: &Sites) -> (&Server, &Server) {
    (&sites.west, &sites.east)
}

#[test]
fn with_equal_offsets_consumers_keep_running_there_and_back() {
    let mut sites = Sites::start();
    let _daemon = sites.mirror("earliest");
    sites.exchange(0..30, &sites.east);
    assert_eq!(sites.cut_over(), "offsets_equal");
    sites.move_clients(westward);
    sites.exchange(30..60, &sites.west);

    sites.east.control().start().expect("the same port");
    assert_eq!(sites.run(&["failback"]), "offsets_equal");
    assert_eq!(sites.cut_over(), "offsets_equal");
    sites.move_clients(eastward);
    sites.exchange(60..90, &sites.east);
    for consumer in &sites.consumers {
        assert_eq!(consumer.received(), Vec::from_iter(0..90), "{}", consumer.group());
    }
}

#[test]
fn with_lower_offsets_a_running_consumer_skips_messages_after_a_planned_cutover() {
    let mut sites = Sites::start();
    sites.exchange(0..20, &sites.east);
    let _daemon = sites.mirror("latest");
    sites.exchange(20..30, &sites.east);
    assert_eq!(sites.cut_over(), "offsets_differ");
    sites.move_clients(westward);
    sites.exchange(30..60, &sites.west);
    assert_eq!(sites.missed(0..60), [20, 0, 0]);
    for consumer in &sites.consumers[1..] {
        assert_eq!(consumer.received(), Vec::from_iter(0..60), "{}", consumer.group());
    }
}

#[test]
fn after_a_forced_cutover_a_running_consumer_skips_as_many_messages_as_were_stranded() {
    let mut sites = Sites::start();
    let daemon = sites.mirror("earliest");
    sites.exchange(0..20, &sites.east);
    eventually(LIMIT, "the copy", || when(daemon.feed(&topic(), 0)?["position"] == 20));
    sites.link.swallow(true);
    sites.exchange(20..30, &sites.east);
    sites.east.control().stop();
    sites.link.cut();
    sites.link.swallow(false);
    assert_eq!(sites.run(&["cutover", "--force"]), "messages_missing");
    sites.move_clients(westward);
    sites.exchange(30..60, &sites.west);
    assert_eq!(sites.missed(0..60), [10, 0, 0]);

    // The stranded messages stay on east, so the copies that follow them have higher offsets.
    sites.east.control().start().expect("the same port");
    assert_eq!(sites.run(&["failback"]), "offsets_differ");
    assert_eq!(sites.cut_over(), "offsets_differ");
    sites.move_clients(eastward);
    sites.exchange(60..90, &sites.east);
    assert_eq!(sites.missed(60..90), [0, 0, 0]);
}

#[test]
fn an_upstream_that_has_lost_its_topic_does_not_prove_equal_offsets() {
    let sites = Sites::start();
    let daemon = sites.mirror("earliest");
    sites.exchange(0..20, &sites.east);
    eventually(LIMIT, "the copy", || when(daemon.feed(&topic(), 0)?["position"] == 20));
    sites.link.swallow(true);
    sites.exchange(20..30, &sites.east);
    sites.runtime.block_on(async {
        let [stream, topic] = [STREAM, TOPIC].map(|it| Identifier::named(it).expect("a name"));
        logged_in(&sites.east).await.delete_topic(&stream, &topic).await.expect("a deletion");
    });
    sites.link.cut();
    sites.link.swallow(false);
    let forced = ["cutover", "--force", "--quiet-period", "100ms"];
    assert_eq!(sites.run(&forced), "messages_missing");
    assert_eq!(sites.run(&forced), "messages_missing", "a repetition compares nothing");
}

#[test]
fn closing_the_proxy_does_not_fence_a_cluster() {
    let sites = Sites::start();
    sites.exchange(0..10, &sites.east);
    let Sites { front, runtime, producer, east, .. } = sites;
    drop(front);
    eventually(LIMIT, "an ack", || runtime.block_on(producer.send(messages(10, 1))).ok());
    assert_eq!(end(&east), 11, "the client has dialled the address that east advertises");
}
