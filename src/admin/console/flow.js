// The picture of what flows where. A box is a cluster or another origin, and an arrow is a source.
//
// Each final destination is the root of a tree that grows to the left, so no two arrows cross. A
// cluster that feeds several destinations therefore has a box in each of their trees.

import { html } from "./dom.js";
import { count, duration, rounded, topic } from "./format.js";
import { conditionsOf, isElsewhere, lagOf, worstCondition, worstSources } from "./model.js";
import { badge, lagText, muted, name, sourceLink, state, toneOf } from "./parts.js";

const MAX_ARROWS = 24;
/** The pixels that an arrow and a box need. A longer chain continues in another tree. */
const HOP_WIDTH = 440;
const ORIGINS = {
  postgres_cdc: "Postgres", postgres_poll: "Postgres", http: "Webhooks", file: "Files", mqtt: "MQTT broker",
  elasticsearch: "Elasticsearch", influxdb: "InfluxDB", random: "Generator", plugin: "Plug-in",
};

export function flow(status, chosen, width) {
  const worst = new Set(worstSources(status.sources).slice(0, MAX_ARROWS));
  const sources = status.sources.filter((source) => worst.has(source));
  const undrawn = Map.groupBy(sources, (source) => source.to);

  /** A cluster with the sources that write to it, unless an earlier tree has them. */
  const tree = (cluster, hops) => {
    const incoming = hops > 0 && undrawn.get(cluster);
    const box = clusterBox(cluster, status);
    if (!incoming) return box;
    undrawn.delete(cluster);
    const branch = (same) => html("div", { class: "branch" },
      readsCluster(same[0]) ? tree(same[0].from, hops - 1) : originBox(same[0], status),
      html("div", { class: "arrows" }, same.map((source) => arrow(source, chosen, status))));
    const branches = [...Map.groupBy(incoming, originOf).values()].map(branch);
    return html("div", { class: "tree" }, html("div", { class: "branches" }, branches), box);
  };

  const isRead = (cluster) => sources.some((source) => readsCluster(source) && source.from === cluster);
  const roots = [...undrawn.keys()].sort((a, b) => isRead(a) - isRead(b));
  const hops = Math.max(1, Math.floor(width / HOP_WIDTH));
  const trees = roots.map((cluster) => undrawn.has(cluster) && tree(cluster, hops));
  const rest = status.sources.length - sources.length;
  return [trees, sources.length === 0 && muted("No source is configured."),
    rest > 0 && muted(`These are the ${MAX_ARROWS} worst sources. The table below also has the other ${count(rest)}.`)];
}

function readsCluster({ kind }) {
  return kind === "iggy" || kind === "iggy_routed";
}

/** Sources with the same origin share its box. */
function originOf(source) {
  if (readsCluster(source)) return `cluster ${source.from}`;
  return source.from ? `server ${source.from}` : `source ${source.key}`;
}

function hasReason(source, reason) {
  return conditionsOf(source).some((condition) => condition.reason === reason);
}

/** The topic for whose acks a source waits, if that source has a fault. */
function blockingTopic(source) {
  const isFaulty = source.status === "Degraded" || source.status === "Error";
  return (isFaulty && (source.capture ?? source.routed)?.pending.held_by) || null;
}

/**
 * The tone of a box, and a word for it if there is a fault. The daemon knows a cluster only through
 * its sources, so a box is green only while all of them run.
 */
function health({ readers, writers }, { daemon }) {
  if (readers.some((source) => hasReason(source, "upstream_unreachable"))
    || writers.some((source) => hasReason(source, "destination_unreachable"))) return ["bad", "Unreachable"];
  const isBlocked = (source) => blockingTopic(source)
    || hasReason(source, "destination_refused") || hasReason(source, "destination_not_ready");
  const blocked = writers.filter(isBlocked).length;
  if (blocked > 0) return ["warn", blocked > 1 ? `Blocks ${count(blocked)} sources` : "Blocks a source"];
  const allRun = [...readers, ...writers].every((source) => worstCondition(source).status === "Running");
  return [allRun && daemon.live ? "good" : "idle", ""];
}

function box(title, caption, [tone, word]) {
  return html("div", { class: `box ${tone}` },
    html("strong", {}, name(title)), caption && muted(name(caption)), word && badge(tone, word));
}

/** A source whose file was refused names no cluster. */
function clusterBox(cluster, status) {
  const readers = status.sources.filter((source) => readsCluster(source) && source.from === cluster);
  const writers = status.sources.filter((source) => source.to === cluster);
  return box(cluster || "Unknown", cluster && "Iggy cluster", health({ readers, writers }, status));
}

function originBox(source, status) {
  const readers = status.sources.filter((other) => originOf(other) === originOf(source));
  const server = source.from.replace(/^\w+:\/\/([^@]*@)?/, "");
  return box(ORIGINS[source.kind] ?? source.kind, server, health({ readers, writers: [] }, status));
}

function arrow(source, chosen, { daemon }) {
  const condition = worstCondition(source);
  const [lag, blocker] = [lagOf(source), blockingTopic(source)];
  const { messages_per_second, lag_seconds } = source.totals;
  const figures = isElsewhere(source) ? muted("runs on other members") : [
    html("span", {}, rounded(messages_per_second), muted(" messages/s")), " ",
    html("span", {}, lag.name === "Lag" && muted("lag "), lagText(lag), lag_seconds >= 1 && `, ${duration(lag_seconds)}`),
  ];
  // While a shard is stuck, the state of a source may be out of date.
  const isDoubtful = !daemon.live && condition.status === "Running";
  return html("div", { class: `arrow ${isDoubtful ? "idle" : toneOf(condition.status)}` },
    html("p", {}, sourceLink(source, chosen), " ", isDoubtful ? badge("idle", "Unknown") : state(condition)),
    html("div", { class: "shaft", role: "img", "aria-label": `to ${source.to}` }),
    html("p", {}, figures),
    blocker?.topic && html("p", {}, muted("waits for ", name(topic(blocker)))));
}
