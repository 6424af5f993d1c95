//! Apache's Avro library reads the datums that the encoder's unit tests expect.

use std::process::Command;

use crate::support::require_python;

const TABLE: &str = include_str!("../data/avro_datums.tsv");
/// Prints the number of datums that it has decoded to their payloads.
const READER: &str = r#"
import avro.io, avro.schema, io, json, sys
rows = [line.split("\t") for line in sys.argv[1].split("\n") if line.startswith("avro")]
rows = [row for row in rows if row[3] != "-"]
for _, schema, payload, datum in rows:
    stream = io.BytesIO(bytes.fromhex(datum))
    value = avro.io.DatumReader(avro.schema.parse(schema)).read(avro.io.BinaryDecoder(stream))
    assert value == json.loads(json.loads(payload)) and not stream.read(), (payload, value)
print(len(rows))
"#;

#[test]
fn each_expected_datum_decodes_to_its_payload() {
    let mut python = Command::new(require_python("avro"));
    let ran = python.args(["-X", "utf8", "-c", READER, TABLE]).output().expect("python3");
    let errors = String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success(), "the package python3-avro is needed: {errors}");
    let datums = TABLE.lines().filter(|line| line.starts_with("avro") && !line.ends_with('-'));
    assert_eq!(String::from_utf8_lossy(&ran.stdout).trim(), datums.count().to_string());
}
