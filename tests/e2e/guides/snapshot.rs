//! The guide to snapshots.

use super::{Page, arrived, with_postgres};

#[test]
fn start_with_the_existing_rows() {
    let Some(mut reader) = with_postgres("start_with_the_existing_rows") else { return };
    let mut page = Page::open("guides/snapshot");
    reader.follow(&mut page, "Take the initial snapshot", 4);
    let rows = arrived(&reader, "shop", "customers", 1000);
    assert!(rows.iter().all(|row| row.payload["operation_type"] == "SELECT"));
    reader.follow(&mut page, "Repeat a snapshot", 1);
    arrived(&reader, "shop", "customers", 1010);
    reader.stop();
    page.assert_all_ran();
}
