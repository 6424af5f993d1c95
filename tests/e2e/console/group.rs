//! What two members of a group show: in `status`, the metrics and the console.

use std::fs;

use serde_json::{Value, json};
use tidegate::internals::STATUS_SCHEMA;

use super::MARKUP;
use super::browser::{Browser, ENTER};
use crate::support::schema::violations;
use crate::support::stage::limit;
use crate::support::{
    ADMIN_TOKEN, Config, Daemon, Etcd, Home, Pair, Workload, eventually, unique_topic, when,
};

const PARTITIONS: u32 = 6;
/// In each partition.
const MESSAGES: u64 = 10;
/// One unit, so one member has it on standby.
const ROUTED: &str = "[sources.load]\nkind = \"random\"\nto = \"down\"\ntopic = \"events\"\n\
                      max_count = 10\n";

#[test]
fn members_show_their_group_and_catch_up_only_together() {
    let etcd = Etcd::start();
    let pair = Pair::start();
    let topic = unique_topic("group");
    pair.up.create_topic(&topic, PARTITIONS);
    let workload = Workload::new(1);
    for partition in 0..PARTITIONS {
        let batch: Vec<_> = (0..MESSAGES).map(|at| workload.message(partition, at, 99)).collect();
        pair.up.append(&topic, partition, &batch);
    }
    let config = Config::new(&pair).topic(&topic).daemon("shards", 1);
    let routed = format!("{ROUTED}stream = {:?}\n", unique_topic("load").stream);
    let homes = [Home::new(), Home::new()];
    let [a, b] = [("a", &homes[0]), ("b", &homes[1])].map(|(name, home)| {
        let text = format!("{}member = {name:?}\n{}{routed}", etcd.table("20s"), config.text(home));
        fs::write(home.config_file(), text).expect("a file");
        Daemon::start_written(home, &[])
    });
    let browser = Browser::start();
    let statuses = eventually(limit(), "an even share, and every message in the totals", || {
        let statuses = [a.status()?, b.status()?];
        let figures = |pointer| statuses.iter().filter_map(move |it| it.pointer(pointer)?.as_u64());
        let is_even = figures("/sources/0/units/owned").filter(|owned| *owned >= 2).count() == 2
            && figures("/group/members/0/units").all(|units| (3..=4).contains(&units))
            && figures("/group/members/1/units").all(|units| (3..=4).contains(&units));
        let messages: u64 = figures("/sources/0/totals/messages").sum();
        let is_ready = statuses.iter().all(|it| it["daemon"]["ready"] == true);
        when(is_even && is_ready && messages == MESSAGES * u64::from(PARTITIONS))?;
        let is_known = |it: &Value| it["group"]["unowned"] == json!([]);
        statuses.iter().all(is_known).then_some(statuses)
    });
    let schema: Value = serde_json::from_str(STATUS_SCHEMA).expect("JSON");
    assert_eq!(violations(&schema, &schema, &statuses[0], "$"), Vec::<String>::new());
    let standby = statuses.iter().position(|it| it["sources"][1]["reason"] == "standby");
    let standby = standby.expect("a member without the routed source");
    let home = &homes[standby];
    let other = &homes[1 - standby];
    let daemon = [&a, &b][standby];

    let (_, metrics) = daemon.get("/metrics").expect("metrics");
    for line in [
        "tidegate_group_lease_held 1",
        "tidegate_group_members 2",
        "tidegate_group_units_owned{source=\"load\"} 0",
        "tidegate_group_units_unowned{source=\"mirror\"} 0",
    ] {
        assert!(metrics.lines().any(|it| it == line), "{line} is missing in\n{metrics}");
    }
    waits_for_both(home, other);
    eventually(limit(), "what a failover of the whole group would lose", || {
        daemon.status()?["sources"][0]["group"]["totals"]["failover_loss_seconds"].as_f64()
    });

    // A member that offers no source, and whose texts would command a terminal or a page.
    let name = format!("{MARKUP}\u{1b}[2J");
    let forged = json!({"profile": {"name": name, "home": name, "admin": name, "version": name}});
    etcd.ctl(&["put", "/tidegate/test/members/0000000000000001", &forged.to_string()]);
    let text = eventually(limit(), "the third member", || {
        Some(status(home, &[])).filter(|(code, out, _)| *code == 0 && out.contains(MARKUP))
    });
    for words in ["figures count all members", "Running (standby)", "this member", "0 of 1"] {
        assert!(text.1.contains(words) && !text.1.contains('\u{1b}'), "{words}: {}", text.1);
    }
    shows_the_group(&browser, home, &topic.to_string());
}

fn status(home: &Home, more: &[&str]) -> (i32, String, String) {
    let config = home.config_file();
    home.run(&[&["status", "--config", &config.to_string_lossy()][..], more].concat())
}

fn waits_for_both(home: &Home, other: &Home) {
    let wait = ["--wait-caught-up", "--timeout", "3m"];
    let other = other.admin().to_string();
    for source in ["mirror", "load"] {
        let (code, _, said) = status(home, &[&[source][..], &wait[..]].concat());
        assert_eq!(code, 0, "{said}");
    }
    let (code, out, said) = status(home, &[&wait[..], &["--member", other.as_str()][..]].concat());
    assert_eq!(code, 0, "{out}{said}");
}

fn shows_the_group(browser: &Browser, home: &Home, topic: &str) {
    browser.open(&format!("http://{}/console", home.admin()));
    browser.shows("#login", "token");
    browser.press("#token", &format!("{ADMIN_TOKEN}{ENTER}"));
    browser.shows("#group", "Lease held");
    browser.shows("#group .members", MARKUP);
    browser.shows("#owners", topic);
    browser.shows("#sources", "count all members");
    browser.shows("#partitions", "6 of 6");
    browser.shows("#sources", "standby");
    browser.shows("#findings", "None");
    let counts = "[$$('#group .members tbody tr').length, $$('#owners tbody tr').length, \
                  $$('img, #group a').length]";
    assert_eq!(browser.eval(counts), json!([3, 3, 0]));
    browser.press("#owners input", "load");
    browser.shows("#owners", "1 of 3");
    let ranges = "import(new URL('console/format.js', location)).then(({ ranges }) => \
                  [ranges([0, 1, 2, 5, 7, 8], 9), ranges([1, 3, 4, 6, 8], 2), ranges([], 1)])";
    assert_eq!(browser.eval(ranges), json!(["0-2, 5, 7-8", "1, 3-4 and 2 more", ""]));
}
