//! Fuzz targets for the input of sources: the replies of plug-ins and polled servers, log files,
//! and MQTT packets.

use std::io::Read;

use serde_json::json;

use super::{bound_source, texts};
use crate::config::{FileFormat, MqttPlan, RoutedPlan, SourcePlan};
use crate::ingest::file::{container, rotation};
use crate::ingest::mqtt::decode::Decoder;
use crate::ingest::mqtt::io::Incoming;
use crate::ingest::plugin::wire;
use crate::ingest::poller::fuzz::reply as poller_reply;
use crate::plugin_abi::{MAX_ITEMS, Reply};
use crate::workers::file::archive;

/// The most bytes that are taken from an archive.
const MAX_UNPACKED: u64 = 256 << 10;
const POLLERS: [&str; 3] = [
    "kind = 'elasticsearch'\nindex = 'logs'",
    "kind = 'influxdb'\ntoken = 't'\norg = 'o'\nquery = '$cursor $limit'",
    "kind = 'influxdb'\ntoken = 't'\nversion = 'v3'\ndb = 'd'\n\
     query = '$cursor $limit $offset ORDER BY time'",
];
const MQTT: &str = "kind = 'mqtt'\nbroker_url = 'mqtt://b.invalid'\nmax_packet_bytes = '1KiB'\n\
                    subscriptions = [{ filter = 'a/+' }]";

thread_local! {
    static POLLER_PLANS: [RoutedPlan; 3] =
        POLLERS.map(|keys| bound_source(&format!("url = 'http://s.invalid'\n{keys}")));
    static MQTT_PLANS: [RoutedPlan; 3] = ["protocol = 'mqtt311'", "", "include_metadata = true"]
        .map(|keys| bound_source(&format!("{MQTT}\n{keys}")));
}

/// An accepted reply can be sent or shown, and survives a round trip.
pub(super) fn plugin(data: &[u8]) -> bool {
    let batch = wire::iggy_batch(data);
    if let Ok((messages, _)) = &batch {
        assert!(messages.len() <= MAX_ITEMS);
        assert!(messages.iter().map(|it| it.payload.len()).sum::<usize>() < data.len());
    }
    let Ok(reply) = wire::reply(data) else { return batch.is_ok() };
    match &reply {
        Reply::Failed(text) | Reply::Fatal(text) => {
            assert!(text.chars().count() <= 1000 && !text.contains(char::is_control));
        }
        Reply::Batch(messages, _) => {
            assert!(messages.iter().all(|it| !it.payload.is_empty()));
            for header in messages.iter().flat_map(|it| &it.headers) {
                for (kind, bytes) in [&header.key, &header.value] {
                    assert!((1..=15).contains(kind) && (1..=255).contains(&bytes.len()));
                }
            }
        }
        _ => {}
    }
    let encoded = postcard::to_vec(&reply).expect("postcard");
    assert_eq!(wire::reply(&encoded), Ok(reply));
    true
}

/// A batch, a failure, a mode, and a batch of one of Iggy's plug-ins.
pub(super) fn plugin_seeds() -> Vec<Vec<u8>> {
    texts(&[
        "\x02\x01\x01\x07\x01\x01s\x01t\x02\x01k\x01\x02\x01k\x03\x01\x01\x02{}\x01\x01s",
        "\x03\x07no\nluck",
        "\x01\x01\x01",
        "\x01\x01\x01\x07\x00\x00\x00\x01\x01\x01\x04aw==\x01\x04dg==\x02{}\x01\x01s",
    ])
}

/// `data` as the reply of each kind of server.
pub(super) fn poller(data: &[u8]) -> bool {
    POLLER_PLANS.with(|plans| {
        let mut is_accepted = false;
        for routed in plans {
            let SourcePlan::Poller(plan) = &routed.source else { panic!("another kind") };
            is_accepted |= poller_reply(plan, data);
        }
        is_accepted
    })
}

pub(super) fn poller_seeds() -> Vec<Vec<u8>> {
    texts(&[
        r#"{"timed_out":false,"_shards":{"total":2,"successful":2,"failed":0},"hits":{"hits":[
        {"_index":"i","_id":"a","_seq_no":1,"_source":{"a":1},"sort":[7000,1,"i"]},
        {"_index":"i","_id":"b","_version":2,"_source":{},"sort":[8000,2,"i"]},
        {"_index":"i","_id":"c","_source":{},"sort":["1970-01-01T00:00:09Z",3,"i"]}
        ],"total":{"value":3}}}"#,
        "#datatype,string,long,dateTime:RFC3339,string,string,string,string\r\n\
         #group,false,false,false,false,true,true,true\r\n#default,_result,,,,,,\r\n\
         ,result,table,_time,_value,_field,_measurement,host\r\n\
         ,,0,1970-01-01T00:00:02Z,\"{\"\"a\"\":\n1}\",note,m,42\r\n\r\n\
         #datatype,string,long,dateTime:RFC3339,double\r\n,result,table,_time,_value\r\n\
         ,,1,1970-01-01T00:00:01Z,1.5\r\n\r\n",
        "#datatype,string,long,long\r\n,result,table,tidegate_rows\r\n,,0,5\r\n",
        "{\"time\":\"1970-01-01T00:00:01\",\"v\":1.5}\n\
         {\"time\":\"1970-01-01T00:00:02\",\"v\":\"a\"}\n\
         {\"time\":\"1970-01-01T00:00:02\",\"v\":\"a\"}\n",
        "{\"tidegate_rows\":5}\n",
    ])
}

/// Parses `data` as a container log record, as that record's text, as a file name, and as an
/// archive.
pub(super) fn logs(data: &[u8]) -> bool {
    let mut is_accepted = false;
    for format in [FileFormat::Cri, FileFormat::Docker] {
        if let Some(it) = container::parse(format, data) {
            assert!(it.stream < 2 && it.time.len() <= 64 && it.text.len() < data.len());
            is_accepted = true;
        }
    }
    let text = String::from_utf8_lossy(data).replace('\n', " ");
    let docker = json!({ "log": format!("{text}\n"), "stream": "stderr" }).to_string();
    let cri = format!("1 stderr F {text}");
    for (format, record) in [(FileFormat::Cri, cri), (FileFormat::Docker, docker)] {
        let it = container::parse(format, record.as_bytes()).expect("a record");
        assert_eq!((it.stream, it.is_partial, &it.text[..]), (1, false, text.as_bytes()));
    }
    let name = &data[..data.len().min(255)];
    for base in rotation::bases(name) {
        assert!(base.len() < name.len());
        is_accepted = true;
    }
    let Some((content, is_whole)) = unpack(data) else { return is_accepted };
    // A position in a damaged archive means the same after a restart.
    assert_eq!(unpack(data), Some((content, is_whole)));
    is_whole
}

/// The start of an archive's content, and whether it was read without an error.
fn unpack(data: &[u8]) -> Option<(Vec<u8>, bool)> {
    let mut content = Vec::new();
    let result = archive::decoder(data, data)?.take(MAX_UNPACKED).read_to_end(&mut content);
    Some((content, result.is_ok()))
}

pub(super) fn logs_seeds() -> Vec<Vec<u8>> {
    let mut seeds = texts(&[
        "2026-01-31T23:59:59.000000001Z stdout P:x some text",
        r#"{"log":"caf\u00e9\n","stream":"stdout","time":"2026-01-31T23:59:59.000000001Z"}"#,
        "app.log.12.gz",
        "app-2026-01-31T23.log",
    ]);
    seeds.push(include_bytes!("../../tests/golden/logs/app.log.gz").to_vec());
    seeds.push(include_bytes!("../../tests/golden/logs/app.log.zst").to_vec());
    seeds.push(include_bytes!("../../tests/golden/logs/app.log.bz2").to_vec());
    seeds.push(include_bytes!("../../tests/golden/logs/app.log.xz").to_vec());
    seeds
}

/// The packets do not depend on how reads divide the bytes, and none exceeds the limit.
pub(super) fn mqtt(data: &[u8]) -> bool {
    MQTT_PLANS.with(|plans| {
        let mut is_accepted = false;
        for routed in plans {
            let SourcePlan::Mqtt(plan) = &routed.source else { panic!("another kind") };
            let (whole, is_usable) = packets(plan, data, usize::MAX);
            for packet in &whole {
                let Incoming::Publish(it) = packet else { continue };
                assert!(it.defect.is_none() || it.payload.is_empty());
                assert!(plan.include_metadata || it.payload.len() < plan.max_packet_bytes);
            }
            is_accepted |= is_usable && !whole.is_empty();
            assert_eq!(packets(plan, data, 1 + data.len() / 16), (whole, is_usable));
        }
        is_accepted
    })
}

/// The packets in reads of this size, and whether the connection is still usable.
fn packets(plan: &MqttPlan, data: &[u8], size: usize) -> (Vec<Incoming>, bool) {
    let mut decoder = Decoder::new(plan);
    let mut all = Vec::new();
    for read in data.chunks(size) {
        decoder.buffer().extend_from_slice(read);
        loop {
            match decoder.decode() {
                Ok(Some(packet)) => all.push(packet),
                Ok(None) => break,
                Err(_) => return (all, false),
            }
        }
    }
    (all, true)
}

/// A session in each version, and a PUBLISH of 2,000 bytes before a PINGRESP.
pub(super) fn mqtt_seeds() -> Vec<Vec<u8>> {
    let v4 = b"\x20\x02\x00\x00\x90\x03\x00\x01\x01\x34\x09\x00\x03a/b\x00\x07hi\x62\x02\x00\x07";
    let v5 = b"\x20\x06\x00\x00\x03\x13\x00\x1e\x90\x04\x00\x01\x00\x01\
               \x32\x11\x00\x03a/b\x00\x07\x07\x26\x00\x01k\x00\x01vhi\xb0\x04\x00\x02\x00\x00";
    let mut large = b"\x32\xd0\x0f\x00\x03a/b\x00\x07".to_vec();
    large.resize(3 + 2000, 0);
    large.extend_from_slice(b"\xd0\x00");
    vec![v4.to_vec(), v5.to_vec(), large]
}
