// Turns the daemon's answers into elements.

import { html, table } from "./dom.js";
import { age, bytes, count, duration, ranges, rounded, topic } from "./format.js";
import { isElsewhere, lagOf, membersOf, partitionLag, problemsOf, seriesOf, worstPartitions } from "./model.js";
import { badge, facts, lagText, muted, name, prose, sourceLink, state, toneOf } from "./parts.js";
import { plot, sparkline } from "./plot.js";

const MAX_RANGES = 12;
const BRIEF_BACKLOG_SECONDS = 2;
/** For a text from a server, or one that another member has written to etcd. */
const MAX_TEXT_LENGTH = 200;
const HEALTH = {
  blocking: ["bad", "Blocks the source"],
  failing: ["warn", "Failing"],
  refused: ["warn", "Refused"],
  waiting: ["idle", "Waiting"],
  unknown: ["idle", "Unknown"],
  preparing: ["idle", "Preparing"],
  ready: ["good", "Ready"],
  idle: ["idle", "Idle"],
  deleted: ["idle", "Deleted"],
};
const OUTCOMES = { lost: "bad", dead_lettered: "idle", unmatched: "idle" };
const STAGES = { done: "good", blocked: "warn" };
const NODE_STATES = { current: "good", silent: "bad" };
const MAJORITIES = {
  answers: ["good", "A majority answers"],
  lost: ["bad", "No majority answers"],
  out_of_reach: ["warn", "A majority is out of reach"],
  unknown: ["idle", "Not compared yet"],
};
const BREAKERS = { closed: "closed", half_open: "half open", open: "open" };

/** A time that may be unknown, or may not apply. */
function span(seconds) {
  return seconds === null ? muted("–") : duration(seconds);
}

/** The last error of a source, a partition or a destination, with its age. */
function lastError({ last_error, last_error_at }, now) {
  return last_error && [last_error_at && muted(`${age(last_error_at, now)} ago: `), prose(last_error)];
}

/** The progress of all snapshots of a capture, or false if none is unfinished. */
function snapshotProgress(capture) {
  const { reading = 0, blocked = 0, queued = 0, done, rows_done, eta_seconds } = capture?.snapshots ?? {};
  const left = reading + blocked + queued;
  return left > 0 && [`${count(done)} of ${count(done + left)} tables done, ${count(rows_done)} rows`,
    eta_seconds !== null && `, about ${duration(eta_seconds)} left`];
}

export function daemon({ version, uptime_seconds, live, ready, hung_disk }) {
  const health = ready ? badge("good", "Ready") : badge("warn", "Not ready");
  return [
    live ? health : badge("bad", hung_disk ? "The state disk does not answer" : "A shard is stuck"),
    muted(`version ${version}, up ${duration(uptime_seconds)}`),
  ];
}

export function sources(status, history, chosen) {
  const owned = ({ units }) => (units ? `${count(units.owned)} of ${count(units.total)}` : muted("local"));
  return table([
    ["Source", "", (source) => sourceLink(source, chosen)],
    ["Kind", "wide", (it) => it.kind],
    ["State", "", (it) => [state(it), snapshotProgress(it.capture) && muted(" snapshot")]],
    ...(status.group ? [["Units owned", "number", owned]] : []),
    ["Messages/s", "number", (it) => rounded(it.totals.messages_per_second)],
    ["Trend", "wide", (source) => sparkline(seriesOf(history, source, "messages_per_second", status.daemon.now))],
    ["Lag", "number", (it) => (isElsewhere(it) ? muted("–") : lagText(lagOf(it)))],
    ["Lag age", "number", (it) => span(it.totals.lag_seconds)],
    ["Messages", "number", (it) => count(it.totals.messages)],
    ["Errors", "number", (it) => count(it.totals.errors)],
  ], status.sources);
}

/** The remedies, best first and each on its own line. An older member of a group sends only `advice`. */
function whatToDo({ remedies, advice }) {
  const all = remedies?.length > 0 ? remedies : [advice].filter(Boolean);
  if (all.length < 2) return all.map((remedy) => html("p", {}, html("strong", {}, "To do: "), prose(remedy)));
  return [html("p", {}, html("strong", {}, "To do, best first:")),
    html("ul", { class: "remedies" }, all.map((remedy) => html("li", {}, prose(remedy))))];
}

/** The unacknowledged losses, newest first. */
function lossesOf({ key, losses = [] }) {
  return losses.map((loss) => ({ ...loss, outcome: "lost", source: key })).reverse();
}

/** The other messages that were not delivered as configured. */
function outcomesOf({ key, capture, routed }) {
  const outcomes = (capture ?? routed)?.outcomes ?? [];
  return outcomes.filter((it) => it.outcome !== "lost").map((it) => ({ ...it, source: key }));
}

/** The counts of the sources whose dead letters wait, have expired, or cannot be counted. */
function deadLettersOf(sources) {
  const counts = sources.filter((it) => it.dead_letters).map((it) => ({ ...it.dead_letters, source: it.key }));
  return counts.filter((it) => it.waiting > 0 || it.expired > 0 || it.error);
}

function deadLetters(it) {
  const waiting = `${it.exact ? "" : "about "}${count(it.waiting)} waiting`;
  return html("article", { class: it.expired > 0 ? "bad" : "warn" },
    html("p", {},
      html("strong", {}, it.source), " dead letters in ", name(it.topic), " ", badge("warn", waiting),
      it.expired > 0 && [" ", badge("bad", `${count(it.expired)} expired`)]),
    it.error && html("p", {}, "They cannot be counted: ", prose(it.error)),
    whatToDo(it));
}

export function findings(status) {
  const { error, finished_at } = status.daemon.last_reload ?? {};
  const refused = {
    source: "configuration", status: "Error", reason: "reload_refused", since: finished_at,
    detail: error, advice: "correct the file and reload; the earlier configuration runs meanwhile",
  };
  const all = [...(error ? [refused] : []), ...problemsOf(status.sources)];
  const [losses, outcomes] = [status.sources.flatMap(lossesOf), status.sources.flatMap(outcomesOf)];
  const letters = deadLettersOf(status.sources);
  const { now } = status.daemon;
  const item = (it) => html("article", { class: toneOf(it.status) },
    html("p", {},
      html("strong", {}, it.source), " ", state(it), it.subject && [" ", name(it.subject)],
      it.member && [" on member ", brief(it.member)],
      it.count > 1 && ` and ${count(it.count - 1)} more`, " ", muted(`for ${age(it.since, now)}`)),
    it.cause && html("p", {}, prose(it.cause)),
    it.detail && html("p", { class: it.cause ? "muted" : "" }, prose(it.seen || it.detail)),
    whatToDo(it));
  // Dead letters that still wait have an entry of their own.
  const outcome = (it) => html("article", { class: OUTCOMES[it.outcome] ?? "warn" },
    html("p", {},
      html("strong", {}, it.source), " ",
      badge(OUTCOMES[it.outcome] ?? "warn", `${it.count > 0 ? count(it.count) : "possibly some"} ${it.outcome.replace("_", "-")}`), " ",
      html("code", {}, it.reason), it.subject && [" ", name(it.subject)], " ", muted(`the last ${age(it.last_at, now)} ago`)),
    html("p", {}, name(prose(it.last_cause))),
    whatToDo(it));
  // A loss comes first, because it cannot be undone and does not go away by itself.
  const shown = [[losses, outcome], [all, item], [letters, deadLetters], [outcomes, outcome]]
    .flatMap(([list, show]) => list.map(show));
  return shown.length > 0 ? shown : muted("None.");
}

export function summary(source, now) {
  const { totals, capture, bottleneck } = source;
  const routed = capture ?? source.routed;
  // Every busy mirror has a brief backlog now and then, for which the daemon makes no estimates.
  const isBehind = totals.lag_messages > 0 && (totals.lag_seconds ?? Infinity) >= BRIEF_BACKLOG_SECONDS;
  const estimate = (value, show, otherwise) => isBehind && (value === null ? otherwise : show(value));
  const all = [
    ["From", source.from],
    ["To", source.to],
    ["Delivery", source.guarantee.replaceAll("_", " ")],
    ["Figures of", source.units && !source.group && `this member's ${count(source.units.owned)} of ${count(source.units.total)} units`],
    ["Partitions that only their owners list", source.feeds_omitted > 0 && count(source.feeds_omitted)],
    ["Acked", bytes(totals.bytes)],
    ["Backlog (estimate)", estimate(totals.lag_bytes, bytes, "unknown")],
    ["Caught up in (estimate)", estimate(totals.catch_up_eta_seconds, duration, "not catching up")],
    ["Retention headroom (estimate)", estimate(totals.retention_headroom_seconds, duration, "no limit in sight")],
    ["Limited by", bottleneck && [html("code", {}, bottleneck.reason), " ", prose(bottleneck.detail)]],
    ["To go faster", bottleneck?.advice && prose(bottleneck.advice)],
    ["Gaps", count(totals.gap_records ?? totals.gaps)],
    ["Resets", count(totals.resets)],
    ["Slot", capture?.slot],
    ["Retained WAL", capture?.wal && bytes(capture.wal.retained_bytes)],
    ["Slot lost in (estimate)", Number.isFinite(capture?.wal?.headroom_seconds) && duration(capture.wal.headroom_seconds)],
    ["Snapshot", snapshotProgress(capture)],
    ["Files", routed?.files && count(routed.files.followed)],
    ["Position", routed?.position],
    ["Held by", routed?.pending.held_by && name(topic(routed.pending.held_by))],
    ["Note", source.reason === "" && source.detail && prose(source.detail)],
    ["Last error", routed && lastError(routed, now)],
  ];
  return [html("h2", {}, muted("Source "), name(source.key)), facts(all)];
}

export function plots(source, { history, now, width }) {
  const figure = (title, field, unit, present) => html("figure", {},
    html("figcaption", {}, html("h3", {}, title, " ", muted(`in ${unit}`)), html("span", {}, present)),
    plot(seriesOf(history, source, field, now), { label: `${title} over time`, unit, width }));
  const { messages_per_second, bytes_per_second } = source.totals;
  const rate = [rounded(messages_per_second), muted(` messages/s, ${bytes(bytes_per_second)}/s`)];
  const lag = lagOf(source);
  return [figure("Rate", "messages_per_second", "messages/s", rate), figure(lag.name, "lag", lag.unit, lagText(lag))];
}

/**
 * The first `limit` rows whose text has every word of the filter, and a line that counts them. A number
 * must match in full, so that "3" finds one partition among thousands.
 */
function bounded(columns, rows, { filter, limit }, textOf, order = "worst first") {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = rows.filter((row) => {
    const text = textOf(row).join(" ").toLowerCase();
    return words.every((word) => (/^\d+$/.test(word) ? text.split(/\D+/) : text).includes(word));
  });
  const shown = matches.slice(0, limit);
  const matching = words.length > 0 ? `, ${count(matches.length)} matching` : "";
  return {
    shown: `${shown.length} of ${count(rows.length)}${matching}, ${order}`,
    hasMore: shown.length < matches.length,
    rows: shown.length > 0 ? table(columns, shown) : muted("None."),
  };
}

export function partitions(feeds, view) {
  const textOf = (it) => [topic(it.upstream), it.partition, it.status, it.reason, it.member];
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
    ["Shard", "number", (it) => (it.member ? ["on ", brief(it.member)] : it.shard)],
    ["Last error", "prose", (it) => lastError(it, view.now)],
  ], worstPartitions(feeds), view, textOf);
}

/** The daemon lists the unfinished tables first. */
export function snapshots(tables, view) {
  return bounded([
    ["Table", "name", (it) => name(it.table)],
    ["Stage", "", (it) => badge(STAGES[it.stage] ?? "idle", it.stage)],
    ["Rows", "number", (it) => count(it.rows_done)],
    ["Total (estimate)", "number", (it) => count(it.rows_estimate)],
    ["Rows/s", "number", (it) => (it.rows_per_second === null ? muted("–") : rounded(it.rows_per_second))],
    ["Done in (estimate)", "number", (it) => span(it.eta_seconds)],
    ["Condition", "prose", (it) => it.where && name(it.where)],
    ["Blocked by", "prose", (it) => prose(it.detail ?? "")],
  ], tables, view, (it) => [it.table, it.stage]);
}

/** A state that is no health is the reason why messages are held. */
function destinationState({ health, state: reason }) {
  return [badge(...HEALTH[health]), !HEALTH[reason] && [" ", html("code", {}, reason)]];
}

export function rules({ rules: rows, counting_since }, view) {
  return bounded([
    ["Rule", "number", (it) => count(it.rule)],
    ["When", "name", (it) => (it.when ? html("code", {}, name(it.when)) : muted("always"))],
    ["Action", "name", (it) => name(it.action)],
    [`Matched in the last ${age(counting_since, view.now)}`, "number", (it) => count(it.messages)],
  ], rows, view, (it) => [it.rule, it.when, it.action], "in their order");
}

export function destinations(rows, view) {
  const routed = [
    ["State", "", destinationState],
    ["Breaker", "", (row) => BREAKERS[row.breaker] ?? row.breaker],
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
    ["Last error", "prose", (it) => lastError(it, view.now)],
  ], rows, view, (it) => [topic(it), it.breaker, it.state, it.health]);
}

export function scope({ member }, sources) {
  if (sources.every((it) => it.group)) return "States and figures count all members.";
  return ["States and figures count only the units that member ", name(member), " owns."];
}

export function group({ name: title, has_lease, problem }) {
  const lease = has_lease ? badge("good", "Lease held")
    : [badge("bad", "No lease"), " This member runs no shared source, and these lists may be out of date."];
  return [html("h2", {}, muted("Group "), name(title)), html("p", {}, lease),
    problem && html("p", {}, muted("etcd: "), name(problem))];
}

function brief(text) {
  return name(text.length > MAX_TEXT_LENGTH ? `${text.slice(0, MAX_TEXT_LENGTH)}…` : text);
}

/** An admin address is never a link, because another member has written it. */
export function members(group) {
  const standing = ({ is_leaving, disagrees }) => {
    if (is_leaving) return badge("idle", "Leaving");
    return disagrees.length > 0 ? [badge("warn", "Disagrees"), " on ", brief(disagrees.join(", "))]
      : badge(group.has_lease ? "good" : "idle", "Joined");
  };
  return table([
    ["Member", "", (it) => [brief(it.name), it.is_self && muted(" this member")]],
    ["State", "", standing],
    ["Units", "number", (it) => count(it.units)],
    ["Version", "", (it) => brief(it.version)],
    ["Admin", "", (it) => (it.admin === null ? muted("–") : brief(it.admin))],
    ["Home", "prose", (it) => brief(it.home)],
  ], membersOf(group));
}

export function owners(rows, view) {
  return bounded([
    ["Owner", "", (it) => (it.owner === null ? badge("warn", "None") : brief(it.owner))],
    ["Source", "", (it) => it.source],
    ["Upstream topic", "name", (it) => (it.topic === null ? muted("–") : brief(it.topic))],
    ["Partitions", "name", (it) => ranges(it.partitions, MAX_RANGES) || muted("–")],
  ], rows, view, (it) => [it.owner ?? "none", it.source, it.topic, it.partitions.join(" ")], "by owner");
}

/** The bytes on the wire since the daemon started, and what gateways have saved. */
export function clusters(all) {
  const gain = (show) => ({ compression }) => (compression ? show(compression) : muted("–"));
  const gains = [
    ["Ratio", "number", gain(({ ratio }) => `${ratio.toFixed(1)}×`)],
    ["Saved", "number", gain(({ saved_bytes }) => bytes(saved_bytes))],
  ];
  return table([
    ["Cluster", "", (cluster) => name(cluster.key)],
    ["Sent", "number", (cluster) => bytes(cluster.sent_bytes)],
    ["Received", "number", (cluster) => bytes(cluster.received_bytes)],
    ["Sending", "number", (cluster) => `${bytes(cluster.sent_bytes_per_second)}/s`],
    ["Receiving", "number", (cluster) => `${bytes(cluster.received_bytes_per_second)}/s`],
    ...(all.some((cluster) => cluster.compression) ? gains : []),
  ], all);
}

/** A section for each cluster that has several nodes. */
export function nodes({ clusters: all = [], daemon: { now } }) {
  const role = (node) => [node.is_leader && "leader", node.is_used && "used"].filter(Boolean).join(", ");
  const columns = [
    ["Node", "", (node) => brief(node.address)],
    ["State", "", (node) => badge(NODE_STATES[node.state] ?? "warn", node.state)],
    ["Role", "", (node) => role(node) || muted("–")],
    ["Answered", "number", (node) => (node.answered_at ? `${age(node.answered_at, now)} ago` : muted("never"))],
    ["Note", "prose", (node) => brief(node.detail)],
  ];
  return all.filter((cluster) => cluster.nodes?.length > 0).map((cluster) => html("section", {},
    html("h3", {}, `The ${cluster.node_count} nodes of `, name(cluster.key)),
    badge(...MAJORITIES[cluster.majority]),
    html("div", { class: "rows", tabindex: 0, role: "group", "aria-label": `Nodes of ${cluster.key}` },
      table(columns, cluster.nodes))));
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
