//! The guide to snapshots.

use super::{Page, Postgres, Reader, arrived};

#[test]
fn start_with_the_existing_rows() {
    let postgres = Postgres::start();
    postgres.set_hba(&["host all all 127.0.0.1/32 scram-sha-256"]);
    let Some(mut reader) = Reader::new("start_with_the_existing_rows", Some(postgres)) else {
        return;
    };
    let mut page = Page::open("guides/snapshot");
    reader.follow(&mut page, "Take the initial snapshot", 4);
    let rows = arrived(&reader, "shop", "customers", 1000);
    assert!(rows.iter().all(|row| row.payload["operation_type"] == "SELECT"));
    reader.follow(&mut page, "Repeat a snapshot", 1);
    arrived(&reader, "shop", "customers", 1010);
    reader.stop();
    page.assert_all_ran();
}
