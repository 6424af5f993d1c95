// What the page derives from the API: lag, order, findings and history. It touches no element.

/** A lag older than this is a lower bound, as in `tidegate status`. */
const STALE_MS = 30_000;
const SEVERITY = ["Running", "Stopped", "Stopping", "Starting", "Degraded", "Error"];

/** Replaces one member's figures with those of its group, where the daemon has them. */
export function coverGroup({ sources }) {
  for (const source of sources.filter((it) => it.group)) {
    const { findings, feeds, ...whole } = source.group;
    Object.assign(source, whole, {
      findings: [...source.findings, ...findings],
      feeds: [...source.feeds, ...feeds],
    });
  }
}

/** Sets `isLagStale` on each source and partition whose upstream has not confirmed its end lately. */
export function markStaleLag({ daemon, sources }) {
  for (const source of sources) {
    const idleMs = source.status === "Running" ? (source.lag_interval_seconds ?? 0) * 1000 : 0;
    const age = Date.parse(daemon.now) - Date.parse(source.totals.lag_as_of);
    const isRecent = age <= STALE_MS + idleMs;
    for (const part of [source, ...source.feeds]) part.isLagStale = !isRecent;
  }
}

/** How far a source is behind, in its own unit. The value is null while it is unknown. */
export function lagOf(source) {
  const { totals, feeds, capture, routed } = source;
  const isStale = Boolean(source.isLagStale);
  switch (source.lag_unit) {
    case "messages":
      return lag("messages", "messages", totals.lag_messages, isStale || feeds.some(isOutOfDate));
    case "wal_bytes":
      return lag("bytes", "of WAL", totals.lag_bytes, isStale || !capture?.confirmed);
    case "file_bytes":
      return lag("bytes", "in files", routed?.files?.backlog_bytes, isStale || isHalted(source));
    case "rows":
      // A poller knows only whether it has reached the end.
      return lag("rows", "rows", 0, isStale);
    default:
      // These sources cannot know what they have yet to read.
      return { ...lag("bytes", "unacked", routed?.pending.bytes, false), name: "Unacked" };
  }
}

/** The same for one partition. */
export function partitionLag(feed) {
  return lag("messages", "", feed.lag_messages, isOutOfDate(feed));
}

/** While the upstream's end is not followed, the lag is a lower bound, and zero says nothing. */
function lag(unit, suffix, seen, isLowerBound) {
  const value = isLowerBound && seen === 0 ? null : (seen ?? null);
  return { name: "Lag", unit, suffix, value, isLowerBound };
}

function isOutOfDate(feed) {
  const isUnknown = feed.lag_messages === null || feed.upstream_node === null;
  return isUnknown || isHalted(feed) || Boolean(feed.isLagStale);
}

function isHalted({ status }) {
  return status === "Stopped" || status === "Error";
}

/** A sorted copy: descending by the first of the numbers that `rank` gives, then by the next. */
function descending(rows, rank) {
  const compare = (a, b) => a.map((value, at) => b[at] - value).find(Boolean) ?? 0;
  const ranked = rows.map((row) => [rank(row).map(Number), row]);
  return ranked.sort(([a], [b]) => compare(a, b)).map(([, row]) => row);
}

function severity(part) {
  return SEVERITY.indexOf(part.status);
}

/** The condition of a source, and those of its findings and partitions. */
export function conditionsOf(source) {
  return [source, ...source.findings, ...source.feeds];
}

/** The source's own condition, unless it runs and another member of its group reports a fault. */
export function worstCondition(source) {
  const isFault = (finding) => severity(finding) >= SEVERITY.indexOf("Degraded");
  return (source.status === "Running" && source.findings.find(isFault)) || source;
}

/** Whether only other members run the source, and their figures are not known. */
export function isElsewhere({ units, group }) {
  return !group && units?.owned === 0 && units.total > 0;
}

export function worstSources(sources) {
  return descending(sources, (source) => [severity(worstCondition(source))]);
}

/** Unhealthy partitions first, then those nearest to a loss by retention, then by lag. */
export function worstPartitions(feeds) {
  return descending(feeds, (it) => [severity(it), it.reason !== "",
    -(it.retention_headroom_seconds ?? Infinity), it.lag_messages ?? Infinity]);
}

export function membersOf(group) {
  return [...group.members].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
}

/** A row per owner and topic. The units without an owner come first, and their owner is null. */
export function ownersOf(group) {
  const rows = (owner, owns) => owns.map((units) => ({ ...units, owner }));
  return [...rows(null, group.unowned), ...membersOf(group).flatMap((it) => rows(it.name, it.owns))];
}

/** The problems of all sources, worst first. The summary of a source shows a note without a reason. */
export function problemsOf(sources) {
  const all = sources.flatMap(({ key, problems }) => problems.map((problem) => ({ ...problem, source: key })));
  return descending(all.filter((it) => it.reason || it.status !== "Running"), (it) => [severity(it)]);
}

/**
 * The points of "messages_per_second" or "lag" from a reply of `/history`, followed by the source's
 * present figure. A null value is a break in the line.
 */
export function seriesOf(history, source, figure, now) {
  const recorded = history?.sources.find(({ key }) => key === source.key);
  const values = recorded?.[figure] ?? [];
  const point = (time, value) => ({ time, value: value === null ? null : Number(value) });
  const timeAt = (at) => Date.parse(history.end) - (values.length - 1 - at) * recorded.step_seconds * 1000;
  const present = point(Date.parse(now), figure === "lag" ? lagOf(source).value : source.totals[figure]);
  return [...values.map((value, at) => point(timeAt(at), value)).filter(({ time }) => time < present.time), present];
}
