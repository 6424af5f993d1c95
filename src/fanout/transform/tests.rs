//! The transforms, by example and against `serde_json`.

mod hidden;
mod nested;
mod senders;
mod values;

use std::convert::Infallible;

use fastrand::Rng;
use serde_json::{Value, json};

use super::scan::MAX_JSON_DEPTH;
use super::*;
use crate::config::{Config, SystemSecrets};
use crate::fanout::producer::Producer;
use crate::fanout::route::{Columns, Routed};
use crate::fanout::writer::{BatchWriter, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::status::delivery::Reason;

/// 2026-01-02T03:04:05.678901Z.
const TIME: u64 = 1_767_323_045_678_901;
const ROUTE: &str = "route.topic_field = \"e.type\"\nroute.default_stream = \"s\"\n\
    route.mapping = { a = \"A\", \"é\\n\" = \"escaped\", 7 = \"seven\", true = \"yes\", \
    null = \"never\", \"\" = \"empty\", z = { stream = \"z\", topic = \"Z\" } }\n";
const DEFAULT: &str = "route.default_topic = \"rest\"\n";
const BARE_LETTERS: &str = "'letter_without_payload'";

/// A message. With an odd id it renders its payload, as a row does, and does not lend it.
#[derive(Clone, Copy)]
struct Bytes<'a>(u128, &'a [u8]);

impl Columns for Bytes<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for Bytes<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.0, TIME)
    }

    fn payload(&self) -> Option<&[u8]> {
        self.0.is_multiple_of(2).then_some(self.1)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        if self.1 == b"huge" {
            return Err(LeftOut::TooLarge(1 << 30));
        }
        out.extend_from_slice(self.1);
        Ok(())
    }

    fn describe(&self) -> String {
        format!("message {}", self.0)
    }
}

struct Rig {
    producer: Producer,
    route: BoundRoute,
}

impl Rig {
    /// A source with these lines in `[transforms]`.
    fn new(lines: &str) -> Rig {
        Rig::accepting("", lines)
    }

    /// Like [`Rig::new`], with these entries in `accept_risks`.
    fn accepting(risks: &str, lines: &str) -> Rig {
        let is_routed = lines.contains("route.default_stream");
        let bound = if is_routed { "" } else { "stream = \"s\"\ntopic = \"t\"" };
        let text = format!(
            "[daemon]\nstate_dir = \"s\"\n[clusters.west]\naddress = \"w:1\"\ntoken = \"t\"\n\
             [sources.x]\nkind = \"random\"\nto = \"west\"\n{bound}\n\
             accept_risks = [{risks}]\n[sources.x.transforms]\n{lines}"
        );
        let config = Config::parse(&text, "t.toml", &SystemSecrets);
        let plan = config.unwrap_or_else(|errors| panic!("{errors}")).routed.remove(0).delivery;
        let mut producer = Producer::new(plan);
        Rig { route: producer.bind("", "", &[]).unwrap(), producer }
    }

    /// The topic, or else what became of the message, and the payload.
    fn send(&mut self, message: Bytes<'_>) -> (String, Vec<u8>) {
        let Rig { producer, route } = self;
        let Ok(mut prepared) =
            TransformedMessage::new(route, message, &mut producer.transform_buffers, |_, _| {});
        let routed = producer.router.admit(&mut producer.destinations, prepared.intent());
        let mut payload = Vec::new();
        prepared.write_payload(&mut payload, &[]).unwrap();
        prepared.recycle_buffers(&mut producer.transform_buffers);
        let topic = match routed {
            Routed::Destination(dest, _) => {
                producer.destinations()[dest.index()].topic.topic.to_string()
            }
            Routed::Unmatched(_) => "held".to_owned(),
            Routed::Dropped(None) => "dropped".to_owned(),
            other => panic!("{other:?}"),
        };
        (topic, payload)
    }

    fn edit(&mut self, payload: &str) -> String {
        let [lent, rendered] = [2, 3].map(|id| self.send(Bytes(id, payload.as_bytes())).1);
        assert_eq!(lent, rendered);
        String::from_utf8(lent).unwrap()
    }

    fn topic(&mut self, payload: &str) -> String {
        let (topic, written) = self.send(Bytes(2, payload.as_bytes()));
        assert_eq!(written, payload.as_bytes(), "route changes no payload");
        topic
    }

    fn unmatched(&self) -> [u64; 3] {
        let counters = self.producer.counters().rejected;
        [counters.unmatched_default, counters.unmatched_drop, counters.unmatched_error]
    }
}

#[test]
fn route_matches_strings_numbers_and_booleans_and_the_last_duplicate() {
    let mut rig = Rig::new(&format!(
        "{ROUTE}{DEFAULT}[sources.x.routing.admission]\non_missing_destination = \"drop\""
    ));
    for (payload, topic) in [
        (r#" { "x" : [{"e": 1}], "e" : { "type" : "a" } } "#, "A"),
        (r#"{"\u0065":{"t\u0079pe":"\u00e9\n"}}"#, "escaped"),
        (r#"{"x":["\ud83d"],"e":{"y":"\ude00","type":"a"}}"#, "A"),
        (r#"{"e":{"type":7}}"#, "seven"),
        (r#"{"e":{"type":"7"}}"#, "seven"),
        (r#"{"e":{"type":true}}"#, "yes"),
        (r#"{"e":{"type":""}}"#, "empty"),
        (r#"{"e":{"type":"a","type":"z"}}"#, "Z"),
        (r#"{"e":{"type":7.0}}"#, "rest"),
        (r#"{"e":{"type":"A"}}"#, "rest"),
        (r#"{"e":{"type":"a"},"e":{}}"#, "dropped"),
        (r#"{"e":{"type":null}}"#, "dropped"),
        (r#"{"e":{"type":["a"]}}"#, "dropped"),
        (r#"{"e":[{"type":"a"}]}"#, "dropped"),
        (r#"{"e.type":"a"}"#, "dropped"),
        (r#"{"e":{"type":"a"}"#, "dropped"),
        (r#"{"e":{"type":"a"}} x"#, "dropped"),
        ("", "dropped"),
    ] {
        assert_eq!(rig.topic(payload), topic, "{payload}");
    }
    assert_eq!(rig.unmatched(), [2, 8, 0]);
}

#[test]
fn without_a_policy_the_default_takes_the_unmatched_and_without_a_default_they_wait() {
    for (default, topic, counts) in [(DEFAULT, "rest", [3, 0, 0]), ("", "held", [0, 0, 3])] {
        let mut rig = Rig::new(&format!("{ROUTE}{default}"));
        for payload in [r#"{"e":{"type":"other"}}"#, "{}", "text"] {
            assert_eq!(rig.topic(payload), topic, "{payload}");
        }
        assert_eq!(rig.unmatched(), counts);
    }
}

#[test]
fn route_refuses_nesting_beyond_the_limit_and_an_edit_does_not() {
    let mut route = Rig::new(ROUTE);
    let mut delete = Rig::new("delete_fields.fields = [\"e\"]");
    for (open, close) in [("[", "]"), ("{\"k\":", "}")] {
        for depth in [MAX_JSON_DEPTH, MAX_JSON_DEPTH + 1, 1_000_000] {
            let value = format!("{}1{}", open.repeat(depth), close.repeat(depth));
            let payload = format!(r#"{{"e":{{"type":"a"}},"x":{value}}}"#);
            let is_read = depth <= MAX_JSON_DEPTH;
            assert_eq!(route.topic(&payload), if is_read { "A" } else { "held" });
            assert_eq!(delete.edit(&payload), format!(r#"{{"x":{value}}}"#));
        }
    }
}

#[test]
fn each_transform_sees_the_result_of_the_one_before() {
    let unwrap = "unwrap_envelope.field = \"d\"\n";
    let delete = "delete_fields.fields = [\"e\"]\n";
    let message = Bytes(3, br#"{"e":{"type":"z"},"d":{"e":{"type":"a"},"n":1}}"#);
    for (order, topic, payload) in [
        ([unwrap, ROUTE, delete], "A", r#"{"n":1}"#),
        ([ROUTE, unwrap, delete], "Z", r#"{"n":1}"#),
        ([delete, ROUTE, unwrap], "held", r#"{"e":{"type":"a"},"n":1}"#),
    ] {
        assert_eq!(Rig::new(&order.concat()).send(message), (topic.to_owned(), payload.into()));
    }
}

#[test]
fn edits_keep_the_order_the_digits_and_the_bytes_of_other_fields() {
    let long = "9".repeat(5000);
    let kept = format!(r#""z" : 0.10e+999,"\u0079":[ 1.0, "\/" ],"big":{long}.{long},"i":{long}"#);
    let payload = format!(" {{ {kept} ,\n\"a\": 1, \"\\u0061\": 2 }}\n");
    for (lines, expected) in [
        ("delete_fields.fields = [\"a\", \"y.0\"]", format!("{{{kept}}}")),
        ("delete_fields.fields = [\"absent\"]", payload.clone()),
        ("filter_fields.patterns = []", payload.clone()),
        ("filter_fields.keep_fields = [\"i\", \"big\", \"y\", \"z\"]", format!("{{{kept}}}")),
        ("unwrap_envelope.field = \"y\"", r#"[ 1.0, "\/" ]"#.to_owned()),
        ("unwrap_envelope.field = \"absent\"", payload.clone()),
        (
            r#"add_fields.fields = [{ key = "b\"", value.static = 4 },
                                    { key = "a", value.static = 3 }]"#,
            format!(r#"{{{kept},"a": 3,"b\"":4}}"#),
        ),
    ] {
        let (name, _) = lines.split_once('.').unwrap();
        let mut rig = Rig::new(&format!("{lines}\n{name}.on_unreadable = 'pass'"));
        assert_eq!(rig.edit(&payload), expected, "{lines}");
        for other in [r#"[{"a":1}]"#, "\"a\"", "7", "text", r#"{"a":1,}"#, r#"{"a":1}{}"#] {
            assert_eq!(rig.edit(other), other, "{lines}");
        }
    }
}

#[test]
fn duplicate_keys_do_not_multiply_a_value_that_is_set() {
    let value = "v".repeat(1_000);
    let lines = format!("update_fields.fields = [{{ key = \"a\", value.static = \"{value}\" }}]");
    let payload = format!(r#"{{"a":0,"b":1{}}}"#, r#","a":0"#.repeat(1_000));
    assert_eq!(Rig::new(&lines).edit(&payload), format!(r#"{{"a":"{value}","b":1}}"#));
}

#[test]
fn static_values_of_every_type_become_json() {
    for (toml, expected) in [
        (r#""a\"\n\u0001é""#, r#""a\"\n\u0001é""#),
        ("-9_223_372_036_854_775_808", "-9223372036854775808"),
        ("[+1, 0xff, 0o17, 0b11]", "[1,255,15,3]"),
        (
            "[+1.50, 1_0e-0_2, -0.0, 0.1234567890123456789]",
            "[1.50,10e-02,-0.0,0.1234567890123456789]",
        ),
        ("[1979-05-27T07:32:00Z, 1979-05-27]", r#"["1979-05-27T07:32:00Z","1979-05-27"]"#),
        ("{ z = true, a.b = [[], {}] }", r#"{"z":true,"a":{"b":[[],{}]}}"#),
    ] {
        let lines = format!("add_fields.fields = [{{ key = \"k\", value.static = {toml} }}]");
        assert_eq!(Rig::new(&lines).edit("{}"), format!("{{\"k\":{expected}}}"));
    }
}

#[test]
fn computed_values_follow_from_the_id_and_time_of_the_message() {
    let kinds = ["date_time", "timestamp_seconds", "timestamp_millis", "timestamp_micros"];
    let kinds = kinds.iter().chain(&["timestamp_nanos", "uuid_v4", "uuid_v4", "uuid_v7"]);
    let entry = |(key, kind)| format!("{{ key = \"{key}\", value.computed = \"{kind}\" }},");
    let entries: String = kinds.enumerate().map(entry).collect();
    let mut rig = Rig::new(&format!("add_fields.fields = [{entries}]"));
    let [first, again, other] = [2, 2, 4].map(|id| {
        let object: Value = serde_json::from_slice(&rig.send(Bytes(id, b"{}")).1).unwrap();
        Vec::from_iter(object.as_object().unwrap().values().cloned())
    });
    let date = "2026-01-02T03:04:05.678901+00:00";
    let times = json!([date, TIME / 1_000_000, TIME / 1000, TIME, TIME * 1000]);
    assert_eq!(Value::from(&first[..5]), times);
    assert_eq!(first, again);
    assert!(first[5] != first[6] && (5..8).all(|index| first[index] != other[index]));
    for (uuid, version) in first[5..].iter().zip(["4", "4", "7"]) {
        let parts: Vec<&str> = uuid.as_str().unwrap().split('-').collect();
        assert!(parts.iter().map(|part| part.len()).eq([8, 4, 4, 4, 12]), "{uuid}");
        assert!(parts[2].starts_with(version) && parts[3].starts_with(['8', '9', 'a', 'b']));
    }
    let millis = first[7].as_str().unwrap()[..13].replace('-', "");
    assert_eq!(u64::from_str_radix(&millis, 16), Ok(TIME / 1000));
}

#[test]
fn every_pattern_keeps_the_fields_that_it_names() {
    let payload = r#"{"u_a":5,"u_b":5.5,"b_u":"x\u0079z","n":null,"t":true,"o":{"k":[1]},"l":[]}"#;
    for (pattern, kept) in [
        ("key_pattern.exact = \"n\"", "n"),
        ("key_pattern.starts_with = \"u_\"", "u_a u_b"),
        ("key_pattern.ends_with = \"u\"", "b_u"),
        ("key_pattern.contains = \"b\"", "b_u u_b"),
        ("key_pattern.regex = \"_[au]\"", "b_u u_a"),
        ("value_pattern.equals = 5", "u_a"),
        ("value_pattern.equals = \"xyz\"", "b_u"),
        ("value_pattern.equals = { k = [1] }", "o"),
        ("value_pattern.contains = \"y\"", "b_u"),
        ("value_pattern.regex = \"^x|5\"", "b_u"),
        ("value_pattern.greater_than = 5", "u_b"),
        ("value_pattern.less_than = 5.5", "u_a"),
        ("value_pattern.between = [5, 5.5]", "u_a u_b"),
        ("value_pattern = \"is_null\"", "n"),
        ("value_pattern = \"is_not_null\"", "b_u l o t u_a u_b"),
        ("value_pattern = \"is_string\"", "b_u"),
        ("value_pattern = \"is_boolean\"", "t"),
        ("value_pattern = \"is_object\"", "o"),
        ("value_pattern = \"is_array\"", "l"),
        ("value_pattern = \"is_number\", key_pattern.contains = \"b\"", "u_b"),
    ] {
        let edited = Rig::new(&format!("filter_fields.patterns = [{{ {pattern} }}]")).edit(payload);
        let edited: Value = serde_json::from_str(&edited).unwrap();
        let names: Vec<&str> = edited.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(names.join(" "), kept, "{pattern}");
    }
}

#[test]
fn a_message_too_large_to_route_follows_the_admission_policy() {
    let letters = "\"dead_letter\"\ndead_letter = { stream = \"s\", topic = \"dead\" }";
    for default in [DEFAULT, ""] {
        for (policy, risks, written, held) in [
            ("\"error\"", "", 0, 1),
            ("\"error\"", BARE_LETTERS, 0, 1),
            ("\"drop\"", "", 0, 0),
            (letters, "", 0, 1),
            (letters, BARE_LETTERS, 2, 0),
        ] {
            let lines = format!(
                "{ROUTE}{default}[sources.x.routing.admission]\n\
                 on_missing_destination = \"drop\"\non_admission_failure = {policy}"
            );
            let mut rig = Rig::accepting(risks, &lines);
            let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
            let Ok(()) = batch.append(&rig.route, Bytes(1, b"huge"));
            batch.refuse_oversized(&rig.route, Bytes(2, b""), 1 << 30);
            assert_eq!(rig.producer.counters().rejected.rejected[Reason::TooLarge.index()], 2);
            assert_eq!(rig.unmatched(), [0; 3]);
            if held == 0 {
                assert_eq!(rig.producer.open_messages(), written, "{policy}");
            }
            rig.producer.close(Default::default());
            assert_eq!(rig.producer.delivery_problems(Default::default()).len(), held, "{policy}");
        }
    }
}

#[test]
fn a_list_is_admitted_and_written_as_its_messages_would_be_one_by_one() {
    let list = [Bytes(2, br#"{"e":{"type":"a"}}"#), Bytes(4, br#"{"e":{"type":"z"}}"#)];
    for edit in ["", "delete_fields = { fields = ['e'], on_unreadable = 'pass' }"] {
        let [mut all, mut each] = [(); 2].map(|()| Rig::new(&format!("{ROUTE}{edit}")));
        let mut batch = BatchWriter::new(&mut all.producer, usize::MAX, false);
        let with_text = list.into_iter().chain([Bytes(6, b"text")]);
        let refusal = batch.admit_all_or_none(&all.route, with_text).err().unwrap();
        assert_eq!((refusal.refused_message_index, refusal.reason), (2, None));
        let admitted = batch.admit_all_or_none(&all.route, list.into_iter()).unwrap();
        assert_eq!(admitted.destinations().len(), 2);
        let Ok(()) = batch.append_admitted(&all.route, list.into_iter(), admitted);
        let mut batch = BatchWriter::new(&mut each.producer, usize::MAX, false);
        list.into_iter().try_for_each(|message| batch.append(&each.route, message)).unwrap();
        assert_eq!(all.producer.open_bytes(), each.producer.open_bytes());
    }
}

/// Appends a JSON value with white space, escapes and duplicate keys.
fn generate(rng: &mut Rng, depth: u32, out: &mut String) {
    const KEYS: [&str; 7] = ["e", "\\u0065", "type", "t\\u0079pe", "d", "k", "\\\"}"];
    const SCALARS: [&str; 9] =
        ["\"a\"", "\"\\u007a\"", "\"é\\n\"", "\"],\\\\\"", "7", "-1.25", "true", "false", "null"];
    out.push_str(["", "", " ", "\r\n\t"][rng.usize(..4)]);
    let is_object = rng.u32(..4) < depth + 1 && depth > 0;
    let is_array = rng.u8(..8) == 0;
    if !is_object && !is_array {
        return out.push_str(SCALARS[rng.usize(..SCALARS.len())]);
    }
    out.push(if is_object { '{' } else { '[' });
    for index in 0..rng.u8(..if is_object { 6 } else { 3 }) {
        out.push_str(if index > 0 { [",", " , "][rng.usize(..2)] } else { "" });
        if is_object {
            out.push_str(&format!("\"{}\" :", KEYS[rng.usize(..KEYS.len())]));
        }
        generate(rng, depth.saturating_sub(1), out);
    }
    out.push(if is_object { '}' } else { ']' });
}

/// A transform, and what it does to a tree.
type Model = (&'static str, fn(&mut Value));

const MODELS: [Model; 6] = [
    (ROUTE, |_| {}),
    ("unwrap_envelope.field = \"d\"\n", |value| *value = value.get("d").unwrap_or(value).clone()),
    ("delete_fields = { fields = ['type', '\"}'], on_unreadable = 'pass' }\n", |value| {
        value
            .as_object_mut()
            .into_iter()
            .for_each(|it| it.retain(|k, _| k != "type" && k != "\"}"));
    }),
    ("add_fields.fields = [{ key = \"k\", value.static = [1] }]\n", |value| {
        value.as_object_mut().map(|object| object.insert("k".into(), json!([1])));
    }),
    (
        "update_fields.on_unreadable = 'pass'\nupdate_fields.fields = [\
         { key = \"type\", value.static = 1, condition = \"key_exists\" },\
         { key = \"e\", value.static.type = \"z\", condition = \"key_not_exists\" }]\n",
        |value| {
            let Some(object) = value.as_object_mut() else { return };
            object.entry("type").and_modify(|value| *value = json!(1));
            object.entry("e").or_insert(json!({ "type": "z" }));
        },
    ),
    (
        "filter_fields = { keep_fields = [\"d\"], include_matching = false, patterns = \
         [{ value_pattern = \"is_string\" }, { value_pattern.less_than = 0 }], \
         on_unreadable = 'pass' }\n",
        |value| {
            let matches = |it: &Value| it.is_string() || it.as_f64().is_some_and(|n| n < 0.0);
            value
                .as_object_mut()
                .into_iter()
                .for_each(|it| it.retain(|k, v| k == "d" || !matches(v)));
        },
    ),
];

fn modelled_topic(payload: &Value) -> &'static str {
    match &payload["e"]["type"] {
        text if text == "a" => "A",
        text if text == "z" => "Z",
        text if text == "é\n" => "escaped",
        number if number == 7 || number == "7" => "seven",
        Value::Bool(true) => "yes",
        text if text == "" => "empty",
        _ => "held",
    }
}

#[test]
fn any_order_of_transforms_agrees_with_serde_json_on_sound_and_damaged_payloads() {
    let mut matched = 0;
    let mut malformed = 0;
    for seed in 0..100 {
        let mut rng = Rng::with_seed(seed);
        let mut models = MODELS;
        rng.shuffle(&mut models);
        let mut rig = Rig::new(&models.map(|(lines, _)| lines).concat());
        for id in 0..100 {
            let mut text = String::new();
            generate(&mut rng, 3, &mut text);
            let at = text.floor_char_boundary(rng.usize(..text.len()));
            match rng.u8(..8) {
                0 => drop(text.remove(at)),
                1 => text.insert(at, char::from(*rng.choice(b"{}[]\",:\\0 ").unwrap())),
                _ => {}
            }
            let (topic, payload) = rig.send(Bytes(id, text.as_bytes()));
            let Ok(mut expected) = serde_json::from_str::<Value>(&text) else {
                assert_eq!((&*topic, &*payload), ("held", text.as_bytes()), "seed {seed}");
                malformed += 1;
                continue;
            };
            for (lines, model) in models {
                model(&mut expected);
                if lines == ROUTE {
                    assert_eq!(topic, modelled_topic(&expected), "seed {seed}: {text}");
                }
            }
            assert_eq!(
                serde_json::from_slice(&payload).ok(),
                Some(expected),
                "seed {seed}: {text}"
            );
            matched += u32::from(topic != "held");
        }
    }
    assert!(matched > 1000 && malformed > 1000, "{matched} matched, {malformed} malformed");
}

#[test]
fn a_byte_order_mark_hides_no_field_and_stays_in_an_unedited_payload() {
    let rig = Rig::new(&format!("{ROUTE}delete_fields.fields = [\"ssn\"]"));
    for (payload, expected) in [
        ("\u{feff}{\"ssn\":1, \"e\":{\"type\":7}}", "{\"e\":{\"type\":7}}"),
        ("\u{feff} {\"e\": {\"type\":7}}", "\u{feff} {\"e\": {\"type\":7}}"),
    ] {
        let message = Bytes(0, payload.as_bytes());
        let mut is_mapped = false;
        let observe = |_: &Transform, it: TransformOutcome<'_>| {
            is_mapped |= matches!(it, TransformOutcome::Routed(_, Some(_)))
        };
        let Ok(it) =
            TransformedMessage::new(&rig.route, message, &mut TransformBuffers::default(), observe);
        assert_eq!((it.payload(), is_mapped), (Some(expected.as_bytes()), true));
    }
}

#[test]
fn an_update_hides_a_field_with_any_value_unless_it_only_adds() {
    let hides = |field: &str| {
        let text = format!(
            "[daemon]\nstate_dir = \"s\"\n[clusters.west]\naddress = \"w:1\"\ntoken = \"t\"\n\
             [sources.x]\nkind = \"random\"\nto = \"west\"\nstream = \"s\"\ntopic = \"t\"\n\
             transforms.update_fields.fields = [{{ key = \"mail\", {field} }}]"
        );
        let config = Config::parse(&text, "t.toml", &SystemSecrets);
        config.unwrap_or_else(|errors| panic!("{errors}")).routed[0].delivery.hides_fields()
    };
    assert!(hides("value.static = 0") && hides("value.computed = \"uuid_v4\""));
    assert!(!hides("value.static = 0, condition = \"key_not_exists\""));
}

#[test]
fn unparsed_payloads_are_logged_ever_more_rarely() {
    let mut rig = Rig::new("delete_fields = { fields = ['ssn'], on_unreadable = 'pass' }");
    let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
    for id in 1..=99 {
        let Ok(()) = batch.append(&rig.route, Bytes(id, b"{\"ssn\":1,}"));
    }
    let log = format!("{:?}", rig.producer.take_notices());
    assert_eq!(log.matches("unparsed_payload: delete_fields").count(), 2, "{log}");
}

#[test]
fn the_elements_of_another_array_have_other_positions() {
    let positions = |path: &str| {
        let rig = Rig::new(&format!("split.path = {path:?}"));
        let mut scratch = TransformBuffers::default();
        let message = Bytes(2, br#"{"x":[1,1],"y":[2,1]}"#);
        let Ok(mut it) = TransformedMessage::new(&rig.route, message, &mut scratch, |_, _| {});
        let first = it.position();
        assert!(it.advance_to_next_element(&mut scratch, |_, _| {}));
        (first, it.position())
    };
    let (x, y) = (positions("x"), positions("y"));
    assert!(x.0 != x.1 && x.0 != y.0 && x.1 == y.1);
}

#[test]
fn the_buffers_of_an_edit_do_not_grow_with_the_members_of_an_object() {
    let members: String = (0..100_000).map(|number| format!("\"k{number}\": 1, ")).collect();
    let json = format!("{{{members}\"k1\": 2}}");
    let edit = crate::config::ObjectEdit { deleted: vec!["k1".into()], ..Default::default() };
    let mut buffers = Vec::new();
    let mut editor = FieldEditor {
        scanner: &mut JsonScanner::default(),
        spare_object_buffers: &mut buffers,
        message_id_and_origin_us: (1, TIME),
        original_payload_len: json.len(),
        hides: true,
    };
    let mut out = Vec::new();
    let change = editor.edit_payload(&Edit::Object(edit), json.as_bytes(), &mut out);
    assert_eq!(change, Ok(ValueChange::Replace));
    let edited: serde_json::Map<String, Value> = serde_json::from_slice(&out).unwrap();
    assert!(edited.len() == 99_999 && !edited.contains_key("k1"));
    assert!(out.capacity() <= json.len() && buffers[0].capacity() < 1024);
}
