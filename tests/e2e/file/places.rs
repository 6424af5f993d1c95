//! Where files are looked for: copies, missing directories and links to directories.

use super::*;

#[test]
fn a_neighbour_with_the_same_first_line_is_no_copy() {
    let rig = Rig::new("app.log", "");
    rig.append("app.log", "header\n");
    rig.append("private.csv", "header\nsecret\n");
    let daemon = rig.start();
    rig.wait_for(1);
    rig.rewrite("app.log", "");
    daemon.says("app.log was truncated and has no copy");
    daemon.says("messages lost (unread_lines)");
    rig.append("app.log", "new\n");
    rig.expect(daemon, "header\nnew\n");
}

#[test]
fn a_paused_source_follows_two_copies_and_closes_them() {
    let rig = Rig::new("app.log", "rotate_wait = \"50ms\"");
    rig.append("app.log", lines(0..10));
    let daemon = rig.start();
    routed(&daemon, "ten lines", |it| it["messages"] == 10);
    assert_eq!(daemon.order("/sources/logs/pause").expect("an answer").0, 200);
    routed(&daemon, "the pause", |it| it["reason"] == "paused");
    for round in 1..4 {
        if round == 3 {
            rig.rename("app.log.1", "app.log.2");
        }
        if round > 1 {
            rig.copy("app.log", "app.log.1");
            rig.rewrite("app.log", "");
        }
        rig.append("app.log", lines(round * 10..round * 10 + 10));
        let backlog = lines(0..round * 10).len();
        routed(&daemon, "the backlog", |it| it["files"]["backlog_bytes"] == backlog);
    }
    assert_eq!(daemon.order("/sources/logs/resume").expect("an answer").0, 200);
    daemon.says("closed the rotated or deleted");
    rig.expect(daemon, &lines(0..40));
}

#[test]
fn positions_outlast_a_missing_directory() {
    let rig = Rig::new("mount/*.log", "");
    fs::create_dir(rig.path("mount")).expect("created");
    rig.append("mount/a.log", lines(0..10));
    rig.expect(rig.start(), &lines(0..10));
    rig.rename("mount", "away");
    let daemon = rig.start();
    daemon.says("is missing or not mounted");
    rig.append("away/a.log", lines(10..20));
    rig.rename("away", "mount");
    rig.expect(daemon, &lines(0..20));
}

#[test]
fn a_recursive_glob_follows_links_but_no_cycle() {
    let rig = Rig::new("top/**/*.log", "");
    for directory in ["top/a[1]/b", "outside"] {
        fs::create_dir_all(rig.path(directory)).expect("created");
    }
    for (target, link) in [(".", "top/x"), (".", "top/y"), ("../outside", "top/z")] {
        std::os::unix::fs::symlink(target, rig.path(link)).expect("linked");
    }
    let daemon = rig.start();
    for (number, name) in (0..).zip(["top/0.log", "top/a[1]/b/1.log", "outside/2.log"]) {
        rig.append(name, lines(number..number + 1));
        rig.wait_for(number as usize + 1);
    }
    rig.expect(daemon, &lines(0..3));
}

#[test]
fn status_waits_for_the_lines_that_the_files_hold() {
    let rig = Rig::new("app.log", "");
    let daemon = rig.start();
    rig.append("app.log", lines(0..10));
    let config = rig.home.config_file().display().to_string();
    let (code, out, err) =
        rig.home.run(&["status", "--wait-caught-up", "--timeout", "2m", "--config", &config]);
    assert!(code == 0 && out.contains("0 B of files"), "{out}{err}");
    assert_eq!(daemon.status().expect("a status")["sources"][0]["totals"]["messages"], 10);
}
