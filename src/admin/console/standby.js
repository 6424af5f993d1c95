// What a failover to a standby would lose now, and whether its clients could move.

import { html } from "./dom.js";
import { age, count, duration } from "./format.js";
import { conditionsOf, isElsewhere } from "./model.js";
import { badge, facts, muted, name, prose } from "./parts.js";

/** With these reasons, the standby may lack messages that no lag counts. */
const UNCOUNTED_LOSSES = ["listing_failed", "destination_not_ready"];
const GROUP_STATES = [["failed", "bad"], ["ahead", "warn"], ["behind", "warn"], ["active", "idle"], ["synced", "good"]];

/** The destination of every mirror is a standby. */
export function isStandby(source) {
  return source.kind === "iggy" && !isElsewhere(source);
}

export function standbys(sources, now) {
  return sources.map((source) => standby(source, now));
}

function standby(source, now) {
  const title = html("h3", {}, name(source.from), " → ", name(source.to), " ", muted(source.key));
  if (conditionsOf(source).some((condition) => condition.reason === "cut_over")) {
    return html("div", {}, title, html("p", {}, badge("idle", "Cut over"), " The mirror has stopped copying."));
  }
  const { obstacles = [], warnings = [] } = source.readiness ?? {};
  // Every standby has this warning, so it is left to `tidegate plan` and `tidegate cutover`.
  const shownWarnings = warnings.filter(({ kind }) => kind !== "standalone_consumers");
  const concern = (tone, word) => ({ detail }) => html("li", {}, badge(tone, word), " ", prose(detail));
  return html("div", {}, title,
    facts([
      ["A failover now would lose", failoverLoss(source)],
      ["Consumer groups", consumerGroups(source.consumer_offsets, now)],
      ["Readiness", (source.readiness || source.losses?.length > 0) && readiness(source, now)],
    ]),
    html("ul", {}, obstacles.map(concern("bad", "Obstacle")), shownWarnings.map(concern("idle", "Warning"))));
}

/** A figure, and below it a note that qualifies it. */
function figure(main, note) {
  return [html("strong", {}, main), html("p", { class: "muted" }, note)];
}

function counted(number, noun) {
  return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/** A time that is an upper bound, and is therefore rounded up. */
function atMost(seconds) {
  const unit = seconds < 86_400 ? 60 : 3600;
  return `at most ${seconds < 120 ? `${seconds} s` : duration(Math.ceil(seconds / unit) * unit)}`;
}

/** The daemon's figures include what the primary may have accepted since it was last seen. */
function failoverLoss(source) {
  const { failover_loss_seconds: seconds, failover_loss_messages: messages, lag_messages, gap_messages } = source.totals;
  const doubt = conditionsOf(source).find((condition) => UNCOUNTED_LOSSES.includes(condition.reason));
  const gaps = gap_messages > 0 && `; gaps have already skipped ${counted(gap_messages, "message")}`;
  if (typeof seconds === "number" && !doubt) {
    const note = [`${count(lag_messages ?? 0)} seen on `, name(source.from), ", plus an estimate of its writes since then"];
    const hasOneNode = source.findings.some(({ reason }) => reason === "upstream_one_node");
    return figure(`About ${counted(messages, "message")}, ${atMost(seconds)}`, [note, hasOneNode && "; this rests on one node", gaps]);
  }
  const isBehind = lag_messages > 0;
  const note = doubt
    ? ["the lag does not count the messages behind ", html("code", {}, doubt.reason)]
    : ["whatever ", name(source.from), " has accepted unseen; not every partition has caught up since it started"];
  const amount = isBehind ? `At least ${counted(lag_messages, "message")}` : "Unknown";
  return figure(badge("warn", amount), [isBehind && "and ", note, gaps]);
}

function consumerGroups(offsets, now) {
  if (!offsets) return figure(muted("Would start over"), prose("`sync_consumer_offsets = true` syncs their offsets"));
  if (!offsets.last_round) return figure(badge("idle", "Not synced yet"), "no round has been complete");
  const states = GROUP_STATES.filter(([word]) => offsets[`groups_${word}`] > 0)
    .map(([word, tone]) => [badge(tone, `${count(offsets[`groups_${word}`])} ${word}`), " "]);
  return figure(states.length > 0 ? states : "None", `last complete round ${age(offsets.last_round, now)} ago`);
}

function readiness({ readiness: report, losses = [] }, now) {
  const obstacles = report?.obstacles.length ?? 0;
  const checked = report?.checked_at ? `checked ${age(report.checked_at, now)} ago` : "no check has been complete";
  const concerns = [losses.length > 0 && "Unacknowledged loss", obstacles > 0 && counted(obstacles, "obstacle")].filter(Boolean);
  if (concerns.length > 0) return figure(concerns.map((concern) => [badge("bad", concern), " "]), checked);
  return figure(report?.checked_at ? badge("good", "Clients can move") : badge("idle", "Not known yet"), checked);
}
