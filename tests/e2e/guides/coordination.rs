//! The guide to a group, with its first member.

use std::fs;

use super::page::Page;
use super::reader::Reader;
use super::{PARTITIONS, assert_copied, fill_upstream, is_running, write};
use crate::support::Etcd;

#[test]
fn run_a_group() {
    let Some(mut reader) = Reader::new("run_a_group", None) else { return };
    let mut page = Page::open("guides/coordination");
    let etcd = Etcd::start();
    for address in ["10.2.0.1:2379", "10.2.0.2:2379", "10.2.0.3:2379"] {
        reader.replace_address(address, etcd.address());
    }
    fill_upstream(&reader);
    reader.follow(&mut page, "Start a group of three", 3);
    assert_copied(&reader, "events", "events", PARTITIONS);
    reader.stop();

    reader.follow(&mut page, "Leave the group", 1);
    let config = fs::read_to_string(reader.home.config_file()).expect("the configuration");
    let mut config: toml::Table = config.parse().expect("TOML");
    config.remove("coordination").expect("the table");
    fs::write(reader.home.config_file(), config.to_string()).expect("a file");
    reader.shell(super::RUN);
    write(&*reader.brokers.pair.up, "events", 1, 250..260);
    assert_copied(&reader, "events", "events", PARTITIONS);
    reader.source("a daemon that runs alone", is_running);
    reader.stop();
    page.assert_all_ran();
}
