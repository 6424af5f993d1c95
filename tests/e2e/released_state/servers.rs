//! Brokers that hold what the servers of a release held.
//!
//! `<version>.servers.json` has the topics of each cluster, with their messages and consumer
//! groups. Marks, receipts and dead letters are among them. A broker sets creation and append times
//! itself, so the saved times are replaced by the new ones, and so are the hashes of them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Deserialize;
use tidegate::batch::TopicName;
use tidegate::loopback::{Control, Message, Server, ServerOptions, StoredMessage};
use tidegate::statefile::FeedState;
use tidegate::statefile::format::{HEADER_LEN, MAGIC, decode};
use twox_hash::{XxHash3_64, XxHash3_128};

use super::golden;
use crate::support::stage::limit;
use crate::support::{Groups, eventually};

#[derive(Deserialize)]
struct SavedTopic {
    stream: String,
    topic: String,
    created_at: u64,
    /// The offsets of each group, by partition.
    groups: BTreeMap<String, Vec<Option<u64>>>,
    partitions: Vec<Vec<SavedMessage>>,
}

/// The id in hexadecimal, the origin time, the payload, the encoded headers with one character for
/// each byte, and the append time if the release has saved such times.
#[derive(Deserialize)]
struct SavedMessage(String, u64, String, String, #[serde(default)] Option<u64>);

impl SavedMessage {
    fn message(&self) -> Message {
        let SavedMessage(id, origin_timestamp, payload, headers, _) = self;
        Message {
            id: u128::from_str_radix(id, 16).unwrap(),
            origin_timestamp: *origin_timestamp,
            payload: payload.clone().into(),
            user_headers: headers.chars().map(|it| u8::try_from(it).unwrap()).collect(),
        }
    }
}

/// Maps the times that the release has saved to those of the brokers.
#[derive(Default)]
pub struct Times(pub BTreeMap<u64, u64>);

impl Times {
    /// Replaces each time in the encodings of state files, of control files, and of names and JSON.
    /// The checksums of any state or control file within the bytes are renewed.
    pub fn replace(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        let encodings = |time: u64| {
            let varint = postcard::to_vec(&time).unwrap();
            [time.to_le_bytes().to_vec(), varint, time.to_string().into_bytes()]
        };
        for (&saved, &new) in &self.0 {
            for (saved, new) in encodings(saved).into_iter().zip(encodings(new)) {
                for at in 0..bytes.len() {
                    if bytes[at..].starts_with(&saved) {
                        bytes[at..at + saved.len()].copy_from_slice(&new);
                    }
                }
            }
        }
        for at in 0..bytes.len() {
            if bytes[at..].starts_with(&MAGIC) {
                renew_checksums(&mut bytes[at..]);
            }
        }
        bytes
    }

    /// The same in each file of a directory.
    pub fn replace_in_files(&self, dir: &Path) {
        for path in fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()) {
            let saved = fs::read(&path).unwrap();
            let mut bytes = self.replace(saved.clone());
            if path.extension().is_some_and(|it| it == "state") {
                bytes = renew_entry_keys(&saved, &bytes);
            }
            fs::write(&path, bytes).unwrap();
        }
    }
}

/// A state file finds the backlog and the witness of a feed by this hash of its entry.
fn entry_key(entry: &FeedState) -> u64 {
    let FeedState { upstream: up, downstream: down, .. } = entry;
    let names = [&up.stream, &up.topic, &down.stream, &down.topic].map(|name| name.as_bytes());
    let numbers = [entry.partition.into(), entry.epoch, entry.sequence, entry.position];
    let numbers = numbers.map(u64::to_le_bytes);
    let parts = names.into_iter().chain([numbers.as_flattened()]);
    parts.fold(entry.downstream_created_at, XxHash3_64::oneshot_with_seed)
}

/// Replaces the keys of the `saved` state file by those that its entries have with the `new` times.
/// A key is replaced in place, so the number of an entry's save is raised until the length fits.
fn renew_entry_keys(saved: &[u8], new: &[u8]) -> Vec<u8> {
    let [saved, mut new] = [saved, new].map(|bytes| decode(bytes, "a state file").unwrap());
    let length = |key: u64| postcard::to_vec(&key).unwrap().len();
    let mut keys = Times::default();
    for (saved, entry) in saved.feeds.iter().zip(&mut new.feeds) {
        while length(entry_key(entry)) != length(entry_key(saved)) {
            entry.sequence += 1;
        }
        keys.0.insert(entry_key(saved), entry_key(entry));
    }
    keys.replace(new.encode())
}

fn renew_checksums(file: &mut [u8]) {
    let body_len = u64::from_le_bytes(file[16..24].try_into().unwrap());
    let body = XxHash3_128::oneshot(&file[HEADER_LEN..][..usize::try_from(body_len).unwrap()]);
    file[32..48].copy_from_slice(&body.to_le_bytes());
    let header = XxHash3_64::oneshot(&file[..56]);
    file[56..64].copy_from_slice(&header.to_le_bytes());
}

pub struct Broker {
    pub control: Control,
    _server: Server,
}

impl Broker {
    /// A broker with these topics. Their creation and append times are added to `times`.
    fn restore(topics: &[SavedTopic], times: &mut Times) -> Broker {
        let server = Server::start(ServerOptions::default()).unwrap();
        let control = server.control();
        for SavedTopic { stream, topic, created_at, partitions, .. } in topics {
            assert!(control.create_topic(stream, topic, partitions.len().try_into().unwrap()));
            times.0.insert(*created_at, control.created_at(stream, topic).unwrap());
            for (partition, messages) in (0..).zip(partitions) {
                for batch in messages.chunk_by(|one, next| one.4.is_some() && one.4 == next.4) {
                    let messages = Vec::from_iter(batch.iter().map(SavedMessage::message));
                    let offset = control.append(stream, topic, partition, &messages).unwrap();
                    let new = control.appended_at(stream, topic, partition, offset).unwrap();
                    times.0.extend(batch[0].4.zip(new));
                }
            }
        }
        Broker { control, _server: server }
    }

    /// The names of marks need the `times` of both brokers.
    fn restore_groups(&self, topics: &[SavedTopic], times: &Times) {
        let mut groups = self.groups();
        for saved in topics {
            let topic = TopicName::new(&saved.stream, &saved.topic);
            for (name, offsets) in &saved.groups {
                let name = String::from_utf8(times.replace(name.clone().into_bytes())).unwrap();
                groups.create(&topic, &name);
                for (partition, offset) in (0..).zip(offsets) {
                    if let Some(offset) = offset {
                        groups.commit(&topic, &name, partition, *offset);
                    }
                }
            }
        }
    }

    pub fn groups(&self) -> Groups {
        Groups::at(&self.control.address().to_string())
    }

    /// Appends a message with the payload `later`.
    pub fn append_later(&self, stream: &str, topic: &str, partition: u32) {
        let message = Message {
            id: fastrand::u128(1..),
            origin_timestamp: unix_micros(),
            payload: "later".into(),
            user_headers: Vec::new().into(),
        };
        self.control.append(stream, topic, partition, &[message]).unwrap();
    }

    pub fn messages(&self, stream: &str, topic: &str, partition: u32) -> Vec<StoredMessage> {
        self.control.dump(stream, topic, partition, 0, u32::MAX).unwrap_or_default()
    }

    pub fn payloads(&self, stream: &str, topic: &str, partition: u32) -> Vec<String> {
        let text = |it: &StoredMessage| String::from_utf8_lossy(&it.payload).into_owned();
        self.messages(stream, topic, partition).iter().map(text).collect()
    }

    /// Waits for the message `later`, and returns the payloads before it.
    #[track_caller]
    pub fn await_later(&self, stream: &str, topic: &str, partition: u32) -> Vec<String> {
        eventually(limit(), &format!("the later message in {stream}/{topic}"), || {
            let mut payloads = self.payloads(stream, topic, partition);
            (payloads.pop()? == "later").then_some(payloads)
        })
    }
}

/// The brokers of these clusters, as a release has left them.
pub fn restore_brokers(version: &str, clusters: [&str; 2]) -> ([Broker; 2], Times) {
    let saved = fs::read(golden(&format!("{version}.servers.json"))).unwrap();
    let saved: BTreeMap<String, Vec<SavedTopic>> = serde_json::from_slice(&saved).unwrap();
    let mut times = Times::default();
    let brokers = clusters.map(|name| Broker::restore(&saved[name], &mut times));
    for (broker, name) in brokers.iter().zip(clusters) {
        broker.restore_groups(&saved[name], &times);
    }
    (brokers, times)
}

pub fn unix_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros().try_into().unwrap()
}

pub fn numbered(prefix: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}
