//! Tests the conditions that prevent a start, and their messages.

use super::*;
use crate::config::Risk;

/// Every refusal says what was found and what to do, and comes before anything is changed.
#[test]
fn refusals_name_what_was_found_and_change_nothing() {
    type Change = fn(Fake) -> Fake;
    let cases: [(&str, &str, Change); 14] = [
        ("server_version", "130010", |f| f.with_server("version", "130010")),
        ("wal_level", "\"replica\"", |f| f.with_server("wal_level", "replica")),
        ("other_database", "\"other\"", |f| f.with_server("database", "other")),
        ("unexpected_answer", "version \"x\"", |f| f.with_server("version", "x")),
        ("slot_plugin", "\"wal2json\"", |f| f.with_slot("plugin", Some("wal2json"))),
        ("slot_database", "\"other\"", |f| f.with_slot("database", Some("other"))),
        ("slot_physical", "physical", |f| f.with_slot("slot_type", Some("physical"))),
        ("slot_temporary", "temporary", |f| f.with_slot("temporary", Some("t"))),
        ("slot_two_phase", "two_phase", |f| f.with_slot("two_phase", Some("t"))),
        ("slot_lost", "wal_status lost", |f| f.with_slot("wal_status", Some("lost"))),
        ("slot_lost", "wal_removed", |f| f.with_slot("invalid", Some("wal_removed"))),
        ("confirmed_ahead", "0/4500", |f| f.with_slot("confirmed_flush_lsn", Some("0/4500"))),
        ("table_kind", "unlogged", |f| f.with_table("persistence", "u")),
        ("table_not_published", "orders", |mut f| {
            f.published.clear();
            f
        }),
    ];
    for (code, found, change) in cases {
        let mut fake = change(Fake::set_up());
        let refusal = refused(fake.run(saved("0/4000")));
        assert_eq!(refusal.code, code, "{refusal}");
        assert!(refusal.found.contains(found), "{code}: {refusal}");
        assert!(
            !refusal.fix.to_string().is_empty() && refusal.level != Level::Wait,
            "{code}: {refusal}"
        );
        assert_eq!(fake.changes(), [""; 0], "{code}");
    }
}

#[test]
fn postgres_19_decodes_with_wal_level_replica_on_a_primary() {
    for (version, level, standby, refusal) in [
        ("190000", "replica", "f", None),
        ("190000", "logical", "t", None),
        ("190000", "replica", "t", Some("on the primary")),
        ("190000", "minimal", "f", Some("wal_level is \"minimal\"")),
        ("180004", "replica", "f", Some("wal_level is \"replica\"")),
    ] {
        let fake = Fake::set_up().with_server("version", version).with_server("wal_level", level);
        let step = fake.with_server("standby", standby).run(saved("0/4000"));
        match refusal {
            Some(words) => assert!(refused(step).to_string().contains(words), "{version} {level}"),
            None => assert!(matches!(step, Step::Ready(_)), "{version} {level}"),
        }
    }
}

/// A standby may be promoted, and its primary's WAL may supply anything that it lacks.
#[test]
fn nothing_that_a_standby_says_is_final() {
    type Change = fn(Fake) -> Fake;
    let cases: [(&str, &str, Change); 7] = [
        ("standby", "150001", |f| f),
        ("standby", "150001", |f| f.with_server("wal_level", "replica")),
        ("slot_missing", "170001", |f| Fake { slot: None, ..f }),
        ("ahead_of_server", "170001", |f| Fake { wal_end: lsn("0/3FFF"), ..f }),
        ("publication_missing", "170001", |f| Fake { publications: Vec::new(), ..f }),
        ("table_kind", "170001", |f| f.with_table("persistence", "u")),
        ("other_system", "170001", |f| Fake { system_id: 1, ..f }),
    ];
    for (code, version, change) in cases {
        let fake = change(Fake::set_up().with_server("version", version));
        let mut standby = fake.clone().with_server("standby", "t");
        let refusal = refused(standby.run(saved("0/4000")));
        assert_eq!(refusal.code, code, "{refusal}");
        assert!(
            refusal.level == Level::Wait && refusal.to_string().contains("standby"),
            "{refusal}"
        );
        assert_eq!(standby.changes(), [""; 0], "{code}");
    }
}

#[test]
fn a_position_of_another_log_or_branch_is_refused_with_both_sides() {
    let mut other = saved("0/4000");
    other.saved.as_mut().unwrap().system_id = 1;
    let refusal = refused(Fake::set_up().run(other));
    assert_eq!(refusal.code, "other_system");
    assert!(refusal.to_string().contains(&SYSTEM.to_string()), "{refusal}");
    assert!(refusal.wanted.contains('1'), "{refusal}");

    let refusal = refused(Fake::set_up().run(saved("0/5001")));
    assert_eq!(refusal.code, "ahead_of_server");
    assert!(refusal.to_string().contains("0/5000") && refusal.to_string().contains("0/5001"));
    ready(Fake::set_up().run(saved("0/5000")));
}

#[test]
fn a_slot_that_is_gone_is_never_made_again_in_silence() {
    let mut gone = Fake::set_up();
    gone.slot = None;
    let refusal = refused(gone.clone().run(saved("0/4000")));
    assert_eq!(refusal.code, "slot_missing");
    assert!(refusal.fix.to_string().contains("--accept-gap"));
    assert_eq!(gone.changes(), [""; 0]);
    let accepted = SetupSettings { accept_gap: true, ..saved("0/4000") };
    let done = ready(gone.run(accepted));
    let gap = done.gap.expect("a gap");
    assert_eq!((gap.first, gap.last, done.start_at), (lsn("0/4000"), lsn("0/6000"), lsn("0/6000")));
    assert!(done.slot_created);
}

#[test]
fn accepted_gaps_are_recorded_and_streaming_goes_on_where_the_slot_is() {
    let accept = |end| SetupSettings { accept_gap: true, ..saved(end) };
    let mut fake = Fake::set_up().with_slot("confirmed_flush_lsn", Some("0/4800"));
    let done = ready(fake.run(accept("0/4000")));
    let gap = done.gap.unwrap();
    assert_eq!((gap.first, gap.last, done.start_at), (lsn("0/4000"), lsn("0/4800"), lsn("0/4800")));

    let done = ready(Fake::set_up().run(accept("0/9000")));
    let gap = done.gap.unwrap();
    assert_eq!((gap.first, gap.last, done.start_at), (lsn("0/5000"), lsn("0/9000"), lsn("0/3000")));

    let mut forked = Fake::set_up();
    forked.timeline = 2;
    forked.history = Ok("1\t0/3800\treason".to_owned());
    let done = ready(forked.run(accept("0/4000")));
    let gap = done.gap.unwrap();
    assert_eq!((gap.first, gap.last, done.start_at), (lsn("0/3800"), lsn("0/4000"), lsn("0/3800")));
    assert!(done.notes.iter().any(|note| note.code == "timeline_forked"));
    assert_eq!(ready(Fake::set_up().run(accept("0/4000"))).gap, None, "nothing is missing");
}

#[test]
fn a_promotion_that_loses_both_the_position_and_the_slot_reports_both() {
    let mut promoted = Fake::set_up();
    promoted.timeline = 2;
    promoted.history = Ok("1\t0/3800\treason".to_owned());
    promoted.slot = None;
    let done = ready(promoted.run(SetupSettings { accept_gap: true, ..saved("0/4000") }));
    for code in ["timeline_forked", "slot_missing"] {
        assert!(
            done.notes.iter().any(|it| it.code == code && it.level == Level::Warning),
            "{code}"
        );
    }
    let gap = done.gap.unwrap();
    assert_eq!((gap.first, gap.last, done.start_at), (lsn("0/3800"), lsn("0/6000"), lsn("0/6000")));
    assert!(gap.why.contains("left timeline 1") && gap.why.ends_with("was gone"), "{}", gap.why);
}

#[test]
fn a_table_without_identity_is_refused_before_the_application_is_hurt() {
    let mut keyless = Fake::healthy().with_table("has_key", "f");
    let refusal = refused(keyless.run(options()));
    assert_eq!(refusal.code, "replica_identity");
    assert!(refusal.found.contains("public.orders"), "{refusal}");
    assert!(refusal.fix.to_string().contains("REPLICA IDENTITY FULL"));
    assert_eq!(keyless.changes(), [""; 0]);
    let mut inserts = options();
    inserts.operations.update = false;
    inserts.operations.delete = false;
    let mut fake = Fake::healthy().with_table("has_key", "f");
    ready(fake.run(inserts));
    assert!(fake.changes()[0].contains("(publish = 'insert, truncate')"), "{:?}", fake.changes());
    for identity in ["f", "i", "n"] {
        let mut fake =
            Fake::healthy().with_table("identity", identity).with_table("has_index", "t");
        let step = fake.run(options());
        assert_eq!(matches!(step, Step::Ready(_)), identity != "n", "{identity}");
    }
    // The operator published the table, so it is only reported and the capture starts.
    let done = ready(Fake::set_up().with_table("has_key", "f").run(saved("0/4000")));
    assert_eq!((done.notes[0].code, done.notes[0].level), ("replica_identity", Level::Warning));
}

#[test]
fn what_a_publication_lacks_is_said() {
    let mut fake = Fake::set_up();
    set(&mut fake.publications[0], "delete", "f");
    set(&mut fake.publications[0], "age", "99");
    fake.published.push(published("audit"));
    assert_eq!(refused(fake.clone().run(saved("0/4000"))).code, "publication_operations");
    let accepting =
        SetupSettings { accepted_risks: [Risk::PublicationOperations].into(), ..saved("0/4000") };
    let codes: Vec<_> = ready(fake.run(accepting)).notes.iter().map(|n| n.code).collect();
    assert_eq!(codes, ["tables_left_out", "publication_operations", "publication_younger"]);

    let by_hand = SetupSettings { tables: TableSelection::all(), ..options() };
    let refusal = refused(Fake::healthy().run(by_hand));
    assert_eq!(refusal.code, "publication_missing");
    assert!(refusal.fix.to_string().contains("CREATE PUBLICATION \"pub\" FOR ALL TABLES"));
}

#[test]
fn missing_privileges_come_with_the_statement_for_somebody_else() {
    for (mut fake, word) in [
        (Fake::healthy().with_server("may_create", "f"), "CREATE on database"),
        (Fake::healthy().with_table("owned", "f"), "does not own public.orders"),
    ] {
        let refusal = refused(fake.run(options()));
        assert_eq!(refusal.code, "publication_privileges");
        assert!(refusal.found.contains(word), "{refusal}");
        assert!(refusal.fix.to_string().contains("CREATE PUBLICATION \"pub\""), "{refusal}");
        assert_eq!(fake.changes(), [""; 0]);
    }
    ready(Fake::set_up().with_server("may_create", "f").run(saved("0/4000")));
}

#[test]
fn exhausted_slots_are_named_and_tried_again() {
    let refusal = refused(Fake::healthy().with_server("slots", "10").run(options()));
    assert_eq!((refusal.code, refusal.level == Level::Wait), ("slots_exhausted", true));
    assert!(refusal.found.contains("10 of 10"), "{refusal}");
    ready(Fake::set_up().with_server("slots", "10").run(saved("0/4000")));
}

#[test]
fn errors_of_the_server_are_told_apart() {
    for (code, expected, transient) in [
        ("42501", "privilege_missing", false),
        ("53300", "senders_exhausted", true),
        ("53400", "slots_exhausted", true),
        ("42710", "made_meanwhile", true),
        ("55006", "slot_active", true),
        ("57P03", "server_unavailable", true),
        ("25006", "server_read_only", true),
        ("42601", "query_refused", false),
        ("XX000", "query_failed", true),
    ] {
        let mut setup = Setup::new(options());
        setup.begin();
        let refusal = refused(setup.answer(Session::Query, Err(error(code, "said so"))));
        assert_eq!((refusal.code, refusal.level == Level::Wait), (expected, transient), "{code}");
        let text = refusal.to_string();
        assert!(text.contains("querying the server") && text.contains("said so"), "{text}");
    }
    // Behind a proxy one session may lead to a standby although the other does not.
    let recovering = "logical decoding cannot be used while in recovery";
    let finding = Finding::of_error("creating the slot", &error("0A000", recovering));
    assert_eq!((finding.code, finding.level), ("standby", Level::Wait));
}

/// The finding codes that appear in the shipped source files.
fn codes() -> Vec<&'static str> {
    let sources = [
        include_str!("../validate.rs"),
        include_str!("../validate/identity.rs"),
        include_str!("../../membership.rs"),
        include_str!("../resume.rs"),
        include_str!("../../../postgres/finding.rs"),
        include_str!("../facts.rs"),
        include_str!("../names.rs"),
        include_str!("../trouble.rs"),
        include_str!("../watch.rs"),
        include_str!("../../setup.rs"),
    ];
    let before =
        ["refusal(", "refuse(", "stop(", "Info,", "Warning,", "Wait,", "Refusal,", "level,"];
    let mut codes = Vec::new();
    for source in sources {
        for (at, _) in source.match_indices('"') {
            let stands = before.iter().any(|word| source[..at].trim_end().ends_with(word));
            let code = source[at + 1..].split('"').next().unwrap_or_default();
            if stands && !code.is_empty() {
                codes.push(code);
            }
        }
    }
    codes.sort_unstable();
    codes.dedup();
    codes
}

#[test]
fn the_documents_name_every_code() {
    let document = include_str!("../../../../../docs/reference/postgres-setup.md");
    let missing: Vec<_> =
        codes().into_iter().filter(|code| !document.contains(&format!("| `{code}` |"))).collect();
    assert!(codes().len() > 30, "only {} codes found: the scan is broken", codes().len());
    assert_eq!(missing, [""; 0]);
}
