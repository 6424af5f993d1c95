//! The console and `tidegate status` during an incident. The admin port has TLS and listens on
//! loopback, so the daemon asks for the token only because it has a routed source.

use std::fs::{self, File};
use std::io::Write;

use serde_json::json;
use tidegate::batch::TopicName;

use super::browser::{Browser, ENTER};
use crate::admin_tls::{issue, run, tls};
use crate::support::stage::limit;
use crate::support::{ADMIN_TOKEN, Config, Daemon, Home, Loopbacks, Workload, eventually, when};

const TOPICS: usize = 200;
const RULES: usize = 30;
/// Its 80 characters do not fit one line of a telephone.
const LONG_NAME: &str =
    "a_warehouse_of_northern_europe_shipments_that_wait_for_customs_clearance_in_port";
/// The texts of the findings of one source.
const FINDINGS_OF: &str = "((key) => $$('#findings article').map((it) => it.innerText)\
                           .filter((text) => text.startsWith(key)))";

struct Incident {
    brokers: Loopbacks,
    home: Home,
    browser: Browser,
    events: File,
}

#[test]
fn the_console_stays_useful_during_an_incident() {
    let Some(brokers) = Loopbacks::start("the_console_stays_useful") else { return };
    let home = Home::new();
    let events = File::create(home.path().join("events.log")).expect("a file");
    let mut incident = Incident { brokers, home, browser: Browser::start(), events };
    incident.prepare();
    let _daemon = Daemon::start_written(&incident.home, &[]);
    incident.logs_in();
    incident.shows_every_rule_with_its_condition();
    incident.stops_advising_a_replay_that_is_done();
    incident.shows_a_frozen_destination_once_for_each_source();
    incident.keeps_the_age_of_the_outage();
    incident.fits_a_telephone();
    incident.dates_the_errors_of_an_outage_that_has_ended();
    incident.shows_what_a_failover_of_any_mirror_would_lose();
}

fn topics() -> impl Iterator<Item = TopicName> {
    let others = (1..TOPICS).map(|number| format!("t{number}"));
    others.chain([LONG_NAME.to_owned()]).map(|name| TopicName::new("shop", &name))
}

impl Incident {
    /// A mirror of many topics that syncs no offsets, and a file whose lines many rules route.
    fn prepare(&mut self) {
        topics().for_each(|topic| self.brokers.pair.up.create_topic(&topic, 1));
        issue(&self.home, "127.0.0.1", "ca");
        let mirror = Config::new(&self.brokers.pair).pattern("shop", "*").text(&self.home);
        let mirror = mirror.replace("[admin]\n", &format!("[admin]\n{}\n", tls(&self.home)));
        let rule = |it| format!("{{ when = {{ \"field.kind\" = {it} }}, topic = \"k{it}\" }},\n");
        let rules: String = (1..RULES).map(rule).collect();
        let text = format!(
            "{mirror}\n[sources.events]\nkind = \"file\"\nto = \"down\"\npaths = [{:?}]\n\
             [sources.events.routing]\ndefault_stream = \"app\"\n\
             admission.dead_letter = {{ stream = \"app\", topic = \"dead\" }}\n\
             rules = [\n{rules}{{ dead_letter = true }}]\n",
            self.home.path().join("events.log")
        );
        fs::write(self.home.config_file(), text).expect("a configuration file");
        [1, 2, 3, 4, 5, 99].into_iter().for_each(|kind| self.write_event(kind));
    }

    fn write_event(&mut self, kind: usize) {
        self.events.write_all(format!("{{\"kind\":{kind}}}\n").as_bytes()).expect("written");
    }

    fn choose(&self, source: &str) {
        self.browser.press(&format!("#sources a[href='#/{source}']"), &ENTER.to_string());
        self.browser.shows("#summary h2", source);
    }

    fn status(&self, source: &str) -> String {
        run(&self.home, format!("status --config CONFIG {source}").trim_end()).1
    }

    fn logs_in(&self) {
        eventually(limit(), "a running daemon", || {
            when(run(&self.home, "status --config CONFIG").0 == 0)
        });
        self.browser.resize(1200, 800);
        self.browser.open(&format!("https://{}/console", self.home.admin()));
        self.browser.shows("#login", "token");
        self.browser.press("#token", &format!("{ADMIN_TOKEN}{ENTER}"));
        self.browser.shows("#partitions", &format!("25 of {TOPICS}"));
    }

    fn shows_every_rule_with_its_condition(&self) {
        self.choose("events");
        self.browser.shows("#rules tbody", r#"{ "field.kind" = 25 }"#);
        self.browser.shows("#rules thead", "Matched in the last");
        self.browser.press("#rules button", &ENTER.to_string());
        self.browser.shows("#rules tbody tr:last-child", "always");
        let shown = self.browser.eval("[$$('#rules tbody tr').length, $('#rules button').hidden]");
        assert_eq!(shown, json!([RULES, true]));
        let status = self.status("events");
        assert!(status.contains(r#"{ "field.kind" = 29 }"#), "{status}");
    }

    fn stops_advising_a_replay_that_is_done(&self) {
        self.browser.shows("#findings", "1 waiting");
        let replay = "dead-letters replay --config CONFIG --source events --to app/other";
        let (code, said) = run(&self.home, replay);
        assert_eq!(code, 0, "{said}");
        self.browser.until("!$('#findings').innerText.includes('To do')");
        self.browser.shows("#findings", " ago");
        assert!(!self.status("events").contains("replay"));
    }

    fn shows_a_frozen_destination_once_for_each_source(&mut self) {
        self.brokers.down.pause();
        let message = [Workload::new(1).message(0, 0, 99)];
        topics().for_each(|topic| _ = self.brokers.pair.up.append(&topic, 0, &message));
        self.write_event(3);
        for source in ["mirror", "events"] {
            self.browser.until(&format!(
                "(([first, ...more]) => !more.length && /destination_unreachable/.test(first))\
                 ({FINDINGS_OF}('{source}').filter((text) => !text.includes('dead-lettered')))"
            ));
        }
        self.browser.shows("#findings", " more");
        self.browser.shows("#destinations tbody tr", "app/k3");
        self.browser.shows("#destinations tbody tr", "Blocks the source");
        self.browser.until("$$('#destinations .good').length == 0");
        let status = self.status("events");
        let mut rows = status.lines().skip_while(|line| !line.starts_with("DESTINATION"));
        assert!(rows.nth(1).is_some_and(|row| row.starts_with("app/k3")), "{status}");
        assert_eq!(self.status("").matches("(destination_unreachable)").count(), 1);
    }

    /// The feeds try to connect several times meanwhile.
    fn keeps_the_age_of_the_outage(&self) {
        self.browser.until(&format!(
            "(() => {{
                const text = {FINDINGS_OF}('mirror').join();
                const shown = text.match(/unreachable.* for (\\d+) (s|m)/);
                const age = shown ? shown[1] * (shown[2] == 's' ? 1 : 60) : window.oldest;
                if (age < window.oldest) throw new Error(`${{age}} s after ${{oldest}} s`);
                return (window.oldest = age) >= 30;
            }})()"
        ));
    }

    fn fits_a_telephone(&self) {
        self.choose("mirror");
        self.browser.press("#partitions input", "warehouse");
        self.browser.shows("#partitions tbody", LONG_NAME);
        self.browser.resize(390, 800);
        self.browser.until("innerWidth == 390 && document.documentElement.scrollWidth <= 390");
        let faults = self.browser.eval(
            r##"(() => {
                const isOutside = (cell) => cell.getBoundingClientRect().right > innerWidth;
                const isBroken = (word) => {
                    const range = new Range();
                    range.selectNodeContents(word);
                    return range.getClientRects().length > 1;
                };
                const words = $$("td bdi, .step span").flatMap((it) => [...it.childNodes]);
                return [...$$("td").filter(isOutside), ...words.filter(isBroken)]
                    .map((it) => it.textContent);
            })()"##,
        );
        assert_eq!(faults, json!([]));
        self.browser.resize(1200, 800);
    }

    fn dates_the_errors_of_an_outage_that_has_ended(&self) {
        self.brokers.down.resume();
        self.browser.until("!$('#findings').innerText.includes('To do')");
        self.choose("events");
        self.browser.until(
            "(([first]) => /Ready/.test(first) && /\\d \\w+ ago: /.test(first))\
             ($$('#destinations tbody tr').map((row) => row.innerText))",
        );
    }

    fn shows_what_a_failover_of_any_mirror_would_lose(&self) {
        self.browser.shows("#standby dd strong", "About 0 messages");
        self.brokers.up.stop();
        self.browser.shows("#findings", "upstream_unreachable");
        self.browser.shows("#standby dd strong", "at most");
        self.browser.shows("#standby", "Would start over");
    }
}
