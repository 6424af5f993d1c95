//! `tidegate migrate`: passes, interruptions, refusals and the finish.

use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::ServerVersion;

use crate::support::stage::limit;
use crate::support::{
    Cluster, Groups, Home, Loopbacks, Versions, Workload, Writer, compare, eventually, when,
};

const PARTITIONS: u32 = 2;
const FINISH: [&str; 3] = ["--finish", "--quiet-period", "300ms"];
/// The kind of a consumer outside groups.
const STANDALONE: u8 = 1;

/// An old cluster with 100 messages in each partition of one topic, and an empty new cluster.
struct Rig {
    brokers: Loopbacks,
    home: Home,
    topic: TopicName,
}

impl Rig {
    fn new() -> Option<Rig> {
        Rig::between(Versions::chosen())
    }

    fn between(versions: Versions) -> Option<Rig> {
        let brokers = Loopbacks::of("a migration", versions, 1)?;
        let rig = Rig { brokers, home: Home::new(), topic: TopicName::new("shop", "orders") };
        rig.old().create_topic(&rig.topic, PARTITIONS);
        rig.write(0..100);
        Some(rig)
    }

    fn old(&self) -> &dyn Cluster {
        &*self.brokers.pair.up
    }

    fn copy(&self) -> &dyn Cluster {
        &*self.brokers.pair.down
    }

    fn write(&self, numbers: Range<u64>) {
        for partition in 0..PARTITIONS {
            let message = |number| Workload::new(1).message(partition, number, 1_000);
            self.old().append(
                &self.topic,
                partition,
                &Vec::from_iter(numbers.clone().map(message)),
            );
        }
    }

    fn dir(&self) -> PathBuf {
        self.home.path().join("migration")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
        command.arg("migrate").arg("--dir").arg(self.dir()).args(arguments);
        command.env("TIDEGATE_FROM", format!("iggy://iggy:iggy@{}", self.old().address()));
        command.env("TIDEGATE_TO", format!("iggy://iggy:iggy@{}", self.copy().address()));
        command
    }

    /// Returns both outputs, which must contain the `words`.
    #[track_caller]
    fn says(&self, arguments: &[&str], code: i32, words: &[&str]) -> String {
        let output = self.command(arguments).output().expect("the program");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert_eq!(output.status.code(), Some(code), "{text}");
        words.iter().for_each(|word| assert!(text.contains(word), "{word:?} is not in {text}"));
        text
    }

    #[track_caller]
    fn json(&self, arguments: &[&str], code: i32) -> Value {
        let text = self.says(&[arguments, &["--json"]].concat(), code, &[]);
        serde_json::from_str(text.lines().next().expect("a line")).expect("JSON")
    }

    /// Adds a line to the mirror's table in the configuration.
    fn add_key(&self, line: &str) {
        let file = self.dir().join("tidegate.toml");
        let text = std::fs::read_to_string(&file).expect("the file");
        std::fs::write(&file, text.replace("kind = ", &format!("{line}\nkind = ")))
            .expect("the file");
    }

    fn follow(&self) -> Child {
        let mut command = self.command(&["--follow"]);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the program")
    }

    fn await_copy(&self) {
        let total = |cluster: &dyn Cluster| cluster.total(&self.topic, PARTITIONS);
        eventually(limit(), "the copy", || when(total(self.copy()) == total(self.old())));
    }

    #[track_caller]
    fn assert_exact(&self) {
        let report = compare(self.old(), &self.topic, self.copy(), &self.topic, PARTITIONS);
        assert!(report.is_exact(), "{report:?}");
    }
}

fn assert_private(path: &Path) {
    let mode = path.metadata().expect("a file").permissions().mode();
    assert_eq!(mode & 0o077, 0, "{path:?}");
    for entry in path.read_dir().into_iter().flatten() {
        assert_private(&entry.expect("an entry").path());
    }
}

#[test]
fn each_pass_moves_only_what_is_new_and_the_finish_moves_the_consumers() {
    use ServerVersion::{V0_9, V0_10};
    for (up, down) in [(V0_9, V0_9), (V0_9, V0_10)] {
        let Some(rig) = Rig::between(Versions { up, down }) else { return };
        let first = rig.json(&["--consumer", "mailer"], 0);
        assert_eq!(
            (&first["result"], &first["pass"]["equal_messages"]),
            (&json!("copied"), &json!(200))
        );

        rig.write(100..130);
        let mut old = Groups::at(&rig.old().address());
        old.commit(&rig.topic, "billing", 1, 110);
        old.store_as(&rig.topic, (STANDALONE, "mailer"), 0, 7);
        let last = rig.json(&FINISH, 0);
        assert_eq!(last["result"], "cut_over");
        assert_eq!([&last["pass"]["copied_messages"], &last["pass"]["equal_messages"]], [60, 60]);
        assert_eq!(last["moved"], json!({"topics": 1, "messages": 260, "groups": 2}));
        rig.assert_exact();
        let mut new = Groups::at(&rig.copy().address());
        assert_eq!(new.offset(&rig.topic, "billing", 1), Some(110));
        assert_eq!(new.offset_as(&rig.topic, (STANDALONE, "mailer"), 0), Some(7));
        assert_eq!(old.list(&rig.topic).len(), 1, "the old cluster has only its own group");
        assert_private(&rig.dir());

        let file = rig.dir().join("tidegate.toml").display().to_string();
        for command in [&["verify"][..], &["failback", "migration", "--quiet-period", "0s"]] {
            let (code, out, err) = rig.home.run(&[command, &["--config", &file]].concat());
            assert_eq!(code, 0, "{out}{err}");
        }
        rig.says(&FINISH, 2, &["was failed back"]);
    }
}

#[test]
fn iggy_0_8_can_be_left_but_not_returned_to() {
    let versions = Versions { up: ServerVersion::V0_8, down: ServerVersion::V0_10 };
    let Some(rig) = Rig::between(versions) else { return };
    rig.says(&[], 0, &["From: Iggy 0.8", "To:   Iggy 0.10"]);
    rig.brokers.up.restart(Default::default()).expect("the same port");
    rig.write(100..110);
    rig.says(&FINISH, 0, &["found 20 equal", "does not write to Iggy 0.8"]);
    rig.assert_exact();
}

#[test]
fn a_dry_run_names_what_stays_behind_and_changes_nothing() {
    let Some(rig) = Rig::new() else { return };
    rig.brokers.up.set_user("billing", "secret", &["read_topics"]).expect("a grant");
    let logs = TopicName::new("audit", "logs");
    rig.old().create_topic_with(&logs, 1, &[("message_expiry", "3600000000")]);
    rig.old().create_topic(&TopicName::new("scratch", "a"), 1);
    let words = [
        "From: Iggy 0.",
        "shop/orders",
        "2 topics, with 200 messages",
        "the users \"billing\" are missing",
        "--consumer NAME",
        "expiry counts anew from the copy (audit/logs)",
        "the excluded topics (scratch/a)",
    ];
    rig.says(&["--dry-run", "--exclude", "scratch"], 0, &words);
    rig.says(&["--dry-run", "--include", "shop/order"], 1, &["shop/order"]);
    assert!(!rig.dir().exists() && rig.brokers.down.all_partitions().is_empty());
}

#[test]
fn a_user_of_both_clusters_gets_its_permissions() {
    let Some(rig) = Rig::new() else { return };
    let grant = ["read_topic shop/orders"];
    rig.brokers.up.set_user("billing", "secret", &grant).expect("a grant");
    rig.brokers.down.set_user("billing", "secret", &[]).expect("a user");
    rig.says(&FINISH, 0, &["Moved 1 topic, 200 messages and 0 consumer groups.", "To go back"]);
    let file = rig.home.config_file();
    let text = std::fs::read_to_string(rig.dir().join("tidegate.toml")).expect("the file");
    std::fs::write(&file, text.replace("iggy:iggy@", "billing:secret@")).expect("a file");
    let (code, out, err) =
        rig.home.run(&["tail", "new", "shop/orders", "--config", &file.display().to_string()]);
    assert!(code == 0 && !out.is_empty(), "{out}{err}");
}

#[test]
fn a_destination_with_other_messages_is_refused_before_anything_is_copied() {
    let Some(rig) = Rig::new() else { return };
    let other = TopicName::new("shop", "returns");
    for cluster in [rig.old(), rig.copy()] {
        cluster.create_topic(&other, 1);
        cluster.append(&other, 0, &[Workload::new(2).message(0, 0, 1_000)]);
    }
    rig.says(&[], 1, &["shop/returns", "--exclude leaves them out"]);
    assert_eq!(rig.copy().topic(&rig.topic), None);
    assert!(rig.dir().join("tidegate.toml").exists(), "the remedies name this file");
    rig.says(&["--exclude", "shop/returns"], 0, &["Copied 200 messages"]);
    rig.says(&FINISH, 0, &["the excluded topics (shop/returns)", "Moved 1 topic,"]);
    assert_eq!(rig.copy().end(&other, 0), 1);
}

#[test]
fn a_pass_ends_while_a_client_writes_and_the_finish_refuses() {
    let Some(rig) = Rig::new() else { return };
    let writer = Writer::start(Arc::clone(&rig.brokers.pair.up), &rig.topic, PARTITIONS, 2_000, 1);
    rig.says(&[], 0, &["Copied"]);
    rig.says(&FINISH, 1, &["a client still writes to the old cluster"]);
    writer.stop();
    rig.says(&FINISH, 0, &["Now start the clients"]);
    rig.assert_exact();

    rig.says(&FINISH, 0, &["An earlier run has moved 1 topic"]);
    rig.says(&[], 2, &["is finished"]);
    Groups::at(&rig.old().address()).commit(&rig.topic, "billing", 0, 5);
    rig.says(&FINISH, 1, &["has not moved this: the offsets of", "billing"]);
    rig.write(1_000_000..1_000_003);
    rig.says(&FINISH, 1, &["shop/orders partition 0 from offset", "migration.cutover and run"]);
    std::fs::remove_file(rig.dir().join("state/migration.cutover")).expect("the marker");
    rig.says(&FINISH, 0, &["Copied 6 messages", "1 consumer group."]);
    rig.assert_exact();
}

#[test]
fn messages_that_retention_removes_between_passes_are_a_loss_until_it_is_accepted() {
    let Some(rig) = Rig::new() else { return };
    rig.says(&[], 0, &[]);
    rig.write(100..150);
    rig.write(150..160);
    rig.brokers.up.retain_from("shop", "orders", 1, 150).expect("a partition");
    let lost = ["Lost 50 messages of shop/orders partition 1", "--accept-loss"];
    rig.says(&[], 1, &lost);
    assert_eq!(rig.json(&FINISH, 1)["result"], "lost_messages");
    assert_eq!(rig.copy().total(&rig.topic, PARTITIONS), 270);
    // Nothing is left to copy of these, and nobody has seen their loss.
    rig.add_key("reset_grace = \"3s\"");
    rig.write(160..170);
    rig.brokers.up.retain_from("shop", "orders", 0, 170).expect("a partition");
    rig.says(&["--accept-loss"], 1, &[lost[0], "Lost 10 messages of shop/orders partition 0"]);
    rig.says(&["--accept-loss"], 0, &[]);
    rig.says(&FINISH, 0, &["Moved 1 topic, 280 messages"]);
}

#[test]
fn a_copy_that_retention_has_shortened_is_reported() {
    let Some(rig) = Rig::new() else { return };
    rig.says(&[], 0, &[]);
    rig.write(100..110);
    rig.says(&[], 0, &[]);
    rig.brokers.down.retain_from("shop", "orders", 0, 100).expect("a partition");
    rig.says(&[], 0, &["found 0 equal", "the retention of the new cluster has already removed"]);
}

#[test]
fn a_purge_that_leaves_the_topic_empty_is_judged_by_the_mirror() {
    let Some(rig) = Rig::new() else { return };
    rig.says(&["--include", "shop"], 0, &[]);
    rig.add_key("reset_grace = \"3s\"");
    rig.old().purge(&rig.topic);
    rig.old().create_topic(&TopicName::new("other", "t"), 1);
    rig.says(&[], 1, &["the copy has stopped", "to do:"]);
    rig.old().create_topic(&TopicName::new("shop", "returns"), 1);
    rig.says(&["--exclude", "shop/orders"], 0, &["1 topic, with 0 messages"]);
}

#[test]
fn following_survives_an_outage_and_a_killed_command_continues_without_a_duplicate() {
    let Some(rig) = Rig::new() else { return };
    let mut following = rig.follow();
    rig.await_copy();
    rig.says(&FINISH, 3, &["another `tidegate migrate`"]);
    rig.brokers.down.stop();
    rig.write(100..200);
    rig.brokers.down.start().expect("the same port");
    rig.await_copy();
    let writer = Writer::start(Arc::clone(&rig.brokers.pair.up), &rig.topic, PARTITIONS, 5_000, 1);
    eventually(limit(), "more messages", || when(rig.copy().end(&rig.topic, 0) > 400));
    following.kill().expect("a running command");
    following.wait().expect("an exit");
    writer.stop();
    rig.says(&FINISH, 0, &[]);
    rig.assert_exact();
}

#[test]
fn a_copy_that_was_removed_is_never_reported_as_complete() {
    for is_finished in [false, true] {
        let Some(rig) = Rig::new() else { return };
        let arguments = if is_finished { &FINISH[..] } else { &[] };
        rig.says(arguments, 0, &[]);
        rig.copy().delete_topic(&rig.topic);
        rig.says(arguments, 1, &["shop/orders"]);
    }
}

#[test]
fn a_stop_is_explained_and_the_operators_policy_is_kept() {
    let Some(rig) = Rig::new() else { return };
    rig.says(&[], 0, &[]);
    rig.old().delete_topic(&rig.topic);
    rig.old().create_topic(&rig.topic, PARTITIONS);
    rig.write(500..510);
    rig.says(&[], 1, &["the copy has stopped", "history_changed"]);
    rig.add_key("on_history_changed = \"restart\"");
    rig.says(&["--consumer", "mailer"], 0, &["found 20 equal"]);
    assert_eq!(rig.copy().total(&rig.topic, PARTITIONS), 220);
}

#[test]
fn the_manuals_file_serves_a_password_that_no_connection_string_can_hold() {
    let Some(rig) = Rig::new() else { return };
    rig.brokers.up.set_user("reader", "p@ssword", &["read_streams"]).expect("a user");
    let page = std::fs::read_to_string("docs/reference/migrate.md").expect("the manual");
    let file = page.split("```").find_map(|it| it.strip_prefix("toml\n")).expect("an example");
    let file = file.replace("10.0.0.1:8090", &rig.old().address());
    let file = file
        .replace("10.1.0.1:8090", &rig.copy().address())
        .replace("\"iggy\", pass", "\"reader\", pass");
    std::fs::create_dir(rig.dir()).expect("a directory");
    std::fs::write(rig.dir().join("tidegate.toml"), file).expect("a file");
    let output = rig.command(&[]).env_remove("TIDEGATE_FROM").output().expect("the program");
    assert!(output.status.success(), "{output:?}");
    rig.assert_exact();
}

#[test]
fn swapped_clusters_are_refused_and_mistyped_names_are_reported() {
    let Some(rig) = Rig::new() else { return };
    let typos = ["--consumer", "mailr", "--exclude", "shop/ordrs"];
    rig.says(&typos, 0, &["mailr\" has no offset on the old cluster", "shop/ordrs"]);
    std::fs::remove_dir_all(rig.dir()).expect("the directory");
    let [old, new] = [rig.old(), rig.copy()].map(|it| format!("iggy://iggy:iggy@{}", it.address()));
    rig.says(&["--from", &new, "--to", &old, "--finish"], 1, &["whether the two are swapped"]);
}

#[test]
fn wrong_arguments_are_explained_without_their_passwords() {
    let Some(rig) = Rig::new() else { return };
    let at_old = format!("iggy://iggy:hunter2@{}", rig.old().address());
    let cases: [(&[&str], i32, &str); 4] = [
        (&["--from", "iggy://iggy:hunter2"], 2, "--from: "),
        (&["--to", "iggy://iggy:a@hunter2@127.0.0.1:1"], 2, "--to: "),
        (&[&at_old], 2, "belongs to no option"),
        (&["--from", &at_old], 4, "old"),
    ];
    for (arguments, code, words) in cases {
        assert!(!rig.says(arguments, code, &[words]).contains("hunter2"));
    }
    assert!(!rig.dir().exists());
    rig.says(&[], 0, &[]);
    rig.says(&["--to", "iggy://iggy:iggy@127.0.0.1:1"], 2, &["belongs to the migration from"]);
}
