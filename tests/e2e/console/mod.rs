//! The page at `/console` in headless Chromium, against a real daemon.
//!
//! One test makes all checks, because starting a browser is what takes the time.

mod browser;
mod flow;
mod group;
mod incident;
mod picture;

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::json;
use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Scope, Times};

use crate::support::{ADMIN_TOKEN, Config, Daemon, Groups, Home, Loopbacks, Workload};
use browser::{Browser, ENTER};

const MARKUP: &str = "<img src=x onerror=alert(1)>";
/// More than a table shows.
const PARTITIONS: u32 = 30;
/// The partition whose sends are refused.
const STUCK: u32 = 27;
const REFUSE: Fault = Fault::Reject { code: 3, applied: false };

#[test]
fn the_console_shows_a_daemon_and_treats_its_names_as_text() {
    let Some(brokers) = Loopbacks::start("the_console_shows_a_daemon") else { return };
    let home = Home::new();
    prepare(&brokers, &home);
    let daemon = Daemon::start_written(&home, &[]);
    daemon.says("circuit_open");
    let browser = Browser::start();
    browser.resize(1200, 600);
    let origin = format!("http://{}/", home.admin());
    browser.open(&origin);
    browser.eval("performance.setResourceTimingBufferSize(100000)");

    asks_for_the_token(&browser);
    flow::shows_what_flows_where(&browser);
    flow::draws_chains_cycles_and_many_sources(&browser);
    flow::lists_remedies_one_by_one(&browser);
    flow::claims_no_zero_loss_if_the_lag_may_miss_messages(&browser);
    flow::puts_an_unacknowledged_loss_first(&browser);
    flow::shows_waiting_dead_letters(&browser);
    shows_partitions(&browser);
    keeps_history_and_lag_by_topic(&browser);
    refreshes_without_disturbing(&browser);
    shows_breakers_and_advice(&browser);
    shows_numbers_exactly(&browser);
    shows_a_bottleneck(&browser);
    shows_what_a_gateway_saves(&browser);
    flow::shows_what_a_failover_would_lose(&browser, &brokers);
    wraps_only_long_names(&browser);
    browser.resize(360, 600);
    browser.until("document.documentElement.scrollWidth <= innerWidth && innerWidth == 360");
    wraps_only_long_names(&browser);
    stays_within(&browser, &origin);

    let prefixed = format!("http://{}/tidegate/", prefix_proxy(home.admin()));
    browser.open(&format!("{prefixed}console/"));
    browser.shows("#login", "token");
    browser.press("#token", &format!("{ADMIN_TOKEN}{ENTER}"));
    browser.shows("#destinations", MARKUP);
    stays_within(&browser, &prefixed);

    daemon.kill();
    browser.shows("#outage", "cannot be reached");
    browser.shows("#outage", "stale");
    browser.shows("#sources", "mirror");
    let _daemon = Daemon::start_written(&home, &[]);
    browser.until("$('#outage').hidden");
}

/// A standby with one stuck partition, and a source whose breaker opens. Both write to [`MARKUP`].
fn prepare(brokers: &Loopbacks, home: &Home) {
    let topic = TopicName::new("shop", MARKUP);
    brokers.pair.up.create_topic(&topic, PARTITIONS);
    let workload = Workload::new(1);
    for partition in [3, STUCK] {
        let batch: Vec<_> = (0..7).map(|at| workload.message(partition, at, 9_000)).collect();
        brokers.pair.up.append(&topic, partition, &batch);
    }
    Groups::at(&brokers.pair.up.address()).commit(&topic, MARKUP, 3, 2);
    let stuck = Scope::sends().topic("shop", MARKUP).partition(STUCK);
    brokers.down.fault(REFUSE, stuck, Times::UntilCleared);
    brokers.down.fault(REFUSE, Scope::sends().topic("trial", MARKUP), Times::UntilCleared);
    let config = Config::new(&brokers.pair).topic(&topic).source("commit_failure_threshold", 2);
    let config = config.source("sync_consumer_offsets", true).source("topic_lag_metrics", 5);
    let config = config.source("consumer_offsets_interval", "200ms");
    // Off loopback, every read needs the token.
    let exposed = format!("\"0.0.0.0:{}\"", home.admin().port());
    let mirror = config.text(home).replace(&format!("\"{}\"", home.admin()), &exposed);
    let text = format!(
        "{mirror}\n[sources.load]\nkind = \"random\"\nto = \"down\"\nstream = \"trial\"\n\
         topic = {MARKUP:?}\nretry_interval = \"50ms\"\nmax_count = 100\n\
         routing.circuit_breaker = {{ failure_threshold = 1, cool_down = \"1h\" }}\n"
    );
    std::fs::write(home.config_file(), text).expect("a configuration file");
}

fn asks_for_the_token(browser: &Browser) {
    browser.shows("#login", "token");
    assert_eq!(browser.eval("[$('#refused').hidden, $('main').hidden]"), json!([true, true]));
    browser.press("#token", &format!("guess{ENTER}"));
    browser.shows("#refused", "wrong");
    browser.press("#token", &format!("{ADMIN_TOKEN}{ENTER}"));
    browser.shows("#sources", "mirror");
    let kept = "[$('#login').hidden, $('#token').value, location.search + location.hash, \
                localStorage.length + sessionStorage.length, document.cookie]";
    assert_eq!(browser.eval(kept), json!([true, "", "", 0, ""]));
}

fn shows_partitions(browser: &Browser) {
    let cells = "[...$('#partitions tbody tr')?.cells ?? []].map((cell) => cell.innerText)";
    browser.until(&format!(
        "(([topic, partition, state, lag]) => topic == 'shop/{MARKUP}' && partition == '{STUCK}' \
         && !state.includes('Running') && lag.endsWith('7'))({cells})"
    ));
    browser.shows("#partitions", &format!("25 of {PARTITIONS}"));
    assert_eq!(browser.eval("$$('#partitions tbody tr').length"), 25);
    let clipped = "$('#partitions .rows').scrollWidth - $('#partitions .rows').clientWidth";
    assert_eq!(browser.eval(clipped), 0, "the table fits into a window of 1,200 px");
    browser.press("#partitions input", "onerror 2");
    browser.shows("#partitions", &format!("1 of {PARTITIONS}"));
    assert_eq!(browser.eval(&format!("{cells}[1]")), "2");
    browser.shows("#shards", "Live");
    browser.shows("#plots", "messages/s");
    browser.until("$$('#plots .line').filter((it) => it.getBBox().width > 0).length == 2");
    assert_eq!(browser.eval("$$('img').length"), 0);
}

fn keeps_history_and_lag_by_topic(browser: &Browser) {
    let read = |path: &str| {
        let headers = json!({"authorization": format!("Bearer {ADMIN_TOKEN}")});
        format!("fetch('{path}', {{ headers: {headers} }})")
    };
    browser.until(&format!(
        "{}.then((reply) => reply.json()).then(({{ sources }}) => sources[0].lag.includes(7))",
        read("history/mirror")
    ));
    let metrics = browser.eval(&format!("{}.then((reply) => reply.text())", read("metrics")));
    let series = format!("lag_messages{{source=\"mirror\",stream=\"shop\",topic=\"{MARKUP}\"}} 7");
    assert!(metrics.as_str().expect("text").contains(&series), "{metrics}");
}

fn refreshes_without_disturbing(browser: &Browser) {
    let next_poll = || {
        let polls = "performance.getEntriesByName(new URL('status', location).href).length";
        browser.until(&format!("{polls} >= {} + 2", browser.eval(polls)));
    };
    browser.eval("($('#sources a').focus(), scrollTo(0, 40), window.held = $('#sources a'), 0)");
    next_poll();
    assert_eq!(browser.eval("[document.activeElement === held, scrollY]"), json!([true, 40]));
    // The plots change with every refresh.
    let selected = browser.eval("(getSelection().selectAllChildren($('#plots')), plots.innerHTML)");
    browser.shows("#freshness", "selected");
    next_poll();
    let now = browser.eval("[getSelection().isCollapsed, plots.innerHTML]");
    assert_eq!(now, json!([false, selected]));
    browser.eval("getSelection().removeAllRanges()");
    browser.until(&format!("plots.innerHTML != {selected}"));
}

fn shows_breakers_and_advice(browser: &Browser) {
    browser.press("#sources a[href='#/load']", &ENTER.to_string());
    browser.shows("#destinations tbody", &format!("trial/{MARKUP}"));
    browser.shows("#destinations tbody .bad", "Blocks the source");
    assert_eq!(browser.eval("$$('#destinations .good').length"), 0);
    browser.shows("#findings", "circuit_open");
    browser.shows("#findings", MARKUP);
    browser.shows("#findings", "To do");
    browser.shows("#plots", "Unacked");
    assert_eq!(browser.eval("[$('#partitions').hidden, $$('img').length]"), json!([true, 0]));
}

fn shows_a_bottleneck(browser: &Browser) {
    let shown = browser.eval(
        r#"(async () => {
            const { summary } = await import(new URL("console/views.js", location));
            const totals = { bytes: 0, gaps: 0, resets: 0 };
            const source = { key: "a", guarantee: "exactly_once", totals };
            const bottleneck = { reason: "loss", detail: "packets are lost", advice: "use BBR" };
            return [source, { ...source, bottleneck }]
                .map((it) => summary(it)[1].textContent.match(/Limited by.*BBR/)?.[0] ?? null);
        })()"#,
    );
    assert_eq!(shown, json!([null, "Limited byloss packets are lostTo go fasteruse BBR"]));
}

fn shows_what_a_gateway_saves(browser: &Browser) {
    browser.shows("#clusters", "down");
    assert_eq!(browser.eval("$$('#clusters th').length"), 5, "this daemon has no gateway");
    let shown = browser.eval(
        r#"(async () => {
            const { clusters } = await import(new URL("console/views.js", location));
            const direct = { key: "east", sent_bytes: 1, received_bytes: 2,
                sent_bytes_per_second: 0, received_bytes_per_second: 0 };
            const compression = { ratio: 5.04, saved_bytes: 4 * 2 ** 30 };
            return [...clusters([direct, { ...direct, compression }]).rows]
                .map((row) => [...row.cells].slice(5).map((cell) => cell.textContent));
        })()"#,
    );
    assert_eq!(shown, json!([["Ratio", "Saved"], ["–", "–"], ["5.0×", "4 GiB"]]));
}

/// Puts other names into a copy of the page, and looks at how they are laid out.
fn wraps_only_long_names(browser: &Browser) {
    let shown = browser.eval(
        r##"(async () => {
            const { name } = await import(new URL("console/parts.js", location));
            const page = document.documentElement;
            const copy = document.body.appendChild($("main").cloneNode(true));
            const rename = (css, text) => [...copy.querySelectorAll(css)].map((place) => {
                place.replaceChildren(name(text));
                return place.firstChild;
            });
            const isBroken = (part) => {
                const range = new Range();
                range.selectNodeContents(part);
                return range.getClientRects().length > 1;
            };
            const places = ".box strong, .arrow a, td.name, #summary h2, #standby h3, dd";
            const brokenParts = (names) => names.flatMap((it) => [...it.childNodes])
                .filter(isBroken).map((part) => part.textContent);
            const short = brokenParts(rename(places, "warehouse/shipments/shop"));
            const inTables = brokenParts(rename("td.name", "warehouse_of_northern_europe/shop"));
            rename(places, "x".repeat(255));
            const excess = page.scrollWidth - page.clientWidth;
            copy.remove();
            return { short, inTables, excess };
        })()"##,
    );
    assert_eq!(shown, json!({ "short": [], "inTables": [], "excess": 0 }));
}

/// Values that a test cannot make a daemon reach.
fn shows_numbers_exactly(browser: &Browser) {
    let shown = browser.eval(
        r#"(async () => {
            const load = (name) => import(new URL(`console/${name}.js`, location));
            const [{ parse }, { count }, { lagOf, markStaleLag, partitionLag, seriesOf }] =
                await Promise.all(["api", "format", "model"].map(load));
            const [most, least, rate, text] = parse(`[18446744073709551615, -9007199254740993,
                0.12345678901234566, "\\" 18446744073709551615"]`);
            const source = (lag_unit, more) => ({
                key: "a", lag_unit, feeds: [], capture: null,
                totals: { lag_messages: null, lag_bytes: null, messages_per_second: 5 }, ...more,
            });
            const history = {
                end: "1970-01-01T00:01:00Z",
                sources: [{ key: "a", step_seconds: 5, messages_per_second: [3, null, 4] }],
            };
            return [
                count(most), count(least), rate < 1, text,
                ["messages", "wal_bytes", "file_bytes", null].map((it) => lagOf(source(it)).value),
                lagOf(source("file_bytes", { routed: { files: { backlog_bytes: 9 } } })).value,
                [0, 4].map((lag_messages) => partitionLag({ lag_messages, upstream_node: null }))
                    .map((lag) => [lag.value, lag.isLowerBound]),
                seriesOf(history, source("messages"), "messages_per_second", "1970-01-01T00:01:02Z")
                    .map((point) => [point.time, point.value]),
                ["2030-01-01T00:00:40Z", "2030-01-01T00:00:20Z", null].map((lag_as_of) => {
                    const totals = { lag_messages: 0, lag_as_of };
                    const sources = [source("messages", { totals })];
                    markStaleLag({ daemon: { now: "2030-01-01T00:01:00Z" }, sources });
                    return lagOf(sources[0]).value;
                }),
            ];
        })()"#,
    );
    let expected = json!([
        "18,446,744,073,709,551,615",
        "-9,007,199,254,740,993",
        true,
        "\" 18446744073709551615",
        [null, null, null, null],
        9,
        [[null, true], [4, true]],
        [[50_000, 3], [55_000, null], [60_000, 4], [62_000, 5]],
        [0, null, null],
    ]);
    assert_eq!(shown, expected);
}

/// Every request stayed below `base`, and the browser reported nothing but the refused tokens.
fn stays_within(browser: &Browser, base: &str) {
    let urls = browser.eval("performance.getEntriesByType('resource').map((entry) => entry.name)");
    let urls: Vec<String> = serde_json::from_value(urls).expect("a list of URLs");
    assert!(urls.contains(&format!("{base}status")), "{urls:#?}");
    assert!(urls.iter().all(|url| url.starts_with(base) && !url.contains('?')), "{urls:#?}");
    let log = browser.log();
    let is_refusal = |line: &String| line.contains("/status ") && line.contains("status of 401");
    // On an overloaded machine the daemon may close a slow connection, and the page polls again.
    let is_lost = |line: &String| line.starts_with(base) && line.contains("net::ERR_");
    assert!(log.iter().any(is_refusal), "{log:#?}");
    assert!(log.iter().all(|line| is_refusal(line) || is_lost(line)), "{log:#?}");
}

/// A reverse proxy that serves `target` under `/tidegate`, until the tests end.
fn prefix_proxy(target: SocketAddr) -> SocketAddr {
    let forward = move |mut client: TcpStream| -> io::Result<u64> {
        client.set_read_timeout(Some(Duration::from_secs(60)))?;
        let mut head = String::new();
        let mut reader = BufReader::new(&client);
        while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
        let rest = head.strip_prefix("GET /tidegate/").ok_or(io::ErrorKind::NotFound)?;
        let mut server = TcpStream::connect(target)?;
        server.write_all(format!("GET /{rest}").as_bytes())?;
        io::copy(&mut server, &mut client)
    };
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || forward(client));
        }
    });
    address
}
