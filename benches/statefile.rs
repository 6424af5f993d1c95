//! Encoding and decoding of a state file.

mod samples;

use divan::Bencher;
use samples::state;
use tidegate::statefile::format::decode;

fn main() {
    divan::main();
}

const FEEDS: [u32; 3] = [1, 64, 1_024];

#[divan::bench(args = FEEDS)]
fn write(bencher: Bencher<'_, '_>, feeds: u32) {
    let state = state(feeds);
    bencher.bench(|| state.encode());
}

#[divan::bench(args = FEEDS)]
fn read(bencher: Bencher<'_, '_>, feeds: u32) {
    let bytes = state(feeds).encode();
    bencher.bench(|| decode(&bytes, "orders.0.state"));
}
