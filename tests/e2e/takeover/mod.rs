//! Taking over from Iggy's connectors runtime: `import_state` and `envelope = "iggy"`.

mod postgres;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use rmpv::Value;

use crate::support::stage::{got_in, limit};
use crate::support::{
    ADMIN_TOKEN, Config, Daemon, Home, Pair, Workload, eventually, unique_topic, when,
};

/// Writes a state file as the runtime does: a struct is an array of its fields.
fn write_state(home: &Home, fields: Vec<Value>) -> PathBuf {
    let path = home.path().join("source_old.state");
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, &Value::Array(fields)).expect("encoded");
    fs::write(&path, bytes).expect("written");
    path
}

/// The exit code and both outputs of a command on the configuration in `home`.
fn run(home: &Home, arguments: &[&str]) -> (i32, String) {
    let config = home.config_file().display().to_string();
    let (code, out, err) = home.run(&[arguments, &["--config", &config]].concat());
    (code, out + &err)
}

#[test]
fn a_count_is_imported_once_and_a_bad_file_stops_only_its_source() {
    let home = Home::new();
    let pair = Pair::start();
    let topic = unique_topic("takeover");
    let source = |key: &str, file: &str| {
        format!(
            "[sources.{key}]\nkind = \"random\"\nto = \"down\"\nstream = {:?}\ntopic = {key:?}\n\
             interval = \"10ms\"\nmax_count = 100\nimport_state = {:?}\n",
            topic.stream,
            home.path().join(file)
        )
    };
    let text = format!(
        "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = \"{}\"\ntoken = {ADMIN_TOKEN:?}\n\
         [clusters.down]\naddress = {:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
         allow_untested_server = true\n{}{}{}",
        home.state_dir(),
        home.admin(),
        pair.down.address(),
        source("bad", "longer.state"),
        source("new", "absent.state"),
        source("old", "source_old.state"),
    );
    fs::write(home.config_file(), text).expect("written");
    fs::write(home.path().join("longer.state"), b"\x92\x05\x00").expect("written");
    let file = write_state(&home, vec![93.into()]);
    let refusal = "the state is an array of 2, expected an array of 1: count";
    let (code, said) = run(&home, &["check", "--offline"]);
    assert!(code != 0 && said.contains(refusal), "{said}");
    assert!(said.contains("position: 93") && said.contains("absent or empty"), "{said}");

    let count = |key| {
        got_in(&*pair.down, &tidegate::batch::TopicName::new(&topic.stream, key)).concat().len()
    };
    let finish = |old: usize| {
        let daemon = Daemon::start_written(&home, &[]);
        eventually(limit(), "every message", || when(count("old") >= old && count("new") >= 100));
        eventually(limit(), "a refusal", || {
            when(daemon.status()?["sources"].to_string().contains(refusal))
        });
        daemon.stop();
        assert_eq!([count("bad"), count("new"), count("old")], [0, 100, old]);
    };
    finish(7);
    let (code, said) = run(&home, &["state", "reset", "--source", "old", "--yes"]);
    assert!(code == 0 && said.contains("is not imported unless"), "{said}");
    assert!(run(&home, &["check", "--offline"]).1.contains("imported or reset before"));
    finish(107);
    assert_eq!(fs::read(file).expect("still there"), [0x91, 93]);
}

#[test]
fn a_mirror_continues_after_each_offset_into_the_existing_copy() {
    let home = Home::new();
    let pair = Pair::start();
    let topic = unique_topic("takeover");
    let workload = Workload::new(1);
    pair.up.create_topic(&topic, 3);
    pair.down.create_topic(&topic, 1);
    let messages = |partition, numbers: std::ops::Range<u64>| -> Vec<_> {
        numbers.map(|number| workload.message(partition, number, 1)).collect()
    };
    for partition in 0..3 {
        pair.up.append(&topic, partition, &messages(partition, 0..10));
    }
    pair.down.append(&topic, 0, &[messages(0, 0..4), messages(1, 0..10)].concat());
    let offsets = Value::Map(vec![(0.into(), 3.into()), (1.into(), 9.into())]);
    let file = write_state(&home, vec![offsets, 14.into(), 0.into()]);
    let config = Config::new(&pair).topic(&topic).source("initial_offset", "latest");
    let config = config.source("import_state", file.display().to_string());
    fs::write(home.config_file(), config.text(&home)).expect("written");
    let (code, said) = run(&home, &["check", "--offline"]);
    assert!(code == 2 && said.contains("balanced"), "{said}");

    let config = config.source("partitions", "balanced");
    for total in [30, 33] {
        let daemon = Daemon::start(&home, &config);
        eventually(limit(), "the rest", || when(pair.down.end(&topic, 0) >= total));
        daemon.stop();
        let ids = |cluster| {
            got_in(cluster, &topic).concat().iter().map(|it| it.id).collect::<BTreeSet<_>>()
        };
        assert_eq!(ids(&*pair.down), ids(&*pair.up));
        assert_eq!(pair.down.end(&topic, 0), total);
        for partition in 0..3 {
            pair.up.append(&topic, partition, &messages(partition, total..total + 1));
        }
    }
}
