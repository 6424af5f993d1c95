//! Splits, headers, forms and partition keys.

use std::collections::BTreeSet;

use super::*;
use crate::config::Selector;
use crate::fanout::partition::{PartitionRequest, hash};
use crate::iggy_wire::build::{encode_header, encode_typed};

/// The id, the topic, the payload and the partition request of each message that one becomes.
fn messages(rig: &mut Rig, message: Bytes<'_>) -> Vec<(u128, String, String, PartitionRequest)> {
    let Rig { producer, route } = rig;
    let Ok(mut it) =
        TransformedMessage::new(route, message, &mut producer.transform_buffers, |_, _| {});
    let mut all = Vec::new();
    let mut has_message = !it.is_empty_split();
    while has_message {
        let topic = match producer.router.admit(&mut producer.destinations, it.intent()) {
            Routed::Destination(dest, _) => producer.destinations.at(dest).topic.topic.to_string(),
            _ => "held".to_owned(),
        };
        let payload = String::from_utf8_lossy(it.payload().unwrap()).into_owned();
        all.push((it.identity().0, topic, payload, it.intent().partition));
        has_message = it.advance_to_next_element(&mut producer.transform_buffers, |_, _| {});
    }
    all
}

fn shown(lines: &str, payload: &str) -> String {
    let [lent, rendered] = [2, 3].map(|id| {
        let all = messages(&mut Rig::new(lines), Bytes(id, payload.as_bytes()));
        Vec::from_iter(all.iter().map(|it| format!("{}:{}", it.1, it.2))).join(" ")
    });
    assert_eq!(lent, rendered);
    lent
}

#[test]
fn the_transforms_after_a_split_see_each_element_and_those_before_it_the_whole() {
    let delete = "delete_fields = { fields = ['e'], on_unreadable = 'pass' }";
    let each = format!("split = {{}}\n{ROUTE}{delete}");
    let batch = "\u{feff} [ {\"e\":{\"type\":\"a\"},\"n\":1} ,{\"e\":{\"type\":\"z\"}}, 7 ]\n";
    assert_eq!(shown(&each, batch), r#"A:{"n":1} Z:{} held:7"#);
    assert_eq!(shown(&each, "[]"), "");
    assert_eq!(shown(&each, r#"{"e":{"type":"a"}}"#), "A:{}");
    assert_eq!(shown(&each, "[1,2] x"), "held:[1,2] x");
    let whole = format!("{ROUTE}split.path = \"d.list\"");
    let envelope = r#"{"e":{"type":"z"},"d":{"list":[0],"list":[[1],"x"]}}"#;
    assert_eq!(shown(&whole, envelope), r#"Z:[1] Z:"x""#);
}

#[test]
fn equal_elements_have_distinct_ids_that_repeat_with_their_message() {
    let mut rig = Rig::new("split = {}");
    let mut ids = |id, payload: &[u8]| -> Vec<u128> {
        messages(&mut rig, Bytes(id, payload)).into_iter().map(|it| it.0).collect()
    };
    assert_eq!(ids(1, b"[0,0,0]"), ids(1, b"[0, 0, 0]"));
    let all = [ids(1, b"[0,0,0]"), ids(2, b"[0,0,0]"), ids(0, b"[0,0]"), ids(0, b"[1,1]")];
    assert_eq!(BTreeSet::from_iter(all.concat()).len(), 10);
}

#[test]
fn an_array_with_too_many_elements_is_refused_whole() {
    let max = max_messages_per_payload(0);
    let array = |count: usize| format!("[{}0]", "0,".repeat(count - 1));
    let find = |count| {
        split::array_element_ranges(array(count).as_bytes(), &[], max, &mut JsonScanner::default())
    };
    assert_eq!(find(max).unwrap().unwrap().len(), max);
    let mut rig = Rig::new("split = {}");
    let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
    let Ok(()) = batch.append(&rig.route, Bytes(2, array(max + 1).as_bytes()));
    assert_eq!(
        (
            rig.producer.open_messages(),
            rig.producer.transform_buffers.unreadable_counts.refused_messages
        ),
        (1, 1)
    );
}

#[test]
fn a_field_is_the_partition_key_with_or_without_a_mapping() {
    let key = "route.partition_key_field = [\"u.id\"]\n";
    let fixed = format!("{key}route.default_stream = \"s\"\n{DEFAULT}");
    for (lines, topic) in [(key.to_owned(), "t"), (fixed, "rest"), (format!("{ROUTE}{key}"), "A")] {
        let mut rig = Rig::new(&format!("split = {{}}\n{lines}"));
        let element = |id| format!(r#"{{"e":{{"type":"a"}},"u.id":{id}}}"#);
        let payload = format!("[{}]", [r#""\u0037""#, "7", "null"].map(element).join(","));
        let all = messages(&mut rig, Bytes(2, payload.as_bytes()));
        let seven = PartitionRequest::Hash(hash(b"7"));
        assert!(all.iter().map(|it| it.3).eq([seven, seven, PartitionRequest::Balanced]));
        assert!(all.iter().all(|it| it.1 == topic) && rig.unmatched() == [0; 3]);
    }
}

fn selected(selector: &Selector, payload: &[u8], headers: &[u8]) -> Option<String> {
    let parts = MessageParts { payload, headers, may_be_web_form: false };
    parts.value(selector).ok().filter(|it| it.kind.is_scalar()).map(|it| it.to_string())
}

#[test]
fn a_header_is_found_in_any_case_and_a_number_counts_as_its_text() {
    let mut headers = Vec::new();
    encode_header(&mut headers, "KIND", "upper");
    encode_header(&mut headers, "kind", "lower");
    encode_typed(&mut headers, "yes", 3, &[1]);
    encode_typed(&mut headers, "signed", 5, &(-2_i16).to_le_bytes());
    encode_typed(&mut headers, "big", 12, &u64::MAX.to_le_bytes());
    let names = ["kind", "Kind", "yes", "signed", "big", "absent"];
    let all = |headers: &[u8]| names.map(|it| selected(&Selector::Header(it.into()), b"", headers));
    let texts = all(&headers).map(Option::unwrap_or_default).join(" ");
    assert_eq!(texts, r#""lower" "upper" true -2 18446744073709551615 "#);
    let mut rng = Rng::with_seed(1);
    for _ in 0..5_000 {
        let mut damaged = headers[..rng.usize(1..=headers.len())].to_vec();
        let at = rng.usize(..damaged.len());
        damaged[at] = rng.u8(..20);
        assert_eq!(all(&damaged)[5], None);
    }
}

#[test]
fn a_path_reads_a_field_of_a_form_or_the_json_in_one() {
    let mut form = Vec::new();
    encode_header(&mut form, "Content-Type", "Application/X-WWW-Form-Urlencoded; charset=utf-8");
    let github = "payload=%7B%22action%22%3A%22re+opened%22%2C%22n%22%3A%7B%22m%22%3A7%7D%7D";
    for (path, payload, expected) in [
        ("action", github, Some(r#""re opened""#)),
        ("n.m", github, Some("7")),
        ("payload.n.m", github, Some("7")),
        ("absent", github, None),
        ("command", "command=x&text=a+b&command=%2Fdeploy", Some(r#""/deploy""#)),
        ("action", r#"{"action":"a&action=b"}"#, Some(r#""a&action=b""#)),
        ("action", "payload=%7B%ff%", None),
    ] {
        let field = Selector::Field(path.split('.').map(str::to_owned).collect());
        assert_eq!(selected(&field, payload.as_bytes(), &form).as_deref(), expected, "{path}");
        assert_eq!(selected(&field, github.as_bytes(), b""), None, "nothing says it is a form");
    }
}

#[test]
fn an_input_whose_messages_would_grow_too_much_is_refused_whole() {
    let add =
        format!("add_fields.fields = [{{ key = 'n', value.static = '{}' }}]", "n".repeat(50_000));
    let array = |count: usize| format!("[{}{{}}]", "{},".repeat(count - 1));
    for (count, refused) in [(500, 0), (510, 1)] {
        let mut rig = Rig::new(&format!("split = {{}}\n{add}"));
        let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
        let Ok(()) = batch.append(&rig.route, Bytes(2, array(count).as_bytes()));
        assert_eq!(rig.producer.transform_buffers.unreadable_counts.refused_messages, refused);
        assert_eq!(rig.producer.open_messages(), if refused == 1 { 1 } else { 500 });

        // The lines of one request count together.
        let mut rig = Rig::new(&add);
        let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
        let lines = std::iter::repeat_n(Bytes(2, b"{}"), count);
        let refusal = batch.admit_all_or_none(&rig.route, lines).err();
        let cause = refusal.and_then(|refusal| refusal.unreadable).map(|why| why.cause);
        assert_eq!(cause, (refused == 1).then_some(ScanError::TooMuchOutput));
    }
}

#[test]
fn the_headers_of_dead_letters_count_as_growth() {
    let mut rig = Rig::new(&format!(
        "split = {{}}\n{ROUTE}[sources.x.routing.admission]\n\
         on_missing_destination = 'dead_letter'\n\
         on_admission_failure = 'dead_letter'\ndead_letter = {{ stream = 's', topic = 'dead' }}"
    ));
    let array = format!("[{}0]", "0,".repeat(60_000));
    let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
    let Ok(()) = batch.append(&rig.route, Bytes(2, array.as_bytes()));
    assert_eq!(rig.producer.open_messages(), 1);
    assert!(rig.producer.open_bytes() > array.len(), "the one letter has the whole array");
}
