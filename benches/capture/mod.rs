//! A capture drains a backlog through `Pipeline::advance`: decode, route, encode, send, ack, save
//! and confirm. This module plays the driver, Postgres and Iggy on virtual time; only the steps are
//! counted. Rows and routing are those of `tidegate bench capture`.

#[path = "../../tests/fuzz/targets/catalog.rs"]
mod catalog;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tidegate::iggy_wire::command::{Node, PartitionInfo, TopicInfo};
use tidegate::iggy_wire::{Reply, Request};
use tidegate::internals::{
    Input, Output, Pacing, PgCommand, PgEvent, Pipeline, PipelineConfig, Place, first_routed_source,
};
use tidegate::pg_wire::query::Rows;
use tidegate::pg_wire::startup::ServerInfo;
use tidegate::time::{Millis, Now, UnixMicros};

const CONFIG: &str = r#"
    daemon.state_dir = "/nowhere"
    clusters.sink = { address = "sink:8090", token = "t" }
    [sources.bench]
    kind = "postgres_cdc"
    to = "sink"
    connection = "postgresql://tidegate@localhost/shop"
    slot = "slot"
    publication = "pub"
    tables = ["public.orders"]
    capture_operations = ["INSERT"]
    envelope = "record"
    require_durable = "warn"
    [sources.bench.routing]
    stream_column = "tenant"
    topic_column = "event_type"
    on_row_moved = "update_only"
    default_stream = "acme"
    default_topic = "orders"
    [sources.bench.routing.admission]
    mode = "allowlist"
    allowlist = [
        { stream = "acme", topic = "orders" },
        { stream = "bolt", topic = "payments" },
        { stream = "cove", topic = "logins" },
    ]
"#;
/// Stream and topic of the rows, in turn.
const DESTINATIONS: [(&str, &str); 3] =
    [("acme", "orders"), ("bolt", "payments"), ("cove", "logins")];
const TABLE_OID: [u8; 4] = 16_400_u32.to_be_bytes();
/// The slot's position at the start.
const FIRST_LSN: u64 = 0x3000;
/// Microseconds since the Unix epoch at the start.
const WALL_CLOCK: u64 = 1_752_000_000_000_000;
/// Bytes that Postgres delivers per step at most. A step takes one millisecond.
const CHUNK: usize = 64 << 10;
const MAX_STEPS: u64 = 10_000;

/// Runs a capture until Postgres has its confirmation of the last transaction.
pub fn drain(transactions: u32, rows_each: u32) {
    let mut pipeline = Pipeline::new(PipelineConfig {
        shard: 0,
        buffer_limit: 64 << 20,
        seed: 1,
        pacing: Pacing::SharedBy(1),
    });
    let mut postgres = Postgres::with_backlog(transactions, rows_each);
    let mut iggy = Iggy::default();
    let mut events = vec![first_routed_source(CONFIG)];
    let mut commands = Vec::new();
    let mut step = 0;
    while postgres.confirmed < postgres.end {
        step += 1;
        let now = Now { mono: Millis(step), wall: UnixMicros(WALL_CLOCK + step * 1_000) };
        assert!(step < MAX_STEPS, "the capture is stuck at {:#x}", postgres.confirmed);
        measured_step(&mut pipeline, now, &mut events, &mut commands);
        for command in commands.drain(..) {
            events.extend(perform(command, &mut postgres, &mut iggy));
        }
    }
    let acked: Vec<u64> = iggy.acked.into_values().collect();
    assert_eq!(acked.len(), DESTINATIONS.len());
    assert_eq!(acked.iter().sum::<u64>(), u64::from(transactions * rows_each));
}

#[inline(never)]
fn measured_step(
    pipeline: &mut Pipeline,
    now: Now,
    events: &mut Vec<Input>,
    commands: &mut Vec<Output>,
) {
    std::hint::black_box(pipeline.advance(now, events.drain(..), commands));
}

/// Every command succeeds by the next step.
fn perform(command: Output, postgres: &mut Postgres, iggy: &mut Iggy) -> Option<Input> {
    match command {
        Output::Connect { conn, .. } => {
            let address: Arc<str> = "sink:8090".into();
            let place = Place { address: address.clone(), peer: address };
            Some(Input::ConnUp { conn, server_version: "0.9.0".into(), place })
        }
        Output::Request { ticket, request, .. } => {
            Some(Input::replied(ticket, Ok(iggy.reply(request))))
        }
        Output::Persist { source, generation, .. } => {
            Some(Input::Persisted { source, generation, result: Ok(()) })
        }
        Output::Pg { conn, command } => {
            postgres.perform(command).map(|event| Input::Pg { conn, event })
        }
        Output::ToControl(..) => None,
        other => panic!("unexpected: {other:?}"),
    }
}

/// One node on which every topic exists, with one partition.
#[derive(Default)]
struct Iggy {
    /// Messages by topic.
    acked: BTreeMap<Arc<str>, u64>,
}

impl Iggy {
    fn reply(&mut self, request: Request) -> Reply {
        match request {
            Request::ClusterMetadata => Reply::Cluster(vec![Node {
                name: "sink".into(),
                ip: "sink".into(),
                tcp_port: 8090,
                leader: true,
                healthy: true,
            }]),
            Request::Topic { topic, .. } => Reply::Topic(Some(TopicInfo {
                name: topic.to_string(),
                created_at: WALL_CLOCK,
                partitions_count: 1,
                message_expiry: u64::MAX,
                compression: 1,
                max_size: u64::MAX,
                size: 0,
                messages_count: 0,
                options: Vec::new(),
                partitions: vec![PartitionInfo {
                    id: 0,
                    created_at: WALL_CLOCK,
                    current_offset: 0,
                    messages_count: 0,
                }],
            })),
            Request::Send { topic, record, .. } => {
                let acked = self.acked.entry(topic).or_default();
                let base_offset = Some(*acked);
                *acked += u64::from(record.count());
                Reply::Sent { base_offset }
            }
            _ => Reply::Done,
        }
    }
}

struct Postgres {
    /// CopyData frames that are not yet delivered.
    backlog: VecDeque<Vec<u8>>,
    /// The end LSN of the last transaction.
    end: u64,
    /// The flush LSN of the last status update.
    confirmed: u64,
}

impl Postgres {
    fn with_backlog(transactions: u32, rows_each: u32) -> Postgres {
        let mut backlog = VecDeque::from([frame(0, &relation())]);
        let mut lsn = FIRST_LSN;
        for nth in 0..transactions {
            let xid = (1_000 + nth).to_be_bytes();
            let time = [0; 8];
            let commit = (lsn + u64::from(rows_each) * 0x100).to_be_bytes();
            backlog.push_back(frame(lsn, &[b"B", &commit[..], &time, &xid].concat()));
            for row in 0..rows_each {
                backlog.push_back(frame(lsn, &insert(nth * rows_each + row)));
                lsn += 0x100;
            }
            lsn += 0x30;
            let end = lsn.to_be_bytes();
            backlog.push_back(frame(lsn, &[b"C\0", &commit[..], &end, &time].concat()));
        }
        Postgres { backlog, end: lsn, confirmed: FIRST_LSN }
    }

    fn perform(&mut self, command: PgCommand) -> Option<PgEvent> {
        match command {
            PgCommand::Connect { .. } => Some(PgEvent::Up(Box::new(ServerInfo {
                parameters: Default::default(),
                version_num: 150_018,
                backend_pid: 1,
                tls: false,
            }))),
            PgCommand::Query(sql) if sql.starts_with("START_REPLICATION") => {
                Some(PgEvent::CopyStarted)
            }
            PgCommand::Query(sql) => {
                Some(PgEvent::Answer(Ok(catalog::answer(&sql, self.confirmed, self.end))))
            }
            PgCommand::Read { most, .. } => {
                let room = CHUNK.min(most as usize);
                let mut chunk = self.backlog.pop_front()?;
                while let Some(next) = self.backlog.pop_front_if(|f| chunk.len() + f.len() <= room)
                {
                    chunk.extend(next);
                }
                Some(PgEvent::Chunk(chunk.into()))
            }
            PgCommand::Write(update) => {
                // CopyData (5 bytes), the tag of a status update, the write LSN, the flush LSN.
                assert_eq!(update[5], b'r');
                let flushed = u64::from_be_bytes(update[14..22].try_into().expect("an LSN"));
                self.confirmed = self.confirmed.max(flushed);
                None
            }
            PgCommand::Watch(_) => None,
            other => panic!("unexpected: {other:?}"),
        }
    }
}

/// A pgoutput message inside XLogData inside CopyData.
fn frame(lsn: u64, message: &[u8]) -> Vec<u8> {
    let length = (4 + 25 + message.len() as u32).to_be_bytes();
    [b"d", &length[..], b"w", &lsn.to_be_bytes(), &[0; 16], message].concat()
}

fn relation() -> Vec<u8> {
    let columns = [("id", 20_u32), ("event_type", 25), ("tenant", 25), ("payload", 3_802)];
    let mut message = [b"R", &TABLE_OID[..], b"public\0orders\0d\0\x04"].concat();
    for (name, type_oid) in columns {
        let is_key = [u8::from(name == "id")];
        message.extend(
            [&is_key, name.as_bytes(), b"\0", &type_oid.to_be_bytes(), &[0xff; 4]].concat(),
        );
    }
    message
}

fn insert(id: u32) -> Vec<u8> {
    let (stream, topic) = DESTINATIONS[id as usize % DESTINATIONS.len()];
    let user = id % 100_003;
    let trace = u128::from(id) * 0x9e37_79b9_7f4a_7c15;
    let amount = id % 1_009;
    let payload = format!(
        "{{\"user\": {user}, \"trace\": \"{trace:032x}\", \"amount\": {amount}.5, \
         \"source\": \"web\", \"campaign\": \"early autumn sale\", \"currency\": \"EUR\"}}"
    );
    let mut message = [b"I", &TABLE_OID[..], b"N\0\x04"].concat();
    for value in [&id.to_string(), topic, stream, &payload] {
        message.extend([b"t", &(value.len() as u32).to_be_bytes()[..], value.as_bytes()].concat());
    }
    message
}
