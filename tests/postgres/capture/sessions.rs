//! The logins and sessions of a capture: roles, encodings, TLS and passwords.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use super::servers::{BOUND, ORDERS, SLOT, insert};
use super::switches::row_ids;
use crate::support::stage::{Stage, limit};
use crate::support::{eventually, throughout};

#[test]
fn a_role_that_may_only_replicate_reads_tables_it_may_not_select() {
    let mut stage = Stage::new(ORDERS, BOUND);
    stage.pg.sql(&format!(
        "create role app login replication; create publication {SLOT} for table orders"
    ));
    stage.connection = stage.pg.url_of("app", None, "postgres");
    let mut daemon = stage.streaming();
    insert(&stage.pg, 1..=3);
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "orders", 3)), [1, 2, 3]);
    daemon.stop();
}

#[test]
fn limits_and_forms_that_a_role_has_by_default_change_nothing() {
    let table = "create table orders (id bigint primary key, at timestamptz, day date, \
                 span interval, bytes bytea, f float8)";
    let stage = Stage::new(table, BOUND);
    stage.pg.sql(
        "alter role postgres set DateStyle = 'German'; alter role postgres set TimeZone = 'Japan'; \
         alter role postgres set IntervalStyle = 'iso_8601'; \
         alter role postgres set bytea_output = 'escape'; \
         alter role postgres set extra_float_digits = -3; \
         alter role postgres set synchronous_commit = off; \
         alter role postgres set statement_timeout = '300ms'; \
         alter role postgres set idle_session_timeout = '700ms'; \
         alter database postgres set idle_in_transaction_session_timeout = '300ms'; \
         alter role postgres set search_path = 'nowhere'",
    );
    let mut daemon = stage.streaming();
    let ours = "select string_agg(pid::text, ' ' order by pid) from pg_stat_activity \
                where application_name = 'tidegate'";
    let sessions = || stage.pg.value(ours);
    let before = sessions();
    assert_eq!(before.split(' ').count(), 2, "one that asks and one that streams: {before}");
    std::thread::sleep(Duration::from_millis(1_500));
    stage.pg.sql(
        "insert into public.orders values (1, '2024-02-29 23:59:59.5+00', '2024-02-29', \
         '1 day 2 hours', '\\x00ff', 0.1::float8 + 0.2)",
    );
    let got = stage.wait_for(&mut daemon, "orders", 1);
    let text = String::from_utf8_lossy(&got[0].raw).into_owned();
    let wanted = "\"data\":{\"id\":1,\"at\":\"2024-02-29T23:59:59.5Z\",\"day\":\"2024-02-29\",\
                  \"span\":\"1 day 02:00:00\",\"bytes\":\"AP8=\",\"f\":0.30000000000000004}";
    assert!(text.contains(wanted), "{text}");
    assert_eq!(sessions(), before, "one login of each all the time");
    stage.running(&mut daemon, "shop");
    daemon.stop();
}

#[test]
fn text_that_is_not_utf8_stops_the_capture_until_its_risk_is_accepted() {
    let mut stage = Stage::new(ORDERS, BOUND);
    stage.pg.sql(
        "create database plain template template0 encoding 'SQL_ASCII' lc_collate 'C' lc_ctype 'C'",
    );
    stage.pg.sql_in("plain", &format!("set client_encoding = 'SQL_ASCII'; {ORDERS}"));
    stage.connection = stage.pg.url_of("postgres", None, "plain");
    let mut daemon = stage.streaming();
    stage.pg.sql_in(
        "plain",
        "set client_encoding = 'SQL_ASCII'; insert into orders values (1, E'caf\\xc3\\xa9')",
    );
    stage.wait_for(&mut daemon, "orders", 1);
    stage.pg.sql_in("plain", "insert into orders values (2, E'caf\\xe9'), (3, 'plain')");
    let source = stage.reason(&mut daemon, "invalid_text").to_string();
    assert!(source.contains("note") && source.contains("accept_risks"), "{source}");
    daemon.stop();
    assert_eq!(row_ids(&stage.got("orders")), [1]);
    stage.source.insert_str(0, "accept_risks = [\"invalid_text\"]\n");
    let mut daemon = stage.streaming();
    let got = stage.wait_for(&mut daemon, "orders", 3);
    let notes: Vec<&str> =
        got.iter().map(|got| got.payload["data"]["note"].as_str().expect("text")).collect();
    assert_eq!(notes, ["café", "caf\u{fffd}", "plain"]);
    stage.running(&mut daemon, "shop");
    daemon.stop();
}

#[test]
fn invalid_text_in_a_utf8_database_stops_the_capture_too() {
    let stage = Stage::new(ORDERS, BOUND);
    let mut daemon = stage.streaming();
    stage.pg.sql("create cast (bytea as text) without function");
    stage.pg.sql("insert into orders values (1, 'plain'), (2, '\\x636166e9'::bytea::text)");
    stage.reason(&mut daemon, "invalid_text");
    daemon.stop();
    assert_eq!(row_ids(&stage.got("orders")), [1]);
}

#[test]
fn a_database_of_another_encoding_is_read_as_unicode() {
    let mut stage = Stage::new(ORDERS, BOUND);
    stage.pg.sql(
        "create database latin template template0 encoding 'LATIN1' lc_collate 'C' lc_ctype 'C'",
    );
    stage
        .pg
        .sql_in("latin", &format!("{ORDERS}; alter database latin set client_encoding = latin1"));
    stage.connection = stage.pg.url_of("postgres", None, "latin");
    let mut daemon = stage.streaming();
    stage.pg.sql_in("latin", "insert into orders values (1, 'caf' || chr(233))");
    let got = stage.wait_for(&mut daemon, "orders", 1);
    assert_eq!(got[0].payload["data"]["note"], "café");
    daemon.stop();
}

/// `hostssl` alone, and a role with a password.
fn with_tls() -> (Stage, String) {
    let mut stage = Stage::new(ORDERS, BOUND);
    let tls = stage.pg.enable_tls(&["localhost"]);
    stage.pg.sql("create role app login replication superuser password 'hunter2'");
    stage.pg.set_hba(&["hostssl all app 127.0.0.1/32 scram-sha-256"]);
    let root = tls.ca_file.display().to_string();
    stage.connection = over_tls(&stage, "localhost", "verify-full", &root);
    (stage, root)
}

fn over_tls(stage: &Stage, host: &str, mode: &str, root: &str) -> String {
    let port = stage.pg.port();
    format!("postgresql://app:hunter2@{host}:{port}/postgres?sslmode={mode}&sslrootcert={root}")
}

#[test]
fn every_session_is_encrypted_and_checked_as_the_mode_says() {
    let (mut stage, root) = with_tls();
    let encrypted = "select count(*), bool_and(ssl), bool_or(backend_type = 'walsender'), \
                     bool_or(backend_type = 'client backend') from pg_stat_ssl \
                     join pg_stat_activity using (pid) where usename = 'app'";
    let port = stage.pg.port();
    let good = [
        format!("postgresql://app:hunter2@127.0.0.1:{port}/postgres?sslmode=require"),
        over_tls(&stage, "localhost", "verify-full", &root),
    ];
    for (n, connection) in (1..).zip(good) {
        stage.connection = connection;
        let mut daemon = stage.streaming();
        let row = &stage.pg.sql(encrypted)[0];
        let row: Vec<&str> = row.iter().flatten().map(String::as_str).collect();
        assert_eq!(row, ["2", "t", "t", "t"], "the walsender and the one that asks");
        insert(&stage.pg, n..=n);
        stage.wait_for(&mut daemon, "orders", n as usize);
        daemon.stop();
    }
    let other = crate::support::Authority::new("Another authority");
    let wrong = stage.pg.write_file("other.crt", &other.certificate_pem()).display().to_string();
    for (host, root, words) in [
        ("localhost", &wrong, ["certificate", "authority"]),
        ("127.0.0.1", &root, ["certificate", "127.0.0.1"]),
    ] {
        stage.connection = over_tls(&stage, host, "verify-full", root);
        let mut daemon = stage.start();
        let source = stage.reason(&mut daemon, "tls_failed");
        let detail = source["detail"].as_str().expect("text").to_lowercase();
        assert!(words.iter().all(|word| detail.contains(word)), "{detail}");
        let sessions = "select count(*) from pg_stat_activity where usename = 'app'";
        throughout(Duration::from_millis(500), "no session", || stage.pg.value(sessions) == "0");
        daemon.stop();
    }
}

#[test]
fn without_sslrootcert_the_default_file_is_used_or_a_finding_says_what_to_set() {
    for kind in ["postgres_cdc", "postgres_poll"] {
        let (mut stage, root) = with_tls();
        stage.kind = kind;
        stage.source = format!("accept_risks = ['unverified_certificate']\n{}", stage.source);
        let home = stage.home.path().display().to_string();
        // The test's authority stands for a public one.
        let public = [("HOME", home.as_str()), ("SSL_CERT_FILE", root.as_str())];
        let findings = |stage: &mut Stage, mode: &str, environment: &[(&str, &str)]| {
            stage.connection = over_tls(stage, "localhost", mode, "");
            let daemon = stage.start_with(environment);
            let source = eventually(limit(), "Running", || {
                stage.source(&daemon).filter(|source| source["status"] == "Running")
            });
            let logged = daemon.lines().join("\n").contains("set sslrootcert");
            daemon.stop();
            (source["findings"].to_string().contains("tls_any_authority"), logged)
        };
        assert_eq!(findings(&mut stage, "verify-ca", &public), (true, true), "{kind}");
        let config = stage.home.config_file().display().to_string();
        let (code, said, _) = stage.home.run_with(&["check", "--config", &config], &public);
        assert!(code == 0 && said.contains("set sslrootcert"), "{said}");

        let file = stage.home.path().join(".postgresql/root.crt");
        fs::create_dir(file.parent().expect("a directory")).expect("a directory");
        fs::copy(&root, &file).expect("a copy");
        for mode in ["verify-ca", "verify-full"] {
            assert_eq!(findings(&mut stage, mode, &public[..1]), (false, false), "{kind} {mode}");
        }
        let other = crate::support::Authority::new("Another authority");
        fs::write(&file, other.certificate_pem()).expect("a file");
        assert_eq!(findings(&mut stage, "verify-full", &public), (false, false), "{kind}");
        stage.connection = over_tls(&stage, "localhost", "verify-ca", "");
        let mut daemon = stage.start_with(&public);
        stage.reason(&mut daemon, "tls_failed");
        daemon.stop();
    }
}

#[test]
fn a_password_that_changes_is_a_refused_login_and_no_secret_is_shown() {
    let (stage, _) = with_tls();
    let mut daemon = stage.streaming();
    insert(&stage.pg, 1..=1);
    stage.wait_for(&mut daemon, "orders", 1);
    stage.pg.sql(
        "alter role app password 'other'; \
         select pg_terminate_backend(pid) from pg_stat_activity where usename = 'app'",
    );
    let source = stage.reason(&mut daemon, "login_refused");
    assert_eq!(source["status"], "Degraded");
    let detail = source["detail"].as_str().expect("text");
    assert!(detail.contains("password authentication failed"), "{detail}");
    let refused = || stage.pg.log().matches("password authentication failed").count();
    let before = refused();
    std::thread::sleep(Duration::from_secs(2));
    // `max_retry_interval` is half a second here, and there are two sessions.
    let tries = refused() - before;
    assert!((1..=16).contains(&tries), "{tries} tries in 2 s");
    insert(&stage.pg, 2..=2);
    let shown = daemon.status().expect("status").to_string();
    for text in [shown, daemon.lines().join("\n")] {
        assert!(!text.contains("hunter2"), "a secret is shown");
    }
    stage.pg.sql("alter role app password 'hunter2'");
    stage.wait_for(&mut daemon, "orders", 2);
    stage.running(&mut daemon, "shop");
    daemon.stop();
}

#[test]
fn the_password_comes_from_the_matching_line_of_the_file_that_the_environment_names() {
    let (mut stage, _) = with_tls();
    stage.connection = stage.connection.replace(":hunter2", "");
    let file = stage.home.path().join("passwords");
    let port = stage.pg.port();
    let lines = format!("*:*:*:other:wrong\nlocalhost:{port}:postgres:app:hunter2\n*:*:*:*:late\n");
    fs::write(&file, lines).expect("a password file");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("a mode");
    let mut daemon = stage.streaming_with(1, &[("PGPASSFILE", file.to_str().expect("text"))]);
    insert(&stage.pg, 1..=1);
    stage.wait_for(&mut daemon, "orders", 1);
    assert!(!stage.pg.log().contains("password authentication failed"), "in any session");
    assert!(!daemon.lines().join("\n").contains("hunter2"), "a secret is shown");
    daemon.stop();
}

#[test]
fn a_password_goes_in_clear_without_tls_only_if_that_is_allowed() {
    let mut stage = Stage::new(ORDERS, &format!("password = \"open sesame\"\n{BOUND}"));
    stage.pg.sql("create role reader superuser login password 'open sesame'");
    stage.pg.set_hba(&["host all reader 127.0.0.1/32 password"]);
    stage.connection = stage.pg.url_of("reader", None, "postgres");
    let mut daemon = stage.start();
    stage.degraded(&mut daemon, "shop", &["login_refused", "allow_cleartext_password"]);
    daemon.stop();
    stage.source.insert_str(0, "allow_cleartext_password = true\n");
    stage.streaming().stop();
}
