//! `tidegate demo routing` shows that every webhook which was answered with status 200 is in its
//! topic, even though the daemon is killed along the way. It needs no external service.
//!
//! ```text
//!   senders ──▶ tidegate run (child process) ──▶ broker ──▶ count by topic
//!   retry       killed twice with sends unacked
//! ```
//!
//! The result comes from comparing the replies that the senders got with the broker's log, and not
//! from what the daemon reports.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::summary::grouped;
use crate::bench::error::BenchError;
use crate::bench::process::Process;
use crate::bench::progress;
use crate::bench::wait::ConditionWaiter;
use crate::bench::webhooks::{ROUTES, WHO, WebhookSender, WebhookTestbed, webhook};
use crate::loopback::{Fault, Scope, ServerOptions, Times};
use crate::ops::text::{out, table};

/// All waits together.
const TIME_LIMIT: Duration = Duration::from_secs(300);
const CONNECTIONS: usize = 16;
const BODY_BYTES: usize = 200;
/// The index in [`ROUTES`] of consecutive webhooks.
const EVENT_MIX: [usize; 10] = [1, 0, 1, 2, 1, 3, 0, 1, 2, 4];
/// The percentage of webhooks after which the daemon is killed, and the fate of its last sends.
const KILLS: [(usize, Fault, &str); 2] =
    [(30, Fault::HoldReply, "stored but not acked"), (60, Fault::DropRequest, "lost on the way")];

/// Arguments of `tidegate demo routing`.
#[derive(Debug, Args)]
#[command(after_help = "\
A sender repeats a webhook until it is answered 200, so a topic may hold it twice, with one id.
Exit code 0 means that every webhook that was answered 200 is in its topic, and nothing else is.")]
pub(crate) struct RoutingArgs {
    /// Webhooks to post
    #[arg(long, value_name = "N", default_value_t = 20_000,
          value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    webhooks: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Runs the demonstration, prints its outcome, and returns whether that is good.
pub(super) fn run(args: &RoutingArgs) -> Result<bool, BenchError> {
    let outcome = perform(args)?;
    out(&if args.json { outcome.json().to_string() } else { outcome.text() });
    Ok(outcome.is_good())
}

fn perform(args: &RoutingArgs) -> Result<RoutingOutcome, BenchError> {
    let waiter = ConditionWaiter::for_demo(TIME_LIMIT)?;
    let testbed = WebhookTestbed::build(ServerOptions::default(), "id_header = \"X-Delivery\"")?;
    let broker = testbed.broker();
    let total = args.webhooks as usize;
    let mut daemon = testbed.start_daemon(&waiter)?;
    let count = grouped(total as u64);
    let listen = testbed.listen;
    let line = format!("posting {count} webhooks to http://{listen}/events, routed by event.type");
    progress(args.json, line);
    let mut senders = Senders::new(&testbed, total);
    for (nth, (percent, fault, fate)) in (1..).zip(KILLS) {
        senders.post_until(total * percent / 100, &mut daemon, &waiter)?;
        broker.fault(fault, Scope::sends(), Times::UntilCleared);
        let faults_before = broker.applied_faults().len();
        senders.send_wave();
        let is_hit = || Ok(broker.applied_faults().len() > faults_before);
        waiter.while_running("an unacked send", WHO, &mut daemon, is_hit)?;
        daemon.kill();
        broker.clear_all();
        broker.release_held();
        senders.read_replies();
        let count = grouped(senders.answered.len() as u64);
        let line =
            format!("kill {nth}  SIGKILL after {count} replies, with a send {fate}; restarted");
        progress(args.json, line);
        daemon = testbed.start_daemon(&waiter)?;
    }
    senders.post_until(total, &mut daemon, &waiter)?;
    daemon.stop(WHO, "an orderly stop, expected exit code 0")?;
    let mut stored = Vec::new();
    for (stream, topic, partition) in broker.all_partitions() {
        let messages = broker.dump(&stream, &topic, partition, 0, u32::MAX)?;
        stored.extend(messages.into_iter().map(|it| (format!("{stream}/{topic}"), it.payload)));
    }
    Ok(RoutingOutcome::compare(&senders.answered, &stored, senders.retries))
}

/// The index in [`ROUTES`] and the body of a webhook.
fn event(number: usize) -> (usize, String) {
    let route = EVENT_MIX[number % EVENT_MIX.len()];
    (route, webhook(number, ROUTES[route].0, BODY_BYTES))
}

/// Connections that post the webhooks in waves, each until it is answered 200.
struct Senders<'t> {
    testbed: &'t WebhookTestbed,
    /// The numbers of the webhooks to post, the next one last.
    unsent: Vec<usize>,
    idle: Vec<WebhookSender>,
    in_flight: Vec<(usize, io::Result<WebhookSender>)>,
    /// The numbers of the webhooks that were answered 200.
    answered: Vec<usize>,
    retries: u64,
}

impl<'t> Senders<'t> {
    fn new(testbed: &'t WebhookTestbed, total: usize) -> Senders<'t> {
        let unsent = (0..total).rev().collect();
        let idle = Vec::new();
        let in_flight = Vec::new();
        Senders { testbed, unsent, idle, in_flight, answered: Vec::new(), retries: 0 }
    }

    fn post_until(
        &mut self,
        answered: usize,
        daemon: &mut Process,
        waiter: &ConditionWaiter,
    ) -> Result<(), BenchError> {
        let what = format!("{} replies of 200", grouped(answered as u64));
        // The waiter pauses and checks the daemon after each failed wave.
        waiter.while_running(&what, WHO, daemon, || {
            let retries = self.retries;
            while self.answered.len() < answered && self.retries == retries {
                waiter.check_interrupt(&what)?;
                self.send_wave();
                self.read_replies();
            }
            Ok(self.answered.len() >= answered)
        })
    }

    fn send_wave(&mut self) {
        for number in self.unsent.drain(self.unsent.len().saturating_sub(CONNECTIONS)..).rev() {
            let headers = format!("Content-Type: application/json\r\nX-Delivery: {number}\r\n");
            let request = self.testbed.request(&headers, &event(number).1);
            let sender =
                self.idle.pop().map_or_else(|| WebhookSender::connect(self.testbed.listen), Ok);
            let sender = sender.and_then(|mut sender| sender.send(&request).map(|()| sender));
            self.in_flight.push((number, sender));
        }
    }

    fn read_replies(&mut self) {
        for (number, sender) in self.in_flight.drain(..) {
            if let Ok((200, sender)) = sender.and_then(|mut it| Ok((it.status()?, it))) {
                self.answered.push(number);
                self.idle.push(sender);
            } else {
                self.unsent.push(number);
                self.retries += 1;
            }
        }
    }
}

/// The counts of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TopicCounts {
    answered: u64,
    arrived: u64,
    repeated: u64,
}

struct RoutingOutcome {
    /// By index in [`ROUTES`].
    topics: BTreeMap<usize, TopicCounts>,
    /// Messages that no sender posted, or that are in another topic than theirs.
    misrouted: u64,
    retries: u64,
}

impl RoutingOutcome {
    /// `stored` holds the `stream/topic` and the payload of every message in the broker.
    fn compare(
        answered: &[usize],
        stored: &[(String, bytes::Bytes)],
        retries: u64,
    ) -> RoutingOutcome {
        let mut copies: HashMap<(&str, &[u8]), u64> = HashMap::new();
        for (topic, payload) in stored {
            *copies.entry((topic, payload)).or_default() += 1;
        }
        let mut outcome =
            RoutingOutcome { topics: BTreeMap::new(), misrouted: stored.len() as u64, retries };
        for (route, body) in answered.iter().copied().map(event) {
            let topic = format!("{}/{}", ROUTES[route].1, ROUTES[route].2);
            let found = copies.get(&(&topic, body.as_bytes())).copied().unwrap_or(0);
            let counts = outcome.topics.entry(route).or_default();
            counts.answered += 1;
            counts.arrived += found.min(1);
            counts.repeated += found.saturating_sub(1);
            outcome.misrouted -= found;
        }
        outcome
    }

    fn total(&self, of: fn(&TopicCounts) -> u64) -> u64 {
        self.topics.values().map(of).sum()
    }

    fn lost(&self) -> u64 {
        self.total(|counts| counts.answered - counts.arrived)
    }

    fn is_good(&self) -> bool {
        self.lost() == 0 && self.misrouted == 0
    }

    fn json(&self) -> Value {
        let topics =
            self.topics.iter().map(|(route, TopicCounts { answered, arrived, repeated })| {
                let (event, stream, topic) = ROUTES[*route];
                json!({
                    "event": event, "stream": stream, "topic": topic,
                    "answered": answered, "arrived": arrived, "repeated": repeated,
                })
            });
        json!({
            "ok": self.is_good(),
            "answered": self.total(|counts| counts.answered),
            "lost": self.lost(),
            "misrouted": self.misrouted,
            "retries": self.retries,
            "kills": KILLS.len(),
            "topics": topics.collect::<Vec<_>>(),
        })
    }

    fn text(&self) -> String {
        let rows = self.topics.iter().map(|(route, counts)| {
            let (event, stream, topic) = ROUTES[*route];
            let counts = [counts.answered, counts.arrived, counts.repeated].map(|n| n.to_string());
            [[event, stream, topic].map(str::to_owned), counts].concat()
        });
        let heads = ["event.type", "stream", "topic", "answered 200", "arrived", "repeated"];
        let table = table(&heads, &rows.collect::<Vec<_>>());
        let verdict = if self.is_good() { "ok" } else { "FAILED" };
        let lost = self.lost();
        let misrouted = self.misrouted;
        let retries = self.retries;
        format!(
            "\n{table}\n{verdict}: {lost} lost, {misrouted} misrouted, {retries} requests retried"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_or_misrouted_webhook_fails_the_demo_and_a_repeat_does_not() {
        let at = |topic: &str, number| (topic.to_owned(), event(number).1.into());
        let order = at("commerce/orders", 0);
        let user = at("webhooks/users", 1);
        let repeated =
            RoutingOutcome::compare(&[0, 1], &[order.clone(), order.clone(), user.clone()], 1);
        assert!(repeated.is_good());
        assert_eq!(repeated.topics[&1], TopicCounts { answered: 1, arrived: 1, repeated: 1 });
        let lost = RoutingOutcome::compare(&[0, 1], &[order.clone(), order.clone()], 0);
        assert_eq!((lost.lost(), lost.misrouted, lost.is_good()), (1, 0, false));
        let astray = RoutingOutcome::compare(&[0, 1], &[order, user, at("commerce/orders", 1)], 0);
        assert_eq!((astray.lost(), astray.misrouted, astray.is_good()), (0, 1, false));
    }
}
