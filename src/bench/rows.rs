//! Generates pgoutput transactions for `bench route`: encoded once, then reused with new LSNs.

use bytes::BufMut;

use crate::pg_wire::pgoutput::TupleBuilder;

/// Rows of a transaction.
const ROWS: u32 = 1_000;
/// OID of the table.
const TABLE: u32 = 16_384;
/// Names and type OIDs: bigint, text, jsonb.
const COLUMNS: [(&str, u32); 4] =
    [("id", 20), ("event_type", 25), ("tenant", 25), ("payload", 3_802)];
/// Distance between the LSNs of two transactions.
const STEP: u64 = 1 << 20;

/// Transactions of one table.
pub struct RowWorkload {
    destinations: u32,
    /// CopyData messages of one transaction.
    bytes: Vec<u8>,
    /// Offsets of the begin, commit and end LSNs in `bytes`.
    places: [usize; 3],
    /// Rows in `bytes`.
    rows: u32,
    lsn: u64,
}

impl RowWorkload {
    /// Stream of every destination.
    pub const STREAM: &str = "acme";

    /// Topic of a destination.
    pub fn topic(number: u32) -> String {
        format!("events-{number}")
    }

    /// Rows that go to `destinations` topics in round robin.
    pub fn new(destinations: u32) -> RowWorkload {
        let mut rows =
            RowWorkload { destinations, bytes: Vec::new(), places: [0; 3], rows: 0, lsn: STEP };
        rows.make(ROWS, true);
        rows
    }

    /// The next transaction, of at most `most` rows, and its row count.
    pub fn transaction(&mut self, most: u64) -> (&[u8], u64) {
        let rows = u32::try_from(most).unwrap_or(u32::MAX).min(ROWS);
        // Only the first transaction carries the Relation message.
        if self.rows != rows || self.lsn == 2 * STEP {
            self.make(rows, self.lsn == STEP);
        }
        let lsn = self.lsn;
        self.lsn += STEP;
        for (place, lsn) in self.places.into_iter().zip([lsn, lsn, lsn + 64]) {
            self.bytes[place..place + 8].copy_from_slice(&lsn.to_be_bytes());
        }
        (&self.bytes, u64::from(rows))
    }

    /// Encodes a transaction; the `first` one includes the Relation message.
    fn make(&mut self, rows: u32, first: bool) {
        let mut out = Vec::new();
        let begin = copy_data(&mut out, |body| {
            body.push(b'B');
            body.extend_from_slice(&[0; 8]);
            body.put_u64(800_000_000_000_000);
            body.put_u32(700);
        });
        if first {
            copy_data(&mut out, relation);
        }
        let mut tuple = TupleBuilder::new();
        for number in 0..rows {
            let topic = RowWorkload::topic(number % self.destinations);
            let payload = format!(
                "{{\"user\": {number}, \"trace\": \"{:032x}\", \"amount\": {}.5, \"source\": \
                 \"web\", \"currency\": \"EUR\", \"campaign\": \"early autumn sale\"}}",
                u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835),
                number % 1_009,
            );
            tuple.clear();
            let id = (10_000_000 + number).to_string();
            for text in [&id, &topic, RowWorkload::STREAM, &payload] {
                tuple.text(text.as_bytes()).expect("a short value");
            }
            copy_data(&mut out, |body| {
                body.push(b'I');
                body.put_u32(TABLE);
                body.push(b'N');
                tuple.write(body);
            });
        }
        let commit = copy_data(&mut out, |body| {
            body.extend_from_slice(b"C\0");
            body.extend_from_slice(&[0; 16]);
            body.put_u64(800_000_000_000_000);
        });
        self.places = [begin + 1, commit + 2, commit + 10];
        self.bytes = out;
        self.rows = rows;
    }
}

/// Appends an XLogData message and returns the offset of the payload that `write` adds.
fn copy_data(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) -> usize {
    let start = out.len();
    out.extend_from_slice(b"d\0\0\0\0w");
    out.extend_from_slice(&[0; 24]);
    let body = out.len();
    write(out);
    let length = u32::try_from(out.len() - start - 1).expect("a short message");
    out[start + 1..start + 5].copy_from_slice(&length.to_be_bytes());
    body
}

fn relation(body: &mut Vec<u8>) {
    body.push(b'R');
    body.put_u32(TABLE);
    body.extend_from_slice(b"public\0events\0d");
    body.put_u16(4);
    for (index, (name, type_oid)) in COLUMNS.into_iter().enumerate() {
        body.push(u8::from(index == 0));
        body.extend_from_slice(name.as_bytes());
        body.push(0);
        body.put_u32(type_oid);
        body.put_u32(u32::MAX);
    }
}
