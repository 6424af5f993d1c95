//! Managed services, imitated by a server whose administrator has only the rights of each.

use serde_json::Value;

use super::publications::end_query_session;
use super::snapshot_writes::{INITIAL, ROWS};
use crate::support::stage::Stage;
use crate::support::{Advice, Postgres};

/// The role by which a service is known, and words of its advice for `wal_level` and for the
/// connection.
const SERVICES: [(&str, &str, &str); 5] = [
    ("rds_superuser", "rds.logical_replication", "RDS Proxy"),
    ("cloudsqlsuperuser", "cloudsql.logical_decoding", "server-ca.pem"),
    ("azure_pg_admin", "server parameter", "6432"),
    ("supabase_admin", "Supabase sets", "pooler.supabase.com"),
    ("neon_superuser", "project's settings", "-pooler"),
];

/// The administrator creates the application's role and that of the capture.
const ROLES: &str = "create role admin login createrole createdb; create role rds_replication; \
    grant rds_replication to admin with admin option; alter database postgres owner to admin; \
    set role admin; create role app; create role shop login; grant create on schema public to app; \
    reset role; set role app; create table a (id int primary key); insert into a values (1); \
    reset role";

fn stage(pg: Postgres, role: &str) -> Stage {
    let source = format!("tables = ['public.*']\n{ROWS}\n{INITIAL}");
    let mut stage = Stage::on(pg, &format!("create role {role}; {ROLES}"), &source);
    stage.connection = stage.pg.url_of("shop", None, "postgres");
    stage
}

#[track_caller]
fn finding(stage: &Stage, code: &str) -> Value {
    stage.checked(code).0.unwrap_or_else(|| panic!("check has no {code}"))
}

/// The first statement that `check` advises for `code`.
#[track_caller]
fn statement(stage: &Stage, code: &str) -> String {
    let advice = finding(stage, code)["advice"].as_str().expect("advice").to_owned();
    advice.split('`').nth(1).unwrap_or_else(|| panic!("no statement in: {advice}")).to_owned()
}

#[test]
fn check_names_the_setting_and_the_address_of_each_service() {
    let stage = stage(Postgres::start_with(&[("wal_level", "replica")]), "service");
    assert!(Advice::of(&finding(&stage, "wal_level")).contains("ALTER SYSTEM"));
    for (role, setting, address) in SERVICES {
        stage.pg.sql(&format!("alter role service rename to {role}"));
        let advice = Advice::of(&finding(&stage, "wal_level"));
        assert!(advice.contains(setting) && !advice.contains("ALTER SYSTEM"), "{role}");
        assert!(finding(&stage, "managed_service").to_string().contains(address), "{role}");
        stage.pg.sql(&format!("alter role {role} rename to service"));
    }
}

#[test]
fn the_advice_leads_an_administrator_to_a_capture_of_the_whole_schema() {
    for (role, ..) in SERVICES {
        let stage = stage(Postgres::start(), role);
        let grant = statement(&stage, "privilege_missing");
        // Each service changes Postgres so that its own statement allows replication.
        if role == "rds_superuser" {
            assert_eq!(grant, "GRANT rds_replication TO \"shop\"");
            stage.pg.sql(&format!("set role admin; {grant}"));
        } else {
            assert_eq!(grant, "ALTER ROLE \"shop\" LOGIN REPLICATION");
        }
        stage.pg.sql("alter role shop replication");

        let advice = Advice::of(&finding(&stage, "publication_privileges"));
        assert_eq!(advice.contains("TABLES IN SCHEMA"), role != "cloudsqlsuperuser");
        stage.pg.sql(&format!("set role admin; {}", statement(&stage, "publication_privileges")));
        assert_eq!(stage.checked("publication_privileges"), (None, 0));
        let mut daemon = stage.streaming();
        stage.wait_for(&mut daemon, "rows", 1);
        stage.pg.sql(
            "set role app; create table b (id int primary key); insert into b values (2); \
             create table links (id int); insert into links values (3)",
        );
        end_query_session(&stage);
        assert_eq!(stage.wait_for(&mut daemon, "rows", 2)[1].payload["data"]["id"], 2);
        stage.degraded(&mut daemon, "shop", &["table_not_published", "public.links"]);
        stage.pg.sql("set role app; delete from links");
    }
}

#[test]
fn membership_in_the_role_of_a_superuser_is_never_advised() {
    let stage = stage(Postgres::start(), "other");
    stage.pg.sql("alter role shop replication; alter role app superuser");
    let advice = Advice::of(&finding(&stage, "publication_privileges"));
    assert!(advice.contains("CREATE PUBLICATION") && !advice.contains("GRANT"));
}

#[test]
fn membership_in_the_role_of_an_administrator_is_never_advised() {
    let mut stage = stage(Postgres::start(), "rds_superuser");
    stage.pg.sql("alter role shop replication");
    for sql in ["grant rds_superuser to app", "alter table a owner to admin"] {
        stage.pg.sql(sql);
        let advice = Advice::of(&finding(&stage, "publication_privileges"));
        assert!(advice.contains("one by one") && !advice.contains("GRANT"), "{sql}");
    }
    stage.source = stage.source.replace("public.*", "a");
    std::fs::write(stage.home.config_file(), stage.config()).expect("a file");
    let advice = Advice::of(&finding(&stage, "publication_privileges"));
    assert!(advice.contains("as the owner of the tables: CREATE PUBLICATION"));
}

#[test]
fn the_table_of_an_extension_is_to_be_excluded() {
    let extension_table = |name: &str| {
        format!(
            "create table {name} (id int primary key); alter extension plpgsql add table {name}"
        )
    };
    let mut stage = stage(Postgres::start(), "rds_superuser");
    stage.pg.sql(&format!("alter role shop replication; {}", extension_table("early")));
    assert_eq!(statement(&stage, "publication_privileges"), "exclude_tables");
    stage.source = format!("exclude_tables = ['early']\n{}", stage.source);
    std::fs::write(stage.home.config_file(), stage.config()).expect("a file");
    stage.pg.sql(&statement(&stage, "publication_privileges"));
    stage.streaming().stop();
    stage.pg.sql(&extension_table("late"));
    let advice = Advice::of(&finding(&stage, "table_not_published"));
    assert!(advice.contains("public.late") && advice.contains("tables of extensions"));
}
