// Turns the daemon's answers into elements.

import { html, table } from "./dom.js";
import { bytes, count, duration, rounded, topic } from "./format.js";
import { findingsOf, lagOf, partitionLag, worstDestinations, worstPartitions } from "./model.js";
import { plot, sparkline } from "./plot.js";

const MAX_ROWS = 25;
const MAX_FINDINGS = 25;
const TONES = { Running: "good", Degraded: "warn", Error: "bad" };
const STAGES = { done: "good", blocked: "warn" };
const BREAKERS = { closed: ["good", "Closed"], half_open: ["warn", "Half open"], open: ["bad", "Open"] };

/** A state as a word, with a shape and a colour. */
function badge(tone, word) {
  return html("span", { class: `badge ${tone}` }, word);
}

function state({ status, reason }) {
  return [badge(TONES[status] ?? "idle", status), reason && [" ", html("code", {}, reason)]];
}

/** A name from outside. Its writing direction cannot reorder the text around it. */
function name(text) {
  return html("bdi", {}, text);
}

function muted(...content) {
  return html("span", { class: "muted" }, content);
}

function lagText({ value, unit, suffix, isLowerBound }) {
  if (value === null) return muted("unknown");
  const amount = unit === "bytes" ? bytes(value) : count(value);
  return [isLowerBound && muted("at least "), amount, suffix && muted(` ${suffix}`)];
}

/** A time that may be unknown, or may not apply. */
function span(seconds) {
  return seconds === null ? muted("–") : duration(seconds);
}

/** The progress of all snapshots of a capture, or false if none is unfinished. */
function snapshotProgress(capture) {
  const { reading = 0, blocked = 0, queued = 0, done, rows_done, eta_seconds } = capture?.snapshots ?? {};
  const left = reading + blocked + queued;
  return left > 0 && [`${count(done)} of ${count(done + left)} tables done, ${count(rows_done)} rows`,
    eta_seconds !== null && `, about ${duration(eta_seconds)} left`];
}

export function daemon({ version, uptime_seconds, live, ready }) {
  const health = ready ? badge("good", "Ready") : badge("warn", "Not ready");
  return [
    live ? health : badge("bad", "A shard is stuck"),
    muted(`version ${version}, up ${duration(uptime_seconds)}`),
  ];
}

export function sources(status, history, chosen) {
  const link = (it) => html("a", { href: `#/${it.key}`, "aria-current": it === chosen }, it.key);
  return table([
    ["Source", "", link],
    ["Kind", "wide", (it) => it.kind],
    ["State", "", (it) => [state(it), snapshotProgress(it.capture) && muted(" snapshot")]],
    ["Messages/s", "number", (it) => rounded(it.totals.messages_per_second)],
    ["Trend", "wide", (it) => sparkline(history.series(it.key, "rate"))],
    ["Lag", "number", (it) => lagText(lagOf(it))],
    ["Lag age", "number", (it) => span(it.totals.lag_seconds)],
    ["Messages", "number", (it) => count(it.totals.messages)],
    ["Errors", "number", (it) => count(it.totals.errors)],
  ], status.sources);
}

export function findings(status) {
  const { error, finished_at } = status.daemon.last_reload ?? {};
  const refused = {
    source: "configuration", status: "Error", reason: "reload_refused", since: finished_at,
    detail: error, advice: "correct the file and reload; the earlier configuration runs meanwhile",
  };
  const all = [...(error ? [refused] : []), ...findingsOf(status.sources)];
  if (all.length === 0) return muted("None.");
  const age = (since) => duration((Date.parse(status.daemon.now) - Date.parse(since)) / 1000);
  const item = (it) => html("article", { class: TONES[it.status] ?? "idle" },
    html("p", {},
      html("strong", {}, it.source), " ", state(it), it.subject && [" ", name(it.subject)],
      it.others > 0 && ` and ${count(it.others)} more`, " ", muted(`for ${age(it.since)}`)),
    it.detail && html("p", {}, it.detail),
    it.advice && html("p", {}, html("strong", {}, "Advice: "), it.advice));
  const rest = all.length - MAX_FINDINGS;
  return [all.slice(0, MAX_FINDINGS).map(item), rest > 0 && muted(`${rest} more are in /status.`)];
}

export function summary(source) {
  const { totals, capture } = source;
  const routed = capture ?? source.routed;
  const isBehind = totals.lag_messages > 0;
  const estimate = (value, show, otherwise) => isBehind && (value === null ? otherwise : show(value));
  const facts = [
    ["From", source.from],
    ["To", source.to],
    ["Delivery", source.guarantee.replaceAll("_", " ")],
    ["Acked", bytes(totals.bytes)],
    ["Backlog (estimate)", estimate(totals.lag_bytes, bytes, "unknown")],
    ["Caught up in (estimate)", estimate(totals.catch_up_eta_seconds, duration, "not catching up")],
    ["Retention headroom (estimate)", estimate(totals.retention_headroom_seconds, duration, "no limit in sight")],
    ["Gaps", count(totals.gaps)],
    ["Resets", count(totals.resets)],
    ["Slot", capture?.slot],
    ["Retained WAL", capture?.wal && bytes(capture.wal.retained_bytes)],
    ["Slot lost in (estimate)", Number.isFinite(capture?.wal?.headroom_seconds) && duration(capture.wal.headroom_seconds)],
    ["Snapshot", snapshotProgress(capture)],
    ["Files", routed?.files && count(routed.files.followed)],
    ["Position", routed?.position],
    ["Held by", routed?.pending.held_by && topic(routed.pending.held_by)],
    ["Note", source.reason === "" && source.detail],
    ["Last error", routed?.last_error],
  ];
  const fact = ([term, value]) => value && html("div", {}, html("dt", {}, term), html("dd", {}, value));
  return [html("h2", {}, muted("Source "), source.key), html("dl", {}, facts.map(fact))];
}

export function plots(source, history, width) {
  const figure = (title, figureName, unit, now) => html("figure", {},
    html("figcaption", {}, html("h3", {}, title, " ", muted(`in ${unit}`)), html("span", {}, now)),
    plot(history.series(source.key, figureName), { label: `${title} over time`, unit, width }));
  const { messages_per_second, bytes_per_second } = source.totals;
  const rate = [rounded(messages_per_second), muted(` messages/s, ${bytes(bytes_per_second)}/s`)];
  const lag = lagOf(source);
  return [figure("Rate", "rate", "messages/s", rate), figure(lag.name, "lag", lag.unit, lagText(lag))];
}

/**
 * The first rows whose text has every word of the filter, and a line that counts them. A number
 * must match in full, so that "3" finds one partition among thousands.
 */
function bounded(columns, rows, filter, textOf) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = rows.filter((row) => {
    const text = textOf(row).join(" ").toLowerCase();
    return words.every((word) => (/^\d+$/.test(word) ? text.split(/\D+/) : text).includes(word));
  });
  const shown = matches.slice(0, MAX_ROWS);
  const matching = words.length > 0 ? `, ${count(matches.length)} matching` : "";
  return {
    shown: `${shown.length} of ${count(rows.length)}${matching}, worst first`,
    rows: shown.length > 0 ? table(columns, shown) : muted("None."),
  };
}

export function partitions(feeds, filter) {
  const textOf = (it) => [topic(it.upstream), it.partition, it.status, it.reason];
  return bounded([
    ["Upstream topic", "name", (it) => name(topic(it.upstream))],
    ["Partition", "number", (it) => it.partition],
    ["State", "", state],
    ["Lag", "number", (it) => lagText(partitionLag(it))],
    ["Messages/s", "number", (it) => rounded(it.messages_per_second)],
    ["Position", "number", (it) => count(it.position)],
    ["Upstream end", "number", (it) => count(it.upstream_end)],
    ["Lag age", "number", (it) => span(it.lag_seconds)],
    ["Headroom (estimate)", "number", (it) => span(it.retention_headroom_seconds)],
    ["Shard", "number", (it) => it.shard],
    ["Last error", "prose", (it) => it.last_error],
  ], worstPartitions(feeds), filter, textOf);
}

/** The daemon lists the unfinished tables first. */
export function snapshots(tables, filter) {
  return bounded([
    ["Table", "name", (it) => name(it.table)],
    ["Stage", "", (it) => badge(STAGES[it.stage] ?? "idle", it.stage)],
    ["Rows", "number", (it) => count(it.rows_done)],
    ["Total (estimate)", "number", (it) => count(it.rows_estimate)],
    ["Rows/s", "number", (it) => (it.rows_per_second === null ? muted("–") : rounded(it.rows_per_second))],
    ["Done in (estimate)", "number", (it) => span(it.eta_seconds)],
    ["Condition", "prose", (it) => it.where && name(it.where)],
    ["Blocked by", "prose", (it) => it.detail],
  ], tables, filter, (it) => [it.table, it.stage]);
}

export function destinations(rows, filter) {
  const routed = [
    ["Breaker", "", (it) => badge(...(BREAKERS[it.breaker] ?? ["idle", it.breaker]))],
    ["State", "", (it) => html("code", {}, it.state)],
    ["Trips", "number", (it) => count(it.trips)],
    ["Waiting", "number", (it) => bytes(it.waiting_bytes)],
  ];
  return bounded([
    ["Topic", "name", (it) => name(topic(it))],
    ...(rows.some((it) => it.breaker) ? routed : []),
    ["Partitions", "number", (it) => count(it.partitions)],
    ["Messages", "number", (it) => count(it.messages)],
    ["Size", "number", (it) => bytes(it.bytes)],
    ["Errors", "number", (it) => count(it.errors)],
    ["Last error", "prose", (it) => it.last_error],
  ], worstDestinations(rows), filter, (it) => [topic(it), it.breaker, it.state]);
}

export function shards(status) {
  return table([
    ["Shard", "", (it) => it.shard],
    ["State", "", (it) => (it.live ? badge("good", "Live") : badge("bad", "Stuck"))],
    ["CPU", "", (it) => it.cpu ?? "not pinned"],
    ["I/O", "", (it) => it.io_driver ?? "unknown"],
    ["Partitions", "number", (it) => count(it.feeds)],
    ["Other sources", "number", (it) => count(it.captures)],
    ["Buffers", "number", (it) => [bytes(it.buffered_bytes), muted(` of ${bytes(it.buffer_limit_bytes)}`)]],
    ["Longest turn", "number", (it) => `${rounded(it.loop_max_seconds * 1000)} ms`],
    ["Failed saves", "number", (it) => count(it.state_save_failures)],
  ], status.shards);
}
