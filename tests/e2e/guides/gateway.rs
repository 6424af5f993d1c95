//! The guide `gateway.md`.

use super::page::Page;
use super::reader::Reader;
use super::{PARTITIONS, assert_copied, fill_upstream, write};
use crate::support::Port;

#[test]
fn compress_a_link_with_a_gateway() {
    let Some(mut reader) = Reader::new("compress_a_link_with_a_gateway", None) else { return };
    let mut page = Page::open("guides/gateway");
    let port = Port::hold();
    reader.replace_address("10.1.0.9:8091", port.address());
    fill_upstream(&reader);
    reader.follow(&mut page, "Start the gateway", 1);
    reader.follow(&mut page, "Use it", 3);
    assert_copied(&reader, "events", "events", PARTITIONS);
    reader.stop();
    reader.stop_gateway();

    reader.follow(&mut page, "Add TLS", 3);
    write(&*reader.brokers.pair.up, "events", 0, 250..300);
    reader.shell("tidegate check\ntidegate run # keeps running\n");
    assert_copied(&reader, "events", "events", PARTITIONS);
    reader.stop();
    page.assert_all_ran();
}
