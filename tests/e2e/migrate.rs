//! `tidegate migrate`: passes, interruptions, refusals and the finish.

use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Scope, ServerVersion, Times};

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

    /// Returns the path of a file for `--users`.
    fn passwords(&self, text: &str) -> String {
        let file = self.home.path().join("passwords");
        std::fs::write(&file, text).expect("a file");
        file.display().to_string()
    }

    /// Whether this user can read the topic on the cluster `old` or `new`.
    fn may_read(&self, cluster: &str, login: &str) -> bool {
        let file = self.home.config_file();
        let text = std::fs::read_to_string(self.dir().join("tidegate.toml")).expect("the file");
        std::fs::write(&file, text.replace("iggy:iggy@", &format!("{login}@"))).expect("a file");
        let file = file.display().to_string();
        let (code, out, _) = self.home.run(&["tail", cluster, "shop/orders", "--config", &file]);
        code == 0 && !out.is_empty()
    }

    /// The arguments with which the new cluster is taken for the old one.
    fn swapped(&self) -> [String; 2] {
        let flags = [("--from", self.copy()), ("--to", self.old())];
        flags.map(|(flag, cluster)| format!("{flag}=iggy://iggy:iggy@{}", cluster.address()))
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

fn finish<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    [&FINISH, arguments].concat()
}

/// The kinds of the differences in a pass's JSON.
fn kinds(result: &Value) -> Vec<&str> {
    let differences = result["differences"].as_array().expect("a list").iter();
    differences.map(|it| it["kind"].as_str().expect("a code")).collect()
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
        Groups::at(&rig.old().address()).create(&rig.topic, "billing");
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
        "users_missing: user \"billing\" is missing",
        "--consumer NAME",
        "expiry counts anew from the copy (audit/logs)",
        "topics_left_behind: topic scratch/a stays behind",
    ];
    rig.says(&["--dry-run", "--exclude", "scratch"], 0, &words);
    rig.says(&["--dry-run", "--include", "shop/order"], 1, &["shop/order", "Correct --include"]);
    assert!(!rig.dir().exists() && rig.brokers.down.all_partitions().is_empty());
}

#[test]
fn a_user_of_both_clusters_gets_its_permissions() {
    let Some(rig) = Rig::new() else { return };
    let grant = ["read_topic shop/orders"];
    rig.brokers.up.set_user("billing", "secret", &grant).expect("a grant");
    rig.brokers.down.set_user("billing", "secret", &[]).expect("a user");
    rig.says(&FINISH, 0, &["Moved 1 topic, 200 messages and 0 consumer groups.", "To go back"]);
    assert!(rig.may_read("new", "billing:secret"));
}

#[test]
fn a_file_of_passwords_creates_the_users_with_their_permissions() {
    for down in [ServerVersion::V0_9, ServerVersion::V0_10] {
        let Some(rig) = Rig::between(Versions { up: ServerVersion::V0_9, down }) else { return };
        rig.brokers.up.set_user("billing", "p@ss:word", &["read_topic shop/orders"]).unwrap();
        rig.brokers.up.set_user("idle", "secret", &[]).unwrap();
        rig.says(&FINISH, 1, &["user \"billing\" is missing", "--users FILE"]);
        let file = rig.passwords("billing:p@ss:word\nidle:hunter2\n");
        let refused = "the old cluster refuses the password of user \"idle\"";
        let text =
            rig.says(&finish(&["--users", &file]), 1, &[refused, "to create: \"billing\"\n"]);
        assert!(!text.contains("hunter2"), "{text}");
        rig.passwords("billing:p@ss:word\nidle:secret\n");
        rig.says(&FINISH, 0, &["earlier run: --users", "Now start the clients"]);
        assert!(rig.may_read("new", "billing:p@ss:word") && !rig.may_read("new", "idle:secret"));
        rig.brokers.down.set_user("idle", "another", &[]).unwrap();
        rig.says(&FINISH, 1, &["the new cluster refuses the password of user \"idle\""]);
    }
}

#[test]
fn a_user_who_is_created_after_the_finish_gets_its_permissions_and_no_other_changes() {
    let Some(rig) = Rig::new() else { return };
    let grant = ["read_topic shop/orders"];
    for user in ["early", "late"] {
        rig.brokers.up.set_user(user, "secret", &grant).unwrap();
    }
    rig.brokers.down.set_user("early", "secret", &[]).unwrap();
    rig.says(&finish(&["--accept-risk", "users_missing"]), 0, &["users_missing (accepted)"]);
    rig.copy().append(&rig.topic, 0, &[Workload::new(2).message(0, 0, 1_000)]);
    rig.brokers.down.set_user("late", "secret", &[]).unwrap();
    rig.says(&FINISH, 0, &["An earlier run has moved"]);
    assert!(rig.may_read("new", "late:secret"));

    rig.brokers.down.set_user("early", "secret", &["send_messages shop/orders"]).unwrap();
    rig.says(&FINISH, 1, &["permissions: user \"early\""]);
    assert!(!rig.may_read("new", "early:secret"));
    rig.write(100..101);
    rig.says(&FINISH, 1, &["shop/orders partition 0 from offset 100", "nothing more is copied"]);
    assert_eq!(rig.copy().total(&rig.topic, PARTITIONS), 201);
}

#[test]
fn a_late_offset_does_not_undo_a_grant_that_was_given_after_the_finish() {
    let Some(rig) = Rig::new() else { return };
    Groups::at(&rig.old().address()).create(&rig.topic, "billing");
    for cluster in [&rig.brokers.up, &rig.brokers.down] {
        cluster.set_user("app", "secret", &[]).unwrap();
    }
    rig.says(&FINISH, 0, &[]);
    rig.brokers.down.set_user("app", "secret", &["read_topic shop/orders"]).unwrap();
    Groups::at(&rig.old().address()).commit(&rig.topic, "billing", 0, 5);
    rig.says(&FINISH, 1, &["has not moved this: the offsets of", "has been used since"]);
    assert!(rig.may_read("new", "app:secret"));
}

#[test]
fn another_root_password_and_a_user_that_cannot_be_created_are_differences() {
    let Some(rig) = Rig::new() else { return };
    let rights = ["manage_streams", "manage_users"];
    rig.brokers.down.set_user("iggy", "another", &rights).unwrap();
    let to = format!("--to=iggy://iggy:another@{}", rig.copy().address());
    let file = rig.passwords("nobody:secret");
    let forecast = rig.json(&finish(&["--dry-run", &to, "--users", &file]), 1);
    assert_eq!(kinds(&forecast), ["password_differs", "users_missing"], "{forecast}");
}

#[test]
fn a_size_limit_that_an_existing_topic_cannot_take_shows_in_the_dry_run() {
    let Some(rig) = Rig::new() else { return };
    let clicks = TopicName::new("shop", "clicks");
    let small = [("max_topic_size", "268435456"), ("segment_size", "16777216")];
    rig.old().create_topic_with(&clicks, 1, &small);
    rig.copy().create_topic(&rig.topic, PARTITIONS);
    rig.copy().create_topic(&clicks, 1);
    rig.says(&finish(&["--dry-run"]), 1, &["shop/clicks: max_topic_size is 256MiB upstream"]);
}

#[test]
fn the_consumer_of_a_plain_poll_moves_without_being_named() {
    let Some(rig) = Rig::new() else { return };
    Groups::at(&rig.old().address()).store_as(&rig.topic, (STANDALONE, ""), 1, 49);
    rig.says(&FINISH, 0, &[]);
    let mut new = Groups::at(&rig.copy().address());
    assert_eq!(new.offset_as(&rig.topic, (STANDALONE, ""), 1), Some(49));
}

#[test]
fn the_selection_of_a_rehearsal_does_not_leave_topics_behind_in_silence() {
    let Some(rig) = Rig::new() else { return };
    let other = TopicName::new("billing", "payments");
    rig.old().create_topic(&other, 1);
    rig.says(&["--include", "shop/orders", "--exclude", "billing"], 0, &[]);
    let words = [
        "Remembered from an earlier run: --include shop/orders --exclude 'billing/*'",
        "topics_left_behind: topic billing/payments stays behind",
        "--include '*' --exclude ''",
    ];
    rig.says(&FINISH, 1, &words);
    rig.says(&finish(&["--include", "*", "--exclude", ""]), 0, &["Moved 2 topics"]);
    assert!(rig.copy().topic(&other).is_some());
}

#[test]
fn the_dry_run_the_finish_and_the_cutover_list_the_same_differences() {
    let Some(rig) = Rig::new() else { return };
    rig.copy().create_topic(&TopicName::new("local", "empty"), 1);
    rig.copy().create_topic_with(&rig.topic, PARTITIONS, &[("segment_size", "2097152")]);
    rig.write(100..110);
    rig.brokers.up.retain_from("shop", "orders", 1, 100).expect("a partition");
    Groups::at(&rig.old().address()).create_token("app");
    let expected = ["ids_differ", "offsets_shift", "options_differ", "tokens_missing"];
    let forecast = rig.json(&finish(&["--dry-run"]), 1);
    assert_eq!(kinds(&forecast), expected, "{forecast}");
    assert_eq!(rig.json(&FINISH, 1)["differences"], forecast["differences"]);

    let file = rig.dir().join("tidegate.toml").display().to_string();
    let dry_run = ["cutover", "migration", "--dry-run", "--quiet-period", "0s", "--config", &file];
    let (_, printed, _) = rig.home.run(&dry_run);
    for difference in forecast["differences"].as_array().expect("a list") {
        assert!(printed.contains(difference["detail"].as_str().expect("text")), "{printed}");
    }
    let some = ["--accept-risk", "ids_differ,offsets_shift", "--accept-risk", "options_differ"];
    assert_eq!(rig.json(&finish(&some), 1)["obstacles"].as_array().map(Vec::len), Some(1));
    Groups::at(&rig.copy().address()).create_token("app");
    assert_eq!(rig.json(&finish(&some), 0)["result"], "cut_over");
}

#[test]
fn a_destination_with_other_messages_is_refused_before_anything_is_copied() {
    let Some(rig) = Rig::new() else { return };
    let other = TopicName::new("shop", "returns");
    for (cluster, seed) in [(rig.old(), 2), (rig.copy(), 3)] {
        cluster.create_topic(&other, 1);
        cluster.append(&other, 0, &[Workload::new(seed).message(0, seed, 1_000)]);
    }
    for arguments in [&["--dry-run"][..], &[], &["--accept-risk", "destination_in_use"]] {
        let text = rig.says(arguments, 1, &["shop/returns", "are swapped", "out with --exclude"]);
        assert!(!text.contains("has begun"), "{text}");
    }
    assert!(!rig.dir().exists());
    rig.says(&["--exclude", "shop/returns"], 0, &["Copied 200 messages"]);
    let accepted = finish(&["--accept-risk", "topics_left_behind,ids_differ"]);
    rig.says(&accepted, 0, &["topic shop/returns stays behind", "Moved 1 topic,"]);
    assert_eq!(rig.copy().end(&other, 0), 1);
}

#[test]
fn a_pass_ends_while_a_client_writes_and_the_finish_refuses() {
    let Some(rig) = Rig::new() else { return };
    Groups::at(&rig.old().address()).create(&rig.topic, "billing");
    let writer = Writer::start(Arc::clone(&rig.brokers.pair.up), &rig.topic, PARTITIONS, 2_000, 1);
    rig.says(&[], 0, &["Copied"]);
    rig.says(&FINISH, 1, &["a client still writes to the old cluster"]);
    writer.stop();
    rig.says(&FINISH, 0, &["Now start the clients"]);
    rig.assert_exact();

    rig.says(&FINISH, 0, &["An earlier run has moved 1 topic"]);
    rig.says(&[], 2, &["is finished"]);
    for offset in [5, 9] {
        Groups::at(&rig.old().address()).commit(&rig.topic, "billing", 0, offset);
        rig.says(&FINISH, 0, &["Copied 0 messages", "1 consumer group."]);
        assert_eq!(
            Groups::at(&rig.copy().address()).offset(&rig.topic, "billing", 0),
            Some(offset)
        );
    }
    rig.write(1_000_000..1_000_003);
    rig.says(&FINISH, 0, &["Copied 6 messages", "Now start the clients"]);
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
    rig.says(&finish(&["--accept-risk", "offsets_shift"]), 0, &["Moved 1 topic, 280 messages"]);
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
    let text = rig.says(&[], 1, &["the copy has stopped", "history_changed", "and repeat this"]);
    assert!(!text.contains("daemon") && !text.contains("tidegate reload"), "{text}");
    rig.add_key("on_history_changed = \"restart\"");
    rig.says(&["--consumer", "mailer"], 0, &["found 20 equal"]);
    assert_eq!(rig.copy().total(&rig.topic, PARTITIONS), 220);
}

#[test]
fn the_manuals_file_serves_a_key_that_has_no_option() {
    let Some(rig) = Rig::new() else { return };
    let page = std::fs::read_to_string("docs/reference/migrate.md").expect("the manual");
    let file = page.split("```").find_map(|it| it.strip_prefix("toml\n")).expect("an example");
    let file = file.replace("10.0.0.1:8090", &rig.old().address());
    let file = file.replace("10.1.0.1:8090", &rig.copy().address());
    std::fs::create_dir(rig.dir()).expect("a directory");
    std::fs::write(rig.dir().join("tidegate.toml"), file).expect("a file");
    let output = rig.command(&[]).env_remove("TIDEGATE_FROM").output().expect("the program");
    assert!(output.status.success(), "{output:?}");
    rig.assert_exact();
}

#[test]
fn a_password_may_contain_the_separators_of_a_connection_string() {
    let Some(rig) = Rig::new() else { return };
    rig.brokers.up.set_user("reader", "p@ss:w@rd", &["read_streams"]).expect("a user");
    rig.says(&["--from", &format!("iggy://reader:p@ss:w@rd@{}", rig.old().address())], 0, &[]);
    rig.assert_exact();
}

#[test]
fn groups_that_are_younger_than_the_copy_keep_their_ids() {
    let Some(rig) = Rig::new() else { return };
    let mut old = Groups::at(&rig.old().address());
    rig.says(&[], 0, &[]);
    old.commit(&rig.topic, "billing", 0, 5);
    old.store_as(&rig.topic, (STANDALONE, ""), 1, 49);
    rig.says(&finish(&["--consumer=mailr"]), 1, &["consumer_unknown"]);

    // Neither a refused finish nor a complete one uses up an id.
    for (group, offset) in [("audit", 7), ("search", 9)] {
        old.commit(&rig.topic, group, 0, offset);
        let last = rig.json(&finish(&["--consumer="]), 0);
        assert!(kinds(&last).is_empty(), "{last}");
        let mut new = Groups::at(&rig.copy().address());
        assert_eq!(new.offset(&rig.topic, group, 0), Some(offset));
        assert_eq!(new.list(&rig.topic), old.list(&rig.topic));
    }
}

#[test]
fn the_marks_of_an_earlier_release_are_recognized_and_removed() {
    let Some(rig) = Rig::new() else { return };
    rig.says(&[], 0, &[]);
    let file = rig.dir().join("tidegate.toml");
    let text = std::fs::read_to_string(&file).expect("the file");
    std::fs::write(&file, text.replace("mark_copies = false", "mark_copies = true")).unwrap();
    rig.says(&[], 0, &[]);
    let mut new = Groups::at(&rig.copy().address());
    assert_eq!(new.list(&rig.topic).len(), 1, "the copy is marked");
    std::fs::remove_dir_all(rig.dir()).expect("the directory");

    let [from, to] = rig.swapped();
    rig.says(&[&from, &to], 1, &["are copies from the cluster of --to"]);
    rig.says(&FINISH, 0, &["Copied 0 messages", "found 200 equal"]);
    assert!(new.list(&rig.topic).is_empty());
}

#[test]
fn the_finish_marks_the_copy_of_a_deleted_topic_for_a_failback() {
    let Some(rig) = Rig::new() else { return };
    let deleted = TopicName::new("shop", "returns");
    rig.old().create_topic(&deleted, 1);
    rig.old().append(&deleted, 0, &[Workload::new(2).message(0, 0, 1_000)]);
    rig.says(&[], 0, &[]);
    rig.add_key("on_history_changed = \"follow\"");
    rig.old().delete_topic(&deleted);
    rig.says(&FINISH, 0, &[]);
    let mut new = Groups::at(&rig.copy().address());
    assert_eq!([&deleted, &rig.topic].map(|topic| new.list(topic).len()), [1, 0]);
}

#[test]
fn mistyped_names_show_in_the_dry_run() {
    let Some(rig) = Rig::new() else { return };
    Groups::at(&rig.old().address()).store_as(&rig.topic, (STANDALONE, "mailer"), 1, 7);
    let typos = ["--dry-run", "--consumer=mailr", "--consumer=mailer", "--exclude=shop/ordrs"];
    let text =
        rig.says(&typos, 0, &["mailr\" has no offset upstream", "--exclude: ", "shop/ordrs"]);
    assert!(!text.contains("mailer"), "{text}");
    rig.says(&finish(&["--consumer=mailr"]), 1, &["consumer_unknown", "--consumer ''"]);
    rig.says(&finish(&["--consumer=", "--consumer=mailer"]), 0, &["1 consumer group."]);
}

#[test]
fn swapped_clusters_are_refused_without_the_advice_to_delete() {
    let prepare: [fn(&Rig); 4] = [
        |_| {},
        |rig| rig.copy().create_topic(&rig.topic, PARTITIONS),
        |rig| rig.copy().create_topic(&TopicName::new("smoke", "test"), 1),
        |rig| {
            rig.says(&[], 0, &[]);
            std::fs::remove_dir_all(rig.dir()).expect("the directory");
        },
    ];
    for prepare in prepare {
        let Some(rig) = Rig::new() else { return };
        prepare(&rig);
        let before = rig.brokers.up.all_partitions();
        let [from, to] = rig.swapped();
        let text = rig.says(&[&from, &to, "--finish"], 1, &["--from and --to are swapped"]);
        assert!(!text.contains("purge") && !text.contains("delete"), "{text}");
        assert!(!rig.dir().exists() && rig.brokers.up.all_partitions() == before);
    }
}

#[test]
fn a_destination_that_is_in_use_can_be_accepted() {
    let Some(rig) = Rig::new() else { return };
    let local = TopicName::new("local", "events");
    rig.copy().create_topic(&local, 1);
    rig.copy().append(&local, 0, &[Workload::new(2).message(0, 0, 1_000)]);
    rig.says(&[], 1, &["local/events", "--accept-risk destination_in_use"]);
    rig.says(&["--accept-risk", "destination_in_use"], 0, &["Copied 200 messages"]);
    rig.says(&[], 0, &["ids_differ: stream shop has the id 0 upstream, and 1 at"]);
}

#[test]
fn a_migration_whose_directory_is_gone_continues_and_compares_everything_again() {
    let Some(rig) = Rig::new() else { return };
    let short = TopicName::new("shop", "settings");
    rig.old().create_topic(&short, 2);
    Groups::at(&rig.old().address()).create(&rig.topic, "billing");
    rig.old().append(&short, 0, &[Workload::new(2).message(0, 0, 1_000)]);
    rig.says(&[], 0, &[]);
    std::fs::remove_dir_all(rig.dir()).expect("the directory");
    rig.write(100..101);
    Groups::at(&rig.old().address()).commit(&rig.topic, "billing", 0, 5);
    rig.says(&["--dry-run"], 0, &["The copy of 2 topics has begun"]);
    rig.says(&FINISH, 0, &["Copied 2 messages", "found 203 equal"]);
    rig.assert_exact();
    assert_eq!(rig.copy().total(&short, 2), 1);
    assert_eq!(Groups::at(&rig.copy().address()).offset(&rig.topic, "billing", 0), Some(5));
}

#[test]
fn a_long_copy_is_compared_while_it_runs() {
    let Some(rig) = Rig::new() else { return };
    rig.says(&[], 0, &[]);
    let other = TopicName::new("shop", "returns");
    rig.old().create_topic(&other, 1);
    rig.old().append(&other, 0, &[Workload::new(2).message(0, 0, 1_000)]);
    rig.write(100..150);
    let scope = Scope::sends().topic("shop", "returns");
    let busy = rig.brokers.down.fault(Fault::HoldReply, scope, Times::UntilCleared);
    let pass = rig.command(&["--json"]).stdout(Stdio::piped()).spawn().expect("the program");
    eventually(limit(), "a comparison", || {
        let ends = std::fs::read_to_string(rig.dir().join("compared.json")).ok()?;
        when(ends.matches("\"end\":150").count() == 2)
    });
    assert!(rig.brokers.down.held() > 0, "the copy is not complete");
    rig.brokers.down.clear(busy);
    rig.brokers.down.release_held();
    let result: Value = serde_json::from_slice(&pass.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(result["pass"]["equal_messages"], 101, "{result}");
}

#[test]
fn the_timeout_ends_a_server_that_only_trickles() {
    let Some(rig) = Rig::new() else { return };
    let trickle = Fault::SlowReply { piece: 1, every: Duration::from_millis(200) };
    rig.brokers.up.fault(trickle, Scope::polls(), Times::UntilCleared);
    rig.says(&["--timeout", "1s", "--quiet-period", "0s"], 4, &["for longer than --timeout"]);
}

#[test]
fn wrong_arguments_are_explained_without_their_passwords() {
    let Some(rig) = Rig::new() else { return };
    let at_old = format!("iggy://iggy:hunter2@{}", rig.old().address());
    let cases: [(&[&str], i32, &str); 4] = [
        (&["--from", "iggy://iggy:hunter2"], 2, "--from: "),
        (&["--to", "iggy://iggy:a@hunter2@127.0.0.1:1"], 4, "--to: "),
        (&[&at_old], 2, "belongs to no option"),
        (&["--from", &at_old], 4, "--from: "),
    ];
    for (arguments, code, words) in cases {
        assert!(!rig.says(arguments, code, &[words]).contains("hunter2"));
    }
    assert!(!rig.dir().exists());
    rig.says(&[], 0, &[]);
    rig.says(&["--to", "iggy://iggy:iggy@127.0.0.1:1"], 2, &["belongs to the migration from"]);
}
