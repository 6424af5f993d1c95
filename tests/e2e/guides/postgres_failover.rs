//! The guide to failover slots, on a primary and a standby of Postgres 18.

use super::{Page, Reader, arrived, is_running};
use crate::support::stage::limit;
use crate::support::{Postgres, eventually, when};

const SET_UP: &str = "Set up";

#[test]
fn survive_a_postgres_failover() {
    let Some(primary) = Postgres::start_second(&[]) else { return };
    let Some(standby) = Postgres::start_second(&[]) else { return };
    let addresses = [("db1:5432", primary.address()), ("db2:5432", standby.address())];
    primary.sql("CREATE ROLE replicator LOGIN REPLICATION");
    let Some(mut reader) = Reader::new("survive_a_postgres_failover", Some(primary)) else {
        return;
    };
    for (shown, own) in addresses {
        reader.replace_address(shown, own.parse().expect("an address"));
    }
    reader.follow(&mut Page::open("guides/capture"), "Set up a capture", 2);
    standby.follow(reader.postgres());

    let mut page = Page::open("guides/postgres-failover");
    reader.follow(&mut page, SET_UP, 2);
    let primary = reader.postgres.replace(standby).expect("a server");
    reader.follow(&mut page, SET_UP, 1);
    // The restart spares the pauses between the standby's attempts.
    reader.postgres().restart();
    reader.follow(&mut page, SET_UP, 1);
    reader.source("a stream", is_running);
    primary.sql_in("shop", "SET ROLE app; INSERT INTO events VALUES (1)");
    arrived(&reader, "shop", "events", 1);
    // An idle primary and the standby's worker would take up to a minute.
    eventually(limit(), "the copy of the slot", || {
        primary.sql("SELECT pg_current_xact_id(); SELECT pg_log_standby_snapshot()");
        reader.sql("SELECT pg_reload_conf(), pg_sleep(0.3)");
        when(reader.sql("SELECT temporary FROM pg_replication_slots WHERE synced") == "f\n")
    });
    reader.follow(&mut page, SET_UP, 1);

    primary.kill9();
    reader.sql("SELECT pg_promote(); INSERT INTO events VALUES (2)");
    assert_eq!(arrived(&reader, "shop", "events", 2)[1].payload["data"]["id"], 2);
    reader.source("no gap", |it| is_running(it) && it["capture"]["gaps"] == 0);
    reader.stop();
    page.assert_all_ran();
}
