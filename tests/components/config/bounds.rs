//! Values that are well-formed but out of range.

use super::*;

#[test]
fn zero_durations_are_refused_where_they_make_no_sense() {
    for key in ["reset_grace", "discovery_interval", "degraded_after"] {
        refuses(
            &with_source_key(&format!("{key} = \"0s\"")),
            24,
            &format!("sources.orders.{key}"),
            &["a duration of zero", "longer"],
        );
    }
    refuses(&changed("\"1s\"", "\"0ms\""), 22, "sources.orders.retry_interval", &["zero"]);
    let errors = read(&changed("\"60s\"", "\"0s\"")).unwrap_err();
    finds(&errors, 23, "sources.orders.max_retry_interval", &["zero"]);
    for key in ["connect_timeout", "request_timeout", "settle"] {
        let text = changed("[clusters.west]", &format!("{key} = \"0s\"\n[clusters.west]"));
        refuses(&text, 10, &format!("clusters.east.{key}"), &["zero"]);
    }
    let text = changed("shards = \"auto\"", "drain_timeout = \"0s\"");
    refuses(&text, 3, "daemon.drain_timeout", &["zero"]);
    read(&with_source_key("state_interval = \"0s\"")).unwrap();
}

#[test]
fn the_first_retry_is_no_longer_than_the_longest() {
    refuses(
        &changed("\"1s\"", "\"2m\""),
        22,
        "sources.orders.retry_interval",
        &["retry_interval is 2m, max_retry_interval is 1m", "raise"],
    );
    let text = changed(
        "retry_interval = \"1s\"\nmax_retry_interval = \"60s\"",
        "max_retry_interval = \"500ms\"",
    );
    refuses(&text, 22, "sources.orders.max_retry_interval", &["retry_interval is 1s", "500ms"]);
}

#[test]
fn batch_sizes_stay_within_a_frame() {
    for size in ["61MiB", "4095", "0", "99999MiB"] {
        refuses(
            &with_source_key(&format!("max_batch_bytes = \"{size}\"")),
            24,
            "sources.orders.max_batch_bytes",
            &["4KiB to 60MiB"],
        );
    }
    for (written, words) in [
        ("\"8Mbit\"", "not in bits"),
        ("-1", "the integer -1"),
        ("nan", "the float nan"),
        ("4096.5", "a whole number of bytes"),
        ("100", "4KiB to 60MiB"),
    ] {
        let text = with_source_key(&format!("max_batch_bytes = {written}"));
        refuses(&text, 24, "sources.orders.max_batch_bytes", &[words]);
    }
}

#[test]
fn ordinary_spellings_give_the_same_plan() {
    let plan = |text: &str| format!("{:?}", read(text).expect("a plan"));
    for (usual, other) in [
        ("\"10.0.0.1:8090\"", "\"10.0.0.1\""),
        ("address = \"10.0.0.1:8090\"", "addresses = [\"10.0.0.1\"]"),
        ("\"auto\"", "\"Auto\""),
        ("\"iggy\"\nfrom", "\"IGGY\"\nfrom"),
        ("\"earliest\"", "\"Earliest\""),
        ("\"preserve\"", "\"PRESERVE\""),
        ("\"60s\"", "\"0.5 min 30 seconds\""),
    ] {
        assert_eq!(plan(&changed(usual, other)), plan(EXAMPLE), "{other}");
    }
    let size = |written: &str| plan(&with_source_key(&format!("max_batch_bytes = {written}")));
    for written in ["8000000", "8_000_000", "\"8 MB\"", "\"7812.5kib\""] {
        assert_eq!(size(written), size("\"8000000B\""), "{written}");
    }
}

#[test]
fn a_budget_that_cannot_work_is_refused_with_the_figures() {
    refuses(
        &changed("shards = \"auto\"", "shards = 2\nmax_buffered_bytes = \"16MiB\""),
        4,
        "daemon.max_buffered_bytes",
        &[
            "16MiB split over 2 shards",
            "at least 16896KiB",
            "8MiB in reserve",
            "256KiB",
            "\"16896KiB\"",
        ],
    );
    let enough = "shards = 2\nmax_buffered_bytes = \"16896KiB\"";
    read(&changed("shards = \"auto\"", enough)).unwrap();
    refuses(
        &changed("shards = \"auto\"", "shards = 64\nmax_buffered_bytes = \"128MiB\""),
        4,
        "daemon.max_buffered_bytes",
        &["128MiB split over 64 shards", "fewer shards"],
    );
}

#[test]
fn the_admin_address_must_be_on_loopback_or_behind_a_token() {
    for address in ["0.0.0.0:8099", "192.168.1.5:8099", "[::]:8099"] {
        let text = changed("127.0.0.1:8099", address);
        refuses(&text, 5, "admin.listen", &[address, "loopback", "127.0.0.1:8099"]);
    }
    for address in ["[::1]:8099", "127.0.0.2:8099", "[::ffff:127.0.0.1]:8099"] {
        read(&changed("127.0.0.1:8099", address)).unwrap();
    }
    let admin = |lines: &str| changed("listen = \"127.0.0.1:8099\"", lines);
    let exposed = read(&admin("listen = \"0.0.0.0:8099\"\ntoken = \"s3same\"")).unwrap();
    let exposed = exposed.admin.unwrap();
    let token = exposed.token.as_ref().unwrap();
    assert!(token.matches("s3same") && !token.matches("s3sam") && !token.matches(""));
    assert!(!format!("{exposed:?}").contains("s3same"), "a token is never shown");
    let socket = read(&admin("listen = \"unix:/run/tidegate/admin.sock\"")).unwrap();
    assert_eq!(socket.admin.unwrap().listen.to_string(), "unix:/run/tidegate/admin.sock");
    let relative = admin("listen = \"unix:admin.sock\"");
    refuses(&relative, 5, "admin.listen", &["unix:admin.sock", "absolute path"]);
    let empty = admin("listen = \"127.0.0.1:1\"\ntoken = \"\"");
    refuses(&empty, 6, "admin.token", &["empty", "not shown"]);
    let text = changed("127.0.0.1:8099", "localhost:8099");
    refuses(&text, 5, "admin.listen", &["\"localhost:8099\"", "for localhost write 127.0.0.1"]);
    refuses(&changed("listen = \"127.0.0.1:8099\"\n", ""), 4, "admin.listen", &["missing"]);
}

/// A file source with these lines from line 10 on.
fn with_file_source(lines: &str) -> String {
    format!(
        "[daemon]\nstate_dir = 's'\n[clusters.w]\naddress = '127.0.0.1:1'\ntoken = 't'\n\
         [sources.f]\nkind = 'file'\nto = 'w'\npaths = ['/l']\n{lines}"
    )
}

#[test]
fn a_long_allowlist_admits_its_names_and_patterns_in_any_order() {
    let entry = |number: u32| match number % 5000 {
        7 => format!("{{ stream = 's', topic = 'p{number}-*' }},\n"),
        _ => format!("{{ stream = 's', topic = 't{number}' }},\n"),
    };
    let entries: String = (0..15_000).rev().map(entry).collect();
    let text = with_file_source(&format!(
        "routing.rules = [{{ stream = 's', topic = '{{field.type}}' }}]\n\
         [sources.f.routing.admission]\nmode = 'allowlist'\nmax_destinations = 20000\n\
         allowlist = [{entries}]"
    ));
    let plan = read(&text).unwrap().routed.remove(0).delivery;
    assert_eq!(plan.literals().len(), 14_997);
    let admits = |topic| plan.routing.admission.admits("s", topic);
    assert_eq!(["t0", "t14999", "p7-a", "p10007-"].map(admits), [true; 4]);
    assert_eq!(["t7", "t15000", "p8-a", "t"].map(admits), [false; 4]);
}

#[test]
fn only_the_first_of_many_errors_are_printed() {
    let keys: String = (0..1500).map(|number| format!(" k{number} = 1\n")).collect();
    let errors =
        read(&with_file_source(&format!("stream = 's'\ntopic = 't'\n{keys}"))).unwrap_err();
    let places = errors.findings().iter().filter_map(|it| it.at).map(|at| (at.line, at.column));
    assert!(places.eq((12..1512).map(|line| (line, 2))));
    let text = errors.to_string();
    assert_eq!(text.matches("unknown key").count(), 100);
    assert!(text.ends_with("and 1400 more errors, which `tidegate check --json` lists"));
}
