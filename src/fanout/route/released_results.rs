//! Checks that the released routing keys give the results of release 0.7.0.
//!
//! Seeded configurations and messages pass the batch writer, and the dead letters are then replayed
//! under a second configuration. Each line of the golden file is the hash of a hundred transcripts.
//! The transcripts differ from those of release 0.7.0 in two ways: dead letters have the headers
//! `tidegate_columns.N`, and a replay uses a column only if those headers prove its value.
//!
//! With `TIDEGATE_TEST_TRANSCRIPTS=1` and `--nocapture`, the test prints the transcripts, so that
//! those of two commits can be compared.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;

use fastrand::Rng;
use serde_json::{Value, json};
use twox_hash::XxHash3_64;

use super::{BoundRoute, Columns};
use crate::batch::TopicName;
use crate::config::{
    Config, DeliveryPlan, Edit, FieldTransform, KeyEncoding, PartitionBy, SystemSecrets, Transform,
};
use crate::fanout::dead_letter::{DeadLetterMessage, LetterRestorer};
use crate::fanout::group::Content;
use crate::fanout::naming::of_boolean;
use crate::fanout::producer::Producer;
use crate::fanout::writer::{BatchWriter, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_header;

const GOLDEN: &str = include_str!("../../../tests/golden/released_routing.txt");
const COLUMNS: [(&str, bool); 4] =
    [("id", true), ("kind", false), ("tenant", false), ("user", false)];
const VALUES: [&str; 14] = [
    "a",
    "a",
    "b",
    "order.paid",
    "order.a.late",
    "x.late",
    "7",
    "2",
    "t",
    "",
    " ",
    "a\n",
    "dead",
    "other",
];

fn pick<'a>(rng: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[rng.usize(..choices.len())]
}

/// One line from each list, of which an empty one sets nothing.
fn lines(rng: &mut Rng, lists: &[&[&str]]) -> String {
    lists.iter().map(|list| format!("{}\n", pick(rng, list))).collect()
}

fn column_keys(rng: &mut Rng) -> String {
    const DEFAULT: &str = "routing.default_stream = 's'\nrouting.default_topic = 'other'";
    let naming = match rng.u8(..6) {
        0 => "stream = 's'\ntopic = 'all'\n".to_owned(),
        1 => "routing.stream_template = '{schema}'\nrouting.topic_template = 't.{table}'\n".into(),
        2 => lines(rng, &[&["", DEFAULT]]),
        _ => lines(
            rng,
            &[
                &[DEFAULT],
                &["", "routing.topic_column = 'kind'", "routing.topic_column = 'kind'"],
                &["", "routing.stream_column = 'tenant'", "routing.stream_column = 'kind'"],
                &["", "routing.strip_routing_columns = true"],
            ],
        ),
    };
    let keys = [
        "",
        "routing.partition_by = 'identity'",
        "routing.partition_key_column = 'user'",
        "routing.partition_key_column = 'user'\nrouting.partition_key_encoding = 'key_u32'",
        "routing.partition_key_column = 'user'\nrouting.partition_key_encoding = 'partition_id'",
    ];
    let own = ["", "routing.by_table.orders = { stream = 'c', topic = 'orders' }"];
    naming + &lines(rng, &[&keys, &own])
}

fn route_transform(rng: &mut Rng) -> String {
    let mapping = "mapping = { a = 'A', 7 = 'seven', '' = 'empty', 'order.*' = 'orders', \
                   '*.late' = { stream = 'z', topic = 'late' }, 'o*.a.*' = 'inner', b = 'no' }";
    lines(
        rng,
        &[
            &["[sources.x.transforms.route]\ndefault_stream = 's'"],
            &["topic_field = 'kind'", "topic_field = 'kind'", "topic_header = 'X-Kind'", ""],
            &["", mapping, mapping, "mapping = { b = 'B', '*' = 'any' }"],
            &["", "topic_template = 'e.{value}'", "topic_template = '{value}'"],
            &["", "default_topic = 'other'"],
            &["", "partition_key_field = 'user'", "partition_key_header = 'x-kind'"],
        ],
    )
}

fn admission(rng: &mut Rng) -> String {
    let letters = "on_admission_failure = 'dead_letter'\n\
                   dead_letter = { stream = 's', topic = 'dead' }";
    let missing = |policy: &str| format!("on_missing_destination = '{policy}'");
    let allowed = "mode = 'allowlist'\nallowlist = [{ stream = '*', topic = 'o*' }, \
                   { stream = '*', topic = 'a*' }, { stream = 's', topic = 'e.a' }]";
    let denied = "mode = 'denylist'\ndenylist = [{ stream = '*', topic = 'no' }, \
                  { stream = '*', topic = '*a' }, { stream = 'b', topic = '*' }]";
    let [drops, holds, keeps] = ["drop", "error", "dead_letter"].map(missing);
    lines(
        rng,
        &[
            &["[sources.x.routing.topic_defaults]\npartitions_count = 4"],
            &["[sources.x.routing.admission]\nmax_destinations = 200"],
            &["", allowed, denied],
            &["", "on_admission_failure = 'drop'", letters, letters],
            &["", "", &drops, &holds, &keeps],
        ],
    )
}

/// A valid configuration that uses only released keys.
fn configuration(rng: &mut Rng, has_tables: bool) -> (String, Arc<DeliveryPlan>) {
    loop {
        let mut text = String::from(
            "[daemon]\nstate_dir = 's'\n[clusters.w]\naddress = 'w:1'\ntoken = 't'\n\
             [sources.x]\nto = 'w'\n",
        );
        text += match has_tables {
            true => "kind = 'postgres_cdc'\nconnection = 'postgresql://u@h/d'\ntables = '*'\n",
            false => "kind = 'http'\nlisten = '127.0.0.1:1'\n",
        };
        let edits = [
            "[sources.x.transforms.split]\npath = 'items'\n",
            "[sources.x.transforms.delete_fields]\nfields = ['kind']\n",
            "[sources.x.transforms.add_fields]\npaths = [{ key = 'n', value.static = 1 }]\n",
        ];
        let mut transforms = Vec::from_iter(edits.map(str::to_owned));
        transforms.retain(|_| rng.u8(..4) == 0);
        if rng.u8(..5) < if has_tables { 2 } else { 4 } {
            transforms.push(route_transform(rng));
        } else {
            text += &if has_tables { column_keys(rng) } else { "stream='s'\ntopic='all'\n".into() };
            let only_key = "[sources.x.transforms.route]\npartition_key_field = 'user'\n";
            transforms.push(pick(rng, &["", "", "", only_key]).to_owned());
        }
        rng.shuffle(&mut transforms);
        text += &(transforms.concat() + &admission(rng));
        // The text is part of the hashed transcript, so the webhook's token is only in this copy.
        let with_token = text.replace("kind = 'http'\n", "kind = 'http'\ntoken = 't'\n");
        // That release admitted numeric names, and wrote dead letters without a payload.
        let risks = "to = 'w'\naccept_risks = ['numeric_name', 'letter_without_payload']\n";
        let accepting = with_token.replace("to = 'w'\n", risks);
        let parsed_text = accepting.replace("fields = ['kind']", STAND_IN_FOR_KIND);
        if let Ok(mut config) = Config::parse(&parsed_text, "t.toml", &SystemSecrets) {
            let mut plan = with_kind_deleted(config.routed.remove(0).delivery);
            // In that release, the default of `partition_by` was "balanced".
            if plan.routing.partition_by == PartitionBy::Auto {
                Arc::make_mut(&mut plan).routing.partition_by = PartitionBy::Balanced;
            }
            return (text, plan);
        }
    }
}

/// A capture may not delete the field `kind`, because its record has none. An [`Event`] does have
/// it, so the configuration names a key of the record, which [`with_kind_deleted`] replaces.
const STAND_IN_FOR_KIND: &str = "fields = ['timestamp']\non_unreadable = 'pass'";

fn with_kind_deleted(mut plan: Arc<DeliveryPlan>) -> Arc<DeliveryPlan> {
    for transform in &mut Arc::make_mut(&mut plan).transforms {
        if let Transform::Fields(FieldTransform { edit: Edit::Object(edit), .. }) = transform {
            edit.deleted = vec!["kind".to_owned()];
        }
    }
    plan
}

/// A row or a request. Its payload is its columns as JSON, unless it is plain text.
#[derive(Clone, Copy, Debug)]
struct Event<'a> {
    id: u128,
    texts: &'a [Option<&'a str>],
    /// The `kind` of each element of the field `items`, which exists if there is one.
    items: &'a [&'a str],
    plain_text: Option<&'a str>,
}

impl Columns for Event<'_> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.texts.get(index)?.map(str::as_bytes)
    }
}

impl SourceMessage for Event<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.id, 5)
    }

    fn payload(&self) -> Option<&[u8]> {
        self.plain_text.map(str::as_bytes)
    }

    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Infallible>> {
        let kept = self.texts.iter().enumerate().filter(|(index, _)| !stripped.contains(index));
        let mut object: Value = kept.map(|(index, text)| (COLUMNS[index].0, json!(text))).collect();
        if !self.items.is_empty() {
            object["items"] = self.items.iter().map(|it| json!({"kind": it, "user": 7})).collect();
        }
        out.extend(self.plain_text.map_or_else(|| object.to_string(), str::to_owned).bytes());
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        encode_header(out, "x-kind", self.texts.get(2).copied().flatten().unwrap_or_default());
    }

    fn describe(&self) -> String {
        format!("event {}", self.id)
    }
}

/// The route of one of several tables, or of a message that names its destination.
fn bind(rng: &mut Rng, writer: &mut BatchWriter<'_>, plan: &DeliveryPlan) -> BoundRoute {
    if plan.route().is_none() && rng.u8(..8) == 0 {
        let to = TopicName::new("s", pick(rng, &VALUES));
        return writer.bind_to_named_destination(&to, rng.bool().then_some(KeyEncoding::Bytes));
    }
    if !plan.has_tables {
        return writer.bind_tableless_route();
    }
    let tables = [("events", 4), ("events", 4), ("orders", 4), ("narrow", 2), ("bare", 1)];
    let (table, columns) = tables[rng.usize(..tables.len())];
    let route = writer.bind_table_route("public", table, &COLUMNS[..columns]).unwrap();
    let is_boolean = rng.u8(..4) == 0;
    route.with_name_conversions(|index| (is_boolean && index == 1).then_some(of_boolean))
}

/// Appends one message in one of the ways in which sources do.
fn append(rng: &mut Rng, writer: &mut BatchWriter<'_>, plan: &DeliveryPlan, log: &mut String) {
    let route = bind(rng, writer, plan);
    let mut value = || (rng.u8(..6) > 0).then(|| pick(rng, &VALUES));
    let [texts, earlier] = [(); 2].map(|()| [value(), value(), value(), value()]);
    let items = Vec::from_iter([value(), value()].into_iter().flatten());
    let plain_text = [Some("text"), Some("kind=a&user=2")].get(rng.usize(..20)).copied().flatten();
    let event = Event { id: rng.u128(1..1000), texts: &texts, items: &items, plain_text };
    let _ = writeln!(log, "> {event:?}");
    match rng.u8(..12) {
        0 => writer.refuse_oversized(&route, Event { texts: &[], ..event }, 1 << 30),
        1 if plan.has_tables => {
            let truncate = Event { texts: &[], items: &[], plain_text: None, ..event };
            let Ok(()) = writer.append_to_every_partition(&route, truncate);
        }
        2 | 3 if plan.has_tables && !plan.splits() => {
            let event = Event { plain_text: None, ..event };
            let old = Event { texts: &earlier, ..event };
            let reads_payload = plan.route().is_some() || plan.partition_key().is_some();
            let [old_route, new_route] = [old, event].map(|model| {
                let pinned = reads_payload.then(|| writer.route_like(&route, model));
                pinned.flatten().unwrap_or_else(|| route.clone())
            });
            let moves = writer.update_moves_row((&old_route, &old), (&new_route, &event), false);
            let _ = writeln!(log, "moves from {earlier:?}: {moves}");
            let Ok(()) = writer.append(&old_route, Event { items: &[], ..old });
            let Ok(()) = writer.append(&new_route, event);
        }
        _ => {
            let Ok(()) = writer.append(&route, event);
        }
    }
}

fn has_transform_after_route(plan: &DeliveryPlan) -> bool {
    plan.transforms.iter().skip_while(|it| it.name() != "route").count() > 1
}

fn transcript(seed: u64) -> String {
    let rng = &mut Rng::with_seed(seed);
    let has_tables = rng.u8(..3) > 0;
    let [(mut log, plan), (later_text, later_plan)] =
        [(); 2].map(|()| configuration(rng, has_tables));
    let _ = writeln!(log, "replayed under\n{later_text}");
    let mut restorers = [&plan, &later_plan].map(|it| (LetterRestorer::new(it), it.clone()));
    let mut producer = Producer::new(plan.clone());
    for _ in 0..30 {
        append(rng, &mut BatchWriter::new(&mut producer, usize::MAX, false), &plan, &mut log);
        for group in producer.open_batch.close_batch() {
            let to = &producer.destinations.at(group.dest);
            let _ =
                writeln!(log, "{:?} {:?} {:?}", to.topic.to_string(), to.standing, group.target);
            let Content::Batch(record) = &group.content else { continue };
            for message in record.messages() {
                let (id, payload, headers) =
                    (message.id(), message.payload(), message.user_headers());
                let _ =
                    writeln!(log, "  {id} {} {}", payload.escape_ascii(), headers.escape_ascii());
                let letter = DeadLetterMessage::parse(payload, headers);
                for (restorer, plan) in restorers.iter_mut().filter(|_| letter.reason().is_some()) {
                    // That release forgot the value if a later transform could not read the
                    // payload, and so disagreed with its own daemon.
                    if letter.reason() == Some("unreadable") && has_transform_after_route(plan) {
                        continue;
                    }
                    let restored = restorer.restore(&letter, id, 5);
                    for it in restored.iter().flatten() {
                        let (to, payload) = (it.to.to_string(), it.payload.escape_ascii());
                        let _ = writeln!(log, "    {to:?} {:?} {} {payload}", it.partition, it.id);
                    }
                    let _ = writeln!(log, "    stays: {:?}", restored.err());
                }
            }
        }
    }
    let outcomes = producer.outcomes.entries().iter();
    let outcomes = Vec::from_iter(outcomes.map(|it| (it.outcome.as_str(), it.reason, it.count)));
    // That release had no counter for numeric names, which is the last one and stays at 0.
    let counters = format!("{:?}", producer.router.counters()).replace(", 0]", "]");
    log + &format!("{counters} {outcomes:?}\n")
}

#[test]
#[allow(clippy::disallowed_methods)] // It prints the transcripts on request.
fn the_released_keys_give_the_released_destinations_ids_and_payloads() {
    let hundreds = (0..20).map(|hundred| (0..100).map(move |seed| hundred * 100 + seed));
    let transcripts: Vec<String> = hundreds.map(|seeds| seeds.map(transcript).collect()).collect();
    if std::env::var_os("TIDEGATE_TEST_TRANSCRIPTS").is_some() {
        print!("{}", transcripts.concat());
    }
    let hash = |text: &String| format!("{:016x}\n", XxHash3_64::oneshot(text.as_bytes()));
    assert_eq!(String::from_iter(transcripts.iter().map(hash)), GOLDEN);
}
