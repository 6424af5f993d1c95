//! Rotated files that no glob matches, archives, and files that are replaced by a copy.

use super::*;

/// The content of a file as gzip.
fn gzip(rig: &Rig, name: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&fs::read(rig.path(name)).expect("read")).expect("compressed");
    encoder.finish().expect("compressed")
}

/// As kubelet does it: the archive gets a new modification time.
pub(super) fn compress(rig: &Rig, from: &str, to: &str) {
    rig.append(to, gzip(rig, from));
    fs::remove_file(rig.path(from)).expect("removed");
}

fn expect_without_loss(rig: &Rig, daemon: Daemon, text: &str) {
    rig.wait_for(text.lines().count());
    let shown = routed(&daemon, "closed siblings", |it| it["files"]["followed"] == 1);
    assert_eq!(shown["files"]["lost_bytes"], 0);
    rig.expect(daemon, text);
}

#[test]
fn every_rotation_of_a_stop_is_sent_in_order_and_once() {
    // With the long header, all files have the same head.
    for (glob, header) in [("*.log", "h".repeat(2000)), ("app.log*", "h".into())] {
        let rig = Rig::new(glob, "rotate_wait = \"50ms\"");
        let part = |round: u32| format!("{header}\n{}", lines(round * 10..round * 10 + 10));
        rig.append("old", "before the first start\n");
        compress(&rig, "old", "app.log.9.gz");
        rig.append("app.log", format!("{header}\n{}", lines(0..5)));
        rig.expect(rig.start(), &format!("{header}\n{}", lines(0..5)));
        rig.append("app.log", lines(5..10));
        for round in 1..4 {
            compress(&rig, "app.log", &format!("app.log.{}.gz", 4 - round));
            rig.append("app.log", part(round));
        }
        expect_without_loss(&rig, rig.start(), &(0..4).map(part).collect::<String>());
        rig.rename("app.log.3.gz", "app.log.4.gz");
        rig.append("app.log", "last\n");
        expect_without_loss(&rig, rig.start(), &((0..4).map(part).collect::<String>() + "last\n"));
    }
}

#[test]
fn a_file_that_was_sent_or_predates_the_first_start_is_not_sent_from_its_archive() {
    let rig = Rig::new("0.log", "rotate_wait = \"50ms\"");
    rig.append("0.log.20260101-000000", "before the first start\n");
    rig.append("0.log", lines(0..10));
    let daemon = rig.start();
    rig.wait_for(10);
    rig.rename("0.log", "0.log.20260102-000000");
    rig.append("0.log", lines(10..20));
    daemon.says("closed the rotated or deleted");
    for name in ["0.log.20260101-000000", "0.log.20260102-000000"] {
        compress(&rig, name, &format!("{name}.gz"));
    }
    rig.append("0.log", lines(20..30));
    expect_without_loss(&rig, daemon, &lines(0..30));
    rig.append("0.log", lines(30..40));
    expect_without_loss(&rig, rig.start(), &lines(0..40));
}

#[test]
fn a_matched_copy_that_is_compressed_is_neither_sent_nor_counted_as_lost() {
    let rig = Rig::new("app.log*", "");
    rig.append("app.log", lines(0..10));
    let daemon = rig.start();
    rig.wait_for(10);
    rig.copy("app.log", "app.log.1");
    routed(&daemon, "the copy", |it| it["files"]["followed"] == 2);
    daemon.stop();
    rig.rewrite("app.log", lines(10..20));
    compress(&rig, "app.log.1", "app.log.1.gz");
    expect_without_loss(&rig, rig.start(), &lines(0..20));
}

#[test]
fn an_archive_may_be_older_than_the_copy_from_which_it_is_made() {
    let rig = Rig::new("app.log", "");
    rig.append("app.log", lines(0..10));
    rig.expect(rig.start(), &lines(0..10));
    rig.copy("app.log", "app.log.1");
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(3600);
    File::open(rig.path("app.log.1")).and_then(|file| file.set_modified(later)).expect("set");
    rig.rewrite("app.log", lines(10..20));
    rig.expect(rig.start(), &lines(0..20));
    compress(&rig, "app.log.1", "app.log.1.gz");
    rig.append("app.log", lines(20..30));
    expect_without_loss(&rig, rig.start(), &lines(0..30));
}

#[test]
fn the_copy_of_a_file_that_was_empty_comes_first() {
    for copy in ["app.log.1", "old/app.log.1"] {
        let rig = Rig::new("app.log", "rotate_wait = \"50ms\"");
        rig.append("app.log", "");
        let daemon = rig.start();
        routed(&daemon, "the file", |it| it["files"]["followed"] == 1);
        daemon.stop();
        for directory in ["old", "other"] {
            fs::create_dir(rig.path(directory)).expect("created");
        }
        rig.append("other/app.log", "another log\n");
        rig.append("other/app.log.1", "its sibling\n");
        rig.append(copy, lines(0..10));
        rig.append("app.log", lines(10..20));
        expect_without_loss(&rig, rig.start(), &lines(0..20));
    }
}

#[test]
fn the_copies_of_a_file_that_was_empty_come_first_even_if_it_was_renamed_later() {
    let rig = Rig::new("app.log", "rotate_wait = \"50ms\"");
    rig.append("app.log", "");
    let daemon = rig.start();
    routed(&daemon, "the file", |status| status["files"]["followed"] == 1);
    daemon.stop();
    rig.append("app.log-20260101", lines(0..10));
    rig.append("app.log-20260102", lines(10..20));
    rig.append("app.log", lines(20..30));
    rig.rename("app.log", "app.log-20260103");
    rig.append("app.log-20260104", lines(30..40));
    rig.append("app.log", lines(40..50));
    expect_without_loss(&rig, rig.start(), &lines(0..50));
}

#[test]
fn rotations_that_keep_the_extension_are_sent_once() {
    let rig = Rig::new("app.log", "rotate_wait = \"50ms\"");
    rig.append("app.log", lines(0..10));
    rig.expect(rig.start(), &lines(0..10));
    rig.rename("app.log", "app.2.log");
    rig.append("app.1.log", lines(10..20));
    rig.append("app.log", lines(20..30));
    expect_without_loss(&rig, rig.start(), &lines(0..30));
    compress(&rig, "app.2.log", "app.3.log.gz");
    rig.append("app.log", lines(30..40));
    expect_without_loss(&rig, rig.start(), &lines(0..40));
}

#[test]
fn a_copy_that_is_made_after_the_rename_is_not_sent() {
    let rig = Rig::new("app.log", "");
    rig.append("app.log", lines(0..10));
    let daemon = rig.start();
    rig.wait_for(10);
    rig.rename("app.log", "app.log.tmp");
    rig.copy("app.log.tmp", "app.log.1");
    fs::remove_file(rig.path("app.log.tmp")).expect("removed");
    rig.append("app.log", lines(10..20));
    rig.expect(daemon, &lines(0..20));
}

#[test]
fn an_archive_is_read_while_it_is_written_and_its_damage_is_counted() {
    for is_completed in [true, false] {
        let wait = if is_completed { "1m" } else { "50ms" };
        let rig = Rig::new("app.log", &format!("rotate_wait = {wait:?}"));
        let away = Port::hold();
        let text = lines(0..20_000);
        rig.append("app.log", &text);
        rig.start_without_destination(&away).kill();
        let archive = gzip(&rig, "app.log");
        let (first, second) = archive.split_at(archive.len() / 2);
        rig.append("app.log.1.gz", first);
        rig.rewrite("app.log", "");
        let daemon = rig.start();
        rig.wait_for(1);
        if is_completed {
            rig.append("app.log.1.gz", second);
            expect_without_loss(&rig, daemon, &text);
        } else {
            daemon.says("app.log.1.gz is cut off");
            let shown = routed(&daemon, "the loss", |it| it["files"]["followed"] == 1);
            assert!(text.starts_with(&rig.text()));
            assert_eq!(shown["files"]["lost_bytes"], text.len() - rig.text().len());
        }
    }
}

#[test]
fn a_longer_copy_under_the_same_name_is_continued_and_another_file_is_not() {
    let rig = Rig::new("*.log", "rotate_wait = \"1m\"");
    let replace = |text: String| {
        rig.append(".part", text);
        rig.rename(".part", "app.log");
    };
    replace(lines(0..100) + "line ");
    let daemon = rig.start();
    rig.wait_for(100);
    replace(lines(0..110));
    rig.expect(daemon, &lines(0..110));
    replace(lines(0..120));
    let daemon = rig.start();
    rig.wait_for(120);
    let other = lines(0..100) + &lines(200..300);
    replace(other.clone());
    rig.expect(daemon, &(lines(0..120) + &other));
}

#[test]
fn a_deleted_file_stays_open_across_a_reload() {
    let rig = Rig::new("app.log", "max_line_bytes = \"5B\"");
    rig.append("app.log", lines(0..10));
    let daemon = rig.start();
    routed(&daemon, "the hold", |it| it["reason"] == "line_too_long");
    fs::remove_file(rig.path("app.log")).expect("removed");
    rig.configure("app.log", "");
    assert_eq!(rig.run(&["reload"]).0, 0);
    rig.expect(daemon, &lines(0..10));
}

#[test]
fn a_long_last_line_is_sent_without_its_newline_once_the_file_is_rotated() {
    let rig = Rig::new("app.log*", "rotate_wait = \"10ms\"");
    let text = format!("first\n{}", "x".repeat(300_000));
    rig.append("app.log", &text);
    let daemon = rig.start();
    routed(&daemon, "the wait", |it| it["detail"].as_str().is_some_and(|it| it.contains("waits")));
    rig.rename("app.log", "app.log.1");
    rig.expect(daemon, &(text + "\n"));
}
