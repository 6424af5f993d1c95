//! Tests the set-up state machine against a fake database.

mod refusals;
mod routing;
mod waiting;

use super::fixture::{
    Fake, SYSTEM, column_record, error, lsn, publication_record, published, rows, set, table,
    table_record,
};
use super::*;
use crate::config::TableSelection;

impl Fake {
    fn with_slot(mut self, name: &str, value: Option<&str>) -> Fake {
        let slot = self.slot.as_mut().expect("a slot");
        let field = slot.iter_mut().find(|(column, _)| *column == name).expect("a column");
        field.1 = value.map(str::to_owned);
        self
    }

    fn with_server(mut self, name: &str, value: &str) -> Fake {
        set(&mut self.server, name, value);
        self
    }

    fn with_table(mut self, name: &str, value: &str) -> Fake {
        set(&mut self.tables[0], name, value);
        self
    }

    fn run(&mut self, options: SetupSettings) -> Step {
        let mut setup = Setup::new(options);
        let mut step = setup.begin();
        loop {
            step = match step {
                Step::Ask(ask) => {
                    let answer = self.answer(&ask);
                    setup.answer(ask.on, answer)
                }
                Step::Wait { after, .. } => {
                    self.waits.push(after);
                    setup.waited()
                }
                end => return end,
            };
        }
    }

    fn changes(&self) -> Vec<&str> {
        let asked = self.asked.iter().map(|ask| ask.sql.as_str());
        asked.filter(|sql| sql.starts_with("CREATE") || sql.contains("terminate")).collect()
    }
}

fn options() -> SetupSettings {
    let mut options = SetupSettings::new("slot", "pub");
    options.tables = TableSelection::of(vec![table("orders")]);
    options
}

fn saved(end: &str) -> SetupSettings {
    let saved = Saved { system_id: SYSTEM, timeline: 1, end_lsn: lsn(end) };
    SetupSettings { saved: Some(saved), database: Some("shop".into()), ..options() }
}

fn ready(step: Step) -> SetupDone {
    match step {
        Step::Ready(done) => *done,
        other => panic!("{other:?}"),
    }
}

fn refused(step: Step) -> Finding {
    match step {
        Step::Refused(refusal) => *refusal,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_first_start_makes_the_publication_then_the_slot_and_saves_its_point() {
    let mut fake = Fake::healthy();
    let done = ready(fake.run(options()));
    assert_eq!(
        fake.changes(),
        [
            "CREATE PUBLICATION \"pub\" FOR TABLE ONLY \"public\".\"orders\" WITH (publish = \
             'insert, update, delete, truncate'); COMMENT ON PUBLICATION \"pub\" IS 'Tidegate \
             maintains this publication for slot slot.'",
            "CREATE_REPLICATION_SLOT \"slot\" LOGICAL \"pgoutput\" (SNAPSHOT 'nothing')",
        ]
    );
    assert_eq!((done.start_at, done.consistent_point), (lsn("0/6000"), Some(lsn("0/6000"))));
    assert_eq!((done.system_id, done.timeline, done.slot_created), (SYSTEM, 1, true));
    assert_eq!(
        done.start_sql,
        "START_REPLICATION SLOT \"slot\" LOGICAL 0/6000 (\"proto_version\" '1', \
         \"publication_names\" '\"pub\"', \"messages\" 'true')"
    );
    assert_eq!(done.wal_sender_timeout, Some(Duration::from_secs(60)));
    let last = fake.asked.last().unwrap();
    assert_eq!((last.on, last.within), (Session::Replication, Some(Duration::from_secs(10))));
}

#[test]
fn a_later_start_changes_nothing_and_goes_on_at_the_saved_position() {
    let mut fake = Fake::set_up();
    let done = ready(fake.run(saved("0/4000")));
    assert_eq!(fake.changes(), [""; 0]);
    assert_eq!((done.start_at, done.slot_created, done.gap), (lsn("0/4000"), false, None));
    assert!(done.start_sql.contains("LOGICAL 0/4000"));
    assert_eq!(done.notes, []);
}

#[test]
fn a_slot_without_a_saved_position_starts_where_it_was_confirmed() {
    let done = ready(Fake::set_up().run(options()));
    assert_eq!(done.start_at, lsn("0/3000"));
    assert_eq!(done.notes[0].code, "slot_without_position");
}

#[test]
fn a_slot_that_nothing_ties_to_the_capture_is_refused_by_a_start_and_by_a_check() {
    for ownership in [SlotOwnership::Unproven, SlotOwnership::ClaimedIn(SYSTEM + 1)] {
        let start = SetupSettings { ownership, ..options() };
        assert!(ready(Fake::healthy().run(start.clone())).slot_created);
        let refusal = refused(Fake::set_up().run(start.clone()));
        assert_eq!(refusal.code, "foreign_slot");
        let check = SetupSettings { check: true, ..start };
        let Step::Checked(findings) = Fake::set_up().run(check) else { panic!("a check") };
        assert!(findings.contains(&refusal));
    }
}

#[test]
fn a_claimed_or_imported_slot_is_read_without_a_saved_position() {
    let claimed = SetupSettings { ownership: SlotOwnership::ClaimedIn(SYSTEM), ..options() };
    let imported =
        SetupSettings { ownership: SlotOwnership::Unproven, is_imported: true, ..options() };
    for start in [claimed, imported] {
        assert_eq!(ready(Fake::set_up().run(start)).start_at, lsn("0/3000"));
    }
}

#[test]
fn a_table_that_a_publication_of_all_tables_excludes_is_refused() {
    let mut fake = Fake::set_up();
    set(&mut fake.publications[0], "all_tables", "t");
    fake.published.clear();
    let refusal = refused(fake.run(saved("0/4000")));
    assert_eq!(refusal.code, "table_not_published");
    let advice = refusal.fix.to_string();
    assert!(advice.contains("EXCEPT") && !advice.contains("ADD TABLE"), "{advice}");
}

#[test]
fn options_of_the_start_follow_the_configuration_and_the_columns() {
    let streaming = SetupSettings { streaming: true, binary: true, ..saved("0/4000") };
    let done = ready(Fake::set_up().run(streaming.clone()));
    assert!(done.binary);
    assert!(done.start_sql.ends_with(
        "(\"proto_version\" '2', \"publication_names\" '\"pub\"', \"messages\" 'true', \
         \"streaming\" 'on', \"binary\" \
         'true')"
    ));
    let mut fake = Fake::set_up();
    fake.columns.push(column_record("ip", 869));
    let text = ready(fake.run(streaming));
    assert!(!text.binary && !text.start_sql.contains("binary"));
    assert_eq!(text.config_hash, done.config_hash, "rows are counted alike");
    assert_ne!(ready(Fake::set_up().run(saved("0/4000"))).config_hash, done.config_hash);
    assert!(text.notes.iter().any(|note| note.code == "binary" && note.found.contains("ip")));
}

#[test]
fn test_decoding_needs_no_publication_and_learns_the_tables() {
    let lines = SetupSettings { decoder: Decoder::TestDecoding, ..saved("0/4000") };
    let mut fake = Fake::set_up().with_slot("plugin", Some("test_decoding"));
    fake.publications.clear();
    let done = ready(fake.run(lines));
    assert!(done.start_sql.contains("\"include-xids\" 'on'"), "{}", done.start_sql);
    assert_eq!(done.facts.len(), 1);
    let columns: Vec<_> = done.facts[0].columns.iter().map(|c| (&*c.name, c.key)).collect();
    assert_eq!(columns, [("id", true), ("note", false)]);
    assert!(!fake.asked.iter().any(|ask| ask.sql.contains("'pub'")));
    let mut fake = Fake::set_up().with_slot("plugin", Some("test_decoding"));
    fake = fake.with_table("kind", "p");
    let lines = SetupSettings { decoder: Decoder::TestDecoding, ..saved("0/4000") };
    assert_eq!(refused(fake.run(lines)).code, "partition_root");
}

#[test]
fn a_new_timeline_is_followed_from_a_position_at_or_before_its_fork() {
    let promoted = |history: &str| {
        let mut fake = Fake::set_up();
        fake.timeline = 2;
        fake.history = Ok(history.to_owned());
        fake
    };
    let done = ready(promoted("1\t0/4000\treason").run(saved("0/4000")));
    assert_eq!((done.timeline, done.start_at), (2, lsn("0/4000")));
    assert_eq!(done.notes[0].code, "timeline_followed");
    assert_eq!(done.timelines.of(lsn("0/3FFF")), 1);
    assert_eq!(done.timelines.of(lsn("0/4000")), 2);

    let refusal = refused(promoted("1\t0/3FFF\treason").run(saved("0/4000")));
    assert_eq!(refusal.code, "timeline_forked");
    assert!(refusal.to_string().contains("0/3FFF") && refusal.to_string().contains("0/4000"));

    let mut behind = saved("0/4000");
    behind.saved.as_mut().unwrap().timeline = 3;
    assert_eq!(refused(promoted("").run(behind.clone())).code, "timeline_unknown");
    behind.saved.as_mut().unwrap().timeline = 1;
    let mut fake = promoted("");
    fake.history = Err(error("58P01", "could not open file"));
    assert_eq!(refused(fake.clone().run(behind.clone())).code, "timeline_history");
    behind.saved.as_mut().unwrap().timeline = 2;
    assert_eq!(ready(fake.run(behind)).notes[0].code, "timeline_history");
    assert_eq!(refused(promoted("nonsense").run(saved("0/4000"))).code, "unexpected_answer");
}

fn partitioned() -> Fake {
    let mut fake = Fake::healthy().with_table("kind", "p").with_table("identity", "f");
    let mut leaf = table_record("orders");
    for (name, value) in [("name", "orders_2024"), ("is_root", "f")] {
        set(&mut leaf, name, value);
    }
    fake.tables.push(leaf);
    fake
}

#[test]
fn partitions_come_under_the_name_of_their_root() {
    let mut fake = partitioned();
    let done = ready(fake.run(options()));
    assert!(fake.changes()[0].contains("publish_via_partition_root = true"));
    let note = done.notes.iter().find(|note| note.code == "partition_identity").unwrap();
    assert!(note.found.contains("orders_2024"), "{note}");

    let mut fake = partitioned();
    fake.publications = vec![publication_record("pub")];
    fake.published = vec![published("orders_2024")];
    let refusal = refused(fake.run(options()));
    assert_eq!(refusal.code, "partition_root");
    assert!(refusal.fix.to_string().contains("publish_via_partition_root = true"));
    fake.published = vec![published("orders")];
    ready(fake.run(options()));
    let mut keyless = partitioned();
    set(&mut keyless.tables[1], "has_key", "f");
    assert_eq!(refused(keyless.run(options())).code, "replica_identity");
}

#[test]
fn a_check_changes_nothing_and_finds_everything() {
    let check = SetupSettings { check: true, ..options() };
    let mut fake = Fake::healthy()
        .with_server("wal_level", "replica")
        .with_server("keep_size", "-1")
        .with_server("sender_timeout", "1000")
        .with_server("slots", "10")
        .with_table("has_key", "f");
    let mut generated = column_record("sum", 23);
    set(&mut generated, "generated", "t");
    fake.columns.push(generated);
    let Step::Checked(findings) = fake.run(check.clone()) else { panic!("a check") };
    let codes: Vec<_> = findings.iter().map(|finding| finding.code).collect();
    assert_eq!(
        codes,
        [
            "wal_level",
            "wal_sender_timeout",
            "max_slot_wal_keep_size",
            "slots_exhausted",
            "replica_identity",
            "long_values",
            "generated_columns",
        ]
    );
    assert_eq!(fake.changes(), [""; 0]);
    assert!(findings.iter().all(|f| f.level < Level::Wait || !f.fix.to_string().is_empty()));
    let mut fine = Fake::set_up().with_server("keep_size", "1");
    let Step::Checked(findings) = fine.run(SetupSettings { check: true, ..saved("0/4000") }) else {
        panic!("a check")
    };
    assert_eq!(findings.iter().map(|f| f.code).collect::<Vec<_>>(), ["long_values"]);
}

#[test]
fn lines_in_another_encoding_are_refused_and_converted_values_are_not() {
    let latin = || Fake::healthy().with_server("encoding", "LATIN1");
    ready(latin().run(options()));
    let lines = SetupSettings { decoder: Decoder::TestDecoding, ..options() };
    let Step::Refused(refusal) = latin().run(lines) else { panic!("not refused") };
    assert_eq!(refusal.code, "encoding");
}

#[test]
fn a_database_without_an_encoding_is_asked_for_its_bytes_as_they_are() {
    let sets = |fake: &Fake| fake.asked.iter().any(|ask| ask.sql.starts_with("SET "));
    let mut fake = Fake::set_up().with_server("encoding", "SQL_ASCII");
    ready(fake.run(saved("0/4000")));
    assert!(sets(&fake));
    let mut fake = Fake::set_up();
    ready(fake.run(saved("0/4000")));
    assert!(!sets(&fake));
}

#[test]
fn a_row_that_only_its_whole_self_identifies_is_told_where_it_is_the_partition_key() {
    let warned = |identity: &str, has_key: &str, row_keys: bool| {
        let mut fake =
            Fake::set_up().with_table("identity", identity).with_table("has_key", has_key);
        let done = ready(fake.run(SetupSettings { row_keys, ..saved("0/4000") }));
        let asked = fake.asked.iter().any(|ask| ask.sql.contains("a.attname AS column"));
        let with_columns = done.facts.iter().filter(|fact| !fact.columns.is_empty()).count();
        assert_eq!((asked, with_columns), (row_keys, usize::from(row_keys)));
        done.notes.iter().any(|note| note.code == "row_key")
    };
    assert!(warned("f", "f", true));
    assert!(!warned("f", "t", true), "the primary key is looked up");
    assert!(!warned("f", "f", false), "nobody asks for it");
}

#[test]
fn names_cannot_leave_their_quotes() {
    let mut odd = options();
    odd.publication = "My,Pub\"x'".into();
    odd.slot = "slot".into();
    odd.tables =
        TableSelection::of(vec![TableName { schema: "a.b".into(), name: "we\"ird'".into() }]);
    let mut fake = Fake::healthy();
    for (name, value) in [("root_schema", "a.b"), ("root_name", "we\"ird'")] {
        set(&mut fake.tables[0], name, value);
    }
    for (name, value) in [("schema", "a.b"), ("name", "we\"ird'")] {
        set(&mut fake.tables[0], name, value);
    }
    let done = ready(fake.run(odd));
    assert!(fake.changes()[0].starts_with(
        "CREATE PUBLICATION \"My,Pub\"\"x'\" FOR TABLE ONLY \"a.b\".\"we\"\"ird'\" WITH"
    ));
    assert!(done.start_sql.contains("\"publication_names\" '\"My,Pub\"\"x''\"'"));
    let asked = fake.asked.iter().map(|ask| ask.sql.as_str());
    assert!(asked.clone().any(|sql| sql.contains("pubname IN ('My,Pub\"x''')")));
    assert!(asked.clone().any(|sql| sql.contains("IN (('a.b', 'we\"ird'''))")));
}

#[test]
fn the_end_of_a_stream_is_explained() {
    let stop = |code, message| of_lasting_error("slot", &error(code, message)).unwrap().code;
    assert_eq!(stop("42704", "replication slot \"publication\" does not exist"), "slot_missing");
    assert_eq!(
        stop("55000", "can no longer get changes from replication slot \"slot\""),
        "slot_lost"
    );
    assert_eq!(stop("22021", "invalid byte sequence"), "encoding");
    for (code, message) in [
        ("57P01", "terminating connection due to administrator command"),
        ("55006", "replication slot is active for PID 7"),
        ("57P03", "the database system is shutting down"),
        ("53300", "too many"),
        ("0A000", "logical decoding cannot be used while in recovery"),
    ] {
        assert_eq!(of_lasting_error("slot", &error(code, message)), None);
    }
}

#[test]
fn what_the_server_says_is_understood_in_any_language() {
    let said = |code: &str, routine: &str| {
        let body = format!("SFEHLER\0VERROR\0C{code}\0MPublikation »pub« fehlt\0R{routine}\0\0");
        ServerError::parse(body.as_bytes()).unwrap()
    };
    let missing = of_lasting_error("slot", &said("42704", "get_publication_oid"));
    assert_eq!(missing.unwrap().code, "publication_younger");
    let skipped = of_skipped_changes("slot", &said("55000", "LoadPublications"));
    assert_eq!(skipped.unwrap().code, "publication_younger");
    assert_eq!(of_skipped_changes("slot", &said("55000", "CheckPointGuts")), None);
    let standby = said("0A000", "CheckLogicalDecodingRequirements");
    assert_eq!(Finding::of_error("creating the slot", &standby).code, "standby");
}

#[test]
fn a_row_the_server_cannot_send_stops_the_loop_after_some_tries() {
    let mut poison = Poison::default();
    let huge = error("54000", "out of memory");
    for at in [Lsn(1), Lsn(2), Lsn(2), Lsn(2), Lsn(2)] {
        assert_eq!(poison.count_server_error(&huge, at, fixes::SkipTarget::EndOfWal), None);
    }
    let finding =
        poison.count_server_error(&huge, Lsn(2), fixes::SkipTarget::EndOfWal).expect("a finding");
    assert!(finding.found.contains("5 times") && finding.found.contains("0/2"), "{finding}");
    let mut poison = Poison::default();
    for (code, message) in [("57P01", "terminated"), ("0A000", "while in recovery")] {
        for _ in 0..20 {
            assert_eq!(
                poison.count_server_error(
                    &error(code, message),
                    Lsn(2),
                    fixes::SkipTarget::EndOfWal
                ),
                None
            );
        }
    }
}

#[test]
fn the_watch_counts_what_the_slot_keeps() {
    let columns =
        ["wal_end", "restart_lsn", "confirmed_flush_lsn", "wal_status", "safe_wal_size", "oldest"];
    let answer = |status: &str, safe: Option<&str>| {
        let oldest = Some("815 (app, for 05:00:00)");
        let values = [Some("0/5000"), Some("0/1000"), Some("0/4000"), Some(status), safe, oldest];
        rows(&columns, vec![values.map(|value| value.map(str::to_owned)).to_vec()])
    };
    let watch = Watch::read(&answer("reserved", None)).unwrap().unwrap();
    assert_eq!((watch.retained, watch.unconfirmed), (0x4000, 0x1000));
    assert_eq!(watch.finding("slot"), None);
    let watch = Watch::read(&answer("unreserved", Some("-77"))).unwrap().unwrap();
    let finding = watch.finding("slot").unwrap();
    assert_eq!((finding.code, finding.level), ("slot_wal_status", Level::Warning));
    assert!(finding.found.contains("-77 bytes") && finding.found.contains("815 (app"), "{finding}");
    let lost = Watch::read(&answer("lost", None)).unwrap().unwrap().finding("slot").unwrap();
    assert_eq!((lost.code, lost.level), ("slot_lost", Level::Refusal));
    assert_eq!(Watch::read(&rows(&columns, Vec::new())), Ok(None));
}
