//! The console's first screen: the picture of what flows where, and the standby.

use serde_json::json;

use super::MARKUP;
use super::browser::Browser;
use crate::support::Loopbacks;

/// The mirror has a stuck partition, and the breaker of `load` is open. Both write to `down`.
pub fn shows_what_flows_where(browser: &Browser) {
    browser.shows("#flow", &format!("waits for trial/{MARKUP}"));
    browser.shows("#flow .arrow:has(a[href='#/mirror'])", "lag 7 messages");
    let boxes = browser.eval("$$('#flow .box strong').map((title) => title.innerText)");
    assert_eq!(boxes, json!(["up", "Generator", "down"]));
    browser.shows("#flow .tree > .box", "Blocks");
    browser.until("$$('#flow .good').length == 0");
}

/// Shapes and names that would take many clusters and servers to configure.
pub fn draws_chains_cycles_and_many_sources(browser: &Browser) {
    let shown = browser.eval(
        r#"(async () => {
            const { flow } = await import(new URL("console/flow.js", location));
            const source = (key, kind, from, to, reason = "") => ({
                key, kind, from, to, reason, status: reason ? "Degraded" : "Running",
                findings: [], feeds: [], totals: { messages_per_second: 1 },
            });
            const draw = (sources, width, live = true) => {
                const page = document.createElement("div");
                const trees = flow({ daemon: { live }, sources }, null, width);
                page.append(...trees.flat().filter(Boolean));
                return page;
            };
            const outline = (page) => [...page.children].map((tree) =>
                [...tree.querySelectorAll(".box, .arrow")].map((part) =>
                    `${part.querySelector("strong, a").textContent}:${part.classList[1]}`)
                    .join(" "));
            const rows = source("rows", "postgres_cdc", "postgresql://u@db/<img src=x>", "a");
            const chain = [source("dr", "iggy", "a", "b", "destination_unreachable"), rows];
            const cycle = [source("ab", "iggy", "a", "b"), source("ba", "iggy", "b", "a")];
            const many = Array.from({ length: 99 }, (_, at) =>
                source(`s${at}`, "http", "", "a", at == 98 ? "circuit_open" : ""));
            const arrows = [...draw(many, 1200).querySelectorAll(".arrow a")];
            return [
                outline(draw(chain, 1200)), outline(draw(chain, 360)), outline(draw(cycle, 1200)),
                outline(draw([rows], 1200, false)),
                draw([rows], 1200).querySelector(".box .muted").textContent,
                [arrows.length, arrows.at(-1).textContent],
            ];
        })()"#,
    );
    let expected = json!([
        ["Postgres:good rows:good a:idle dr:warn b:bad"],
        ["a:idle dr:warn b:bad", "Postgres:good rows:good a:idle"],
        ["b:good ba:good a:good ab:good b:good"],
        ["Postgres:idle rows:idle a:idle"],
        "db/<img src=x>",
        [24, "s98"],
    ]);
    assert_eq!(shown, expected);
}

pub fn shows_what_a_failover_would_lose(browser: &Browser, brokers: &Loopbacks) {
    browser.shows("#standby h3", "up → down");
    // One partition has never caught up, so the daemon has no bound for the time.
    browser.shows("#standby dd strong", "At least 7 messages");
    browser.shows("#standby", "1 synced");
    browser.shows("#standby", "checked");
    brokers.up.stop();
    browser.shows("#flow .box.bad", "Unreachable");
    browser.until("$$('#findings .step').length > 0 && !document.body.innerText.includes('`')");
    assert_eq!(browser.eval("$$('img').length"), 0);
}

pub fn claims_no_zero_loss_if_the_lag_may_miss_messages(browser: &Browser) {
    let shown = browser.eval(
        r#"(async () => {
            const { standbys } = await import(new URL("console/standby.js", location));
            const now = "2030-01-01T00:00:00Z";
            return ["", "listing_failed", "destination_not_ready"].map((reason) => {
                const source = {
                    key: "dr", from: "a", to: "b", reason, findings: [], feeds: [],
                    lag_unit: "messages",
                    totals: { failover_loss_seconds: 121, failover_loss_messages: 0 },
                };
                const [standby] = standbys([source], now);
                return standby.querySelector("dd strong").textContent;
            });
        })()"#,
    );
    assert_eq!(shown, json!(["About 0 messages, at most 3 min", "Unknown", "Unknown"]));
}

pub fn puts_an_unacknowledged_loss_first(browser: &Browser) {
    let shown = browser.eval(
        r#"(async () => {
            const { findings } = await import(new URL("console/views.js", location));
            const { standbys } = await import(new URL("console/standby.js", location));
            const now = "2030-01-01T00:00:00Z";
            const source = {
                key: "dr", from: "a", to: "b", findings: [], feeds: [], totals: {},
                problems: [{ status: "Error", reason: "diverged", since: now }],
                readiness: { obstacles: [], warnings: [], checked_at: now },
                losses: [{ reason: "gap", count: 5, last_at: now, last_cause: "a purge" }],
            };
            const articles = findings({ daemon: { now }, sources: [source] });
            const [standby] = standbys([source], now);
            const readiness = [...standby.querySelectorAll("dd strong")].at(-1);
            return [...articles.map((it) => it.querySelector("code")), readiness]
                .map((part) => part.textContent.trim());
        })()"#,
    );
    assert_eq!(shown, json!(["gap", "diverged", "Unacknowledged loss"]));
}

pub fn shows_waiting_dead_letters(browser: &Browser) {
    let shown = browser.eval(
        r#"(async () => {
            const { findings } = await import(new URL("console/views.js", location));
            const now = "2030-01-01T00:00:00Z";
            const source = (key, waiting) => ({
                key, problems: [],
                dead_letters: { topic: "s/dead", waiting, expired: 0, exact: true, remedies: [] },
            });
            const sources = [source("shop", 137), source("settled", 0)];
            const articles = findings({ daemon: { now }, sources });
            return articles.map((it) => it.textContent);
        })()"#,
    );
    let [text] = &shown.as_array().unwrap()[..] else { panic!("{shown}") };
    let words = ["shop", "s/dead", "137 waiting"];
    assert!(words.iter().all(|it| text.to_string().contains(it)), "{text}");
}

pub fn lists_remedies_one_by_one(browser: &Browser) {
    let shown = browser.eval(
        r#"(async () => {
            const { findings } = await import(new URL("console/views.js", location));
            const now = "2030-01-01T00:00:00Z";
            const problem = {
                status: "Error", reason: "diverged", since: now,
                detail: "it differs; to do: run `<b>`", seen: "it differs", advice: "run `<b>`",
            };
            return [problem, { ...problem, remedies: ["wait", "run `<b>`"] }].map((shown) => {
                const [article] = findings({ daemon: { now }, sources: [{ problems: [shown] }] });
                const parts = article.querySelectorAll("p + p, li, .step");
                return [...parts].map((part) => part.textContent);
            });
        })()"#,
    );
    let listed = ["it differs", "To do, best first:", "wait", "run <b>", "<b>"];
    assert_eq!(shown, json!([["it differs", "To do: run <b>", "<b>"], listed]));
}
