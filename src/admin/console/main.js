// Polls the daemon, one request at a time, and keeps the page up to date.

import { Unauthorized, get, hasToken, setToken } from "./api.js";
import { update } from "./dom.js";
import { flow } from "./flow.js";
import { clock, duration } from "./format.js";
import { coverGroup, markStaleLag, ownersOf } from "./model.js";
import { isStandby, standbys } from "./standby.js";
import * as views from "./views.js";

const POLL_MS = 2000;
/** The pause is at least this multiple of a poll's duration, which spares a busy daemon. */
const PAUSE_FACTOR = 3;
const MAX_PAUSE_MS = 15_000;
/** A table begins with this many rows, and each "Show more" multiplies them. */
const FIRST_ROWS = 25;
const MORE_ROWS_FACTOR = 4;

const find = (selector) => document.querySelector(selector);
/** The last answers, and when they arrived. */
let latest = null;
/** Why the last poll failed; null if it did not. */
let failure = null;
/** The number of rows of each section in which "Show more" was pressed. */
const limits = new Map();
/** Ends the pause between two polls. */
let wake = () => {};

/** The source that the URL's fragment names, or else the first. */
function chosen(status) {
  return status.sources.find((source) => `#/${source.key}` === location.hash) ?? status.sources[0];
}

async function poll() {
  const status = await get("status");
  coverGroup(status);
  markStaleLag(status);
  const key = chosen(status)?.key;
  const rows = key ? await get(`connectors/${encodeURIComponent(key)}/destinations`) : [];
  const trends = await get("history");
  const history = key && await get(`history/${encodeURIComponent(key)}`);
  latest = { status, destinations: { key, rows }, trends, history, time: Date.now() };
}

/** Resolves when a token was entered. */
function askForToken() {
  find("#refused").hidden = !hasToken();
  find("#login").hidden = false;
  find("main").hidden = true;
  find("#token").focus();
  latest = null;
  update(find("#daemon"));
  drawConnection();
  return new Promise((resolve) => {
    find("#login").onsubmit = (event) => {
      event.preventDefault();
      setToken(find("#token").value);
      find("#token").value = "";
      find("#refused").hidden = true;
      resolve();
    };
  });
}

/** While text is selected, new data is not drawn, so that the text can be copied. */
function isSelecting() {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(find("main"), true);
}

function refresh() {
  drawConnection();
  if (!isSelecting()) draw();
}

function drawConnection() {
  const stale = latest ? ` The data below is stale: it is from ${clock(latest.time)}.` : "";
  find("#outage").hidden = failure === null;
  update(find("#outage"), failure && `The daemon cannot be reached: ${failure}.${stale} Retrying.`);
  document.body.classList.toggle("stale", failure !== null);
  document.title = failure === null ? "Tidegate" : "Unreachable: Tidegate";
  update(find("#freshness"), latest && freshness());
}

function freshness() {
  if (failure !== null) return `No data for ${duration((Date.now() - latest.time) / 1000)}`;
  return isSelecting() ? "Paused while text is selected" : `Updated ${clock(latest.time)}`;
}

function draw() {
  if (latest === null) return;
  const { status, destinations, trends, history } = latest;
  const source = chosen(status);
  find("main").hidden = false;
  update(find("#daemon"), views.daemon(status.daemon));
  update(find("#flow .picture"), flow(status, source, find("#flow").clientWidth));
  const standbySources = status.sources.filter(isStandby);
  find("#standby").hidden = standbySources.length === 0;
  update(find("#standby .list"), standbys(standbySources, status.daemon.now));
  update(find("#sources .rows"), views.sources(status, trends, source));
  update(find("#findings .list"), views.findings(status));
  update(find("#shards .rows"), views.shards(status));
  find("#clusters").hidden = !status.clusters;
  update(find("#clusters .rows"), status.clusters && views.clusters(status.clusters));
  update(find("#clusters .nodes"), views.nodes(status));
  drawGroup(status);
  find("#source").hidden = !source;
  if (!source) return;
  update(find("#summary"), views.summary(source, status.daemon.now));
  const width = parseInt(getComputedStyle(find("#plots")).gridTemplateColumns);
  update(find("#plots"), views.plots(source, { history, now: status.daemon.now, width }));
  drawRows("#partitions", views.partitions, source.feeds.length > 0 && source.feeds);
  const snapshots = source.capture?.snapshots.tables;
  drawRows("#snapshots", views.snapshots, snapshots?.length > 0 && snapshots);
  const routing = (source.capture ?? source.routed)?.routing;
  drawRows("#rules", views.rules, routing?.rules && routing);
  drawRows("#destinations", views.destinations, destinations.key === source.key && destinations.rows);
}

function drawGroup({ group, sources }) {
  find("#group").hidden = find("#sources .shown").hidden = find("#flow .shown").hidden = !group;
  if (!group) return;
  for (const card of ["#flow", "#sources"]) update(find(`${card} .shown`), views.scope(group, sources));
  update(find("#group .facts"), views.group(group));
  update(find("#group .members"), views.members(group));
  drawRows("#owners", views.owners, ownersOf(group));
}

function drawRows(section, view, all) {
  find(section).hidden = !all;
  if (!all) return;
  const [filter, limit] = [find(`${section} input`).value, limits.get(section) ?? FIRST_ROWS];
  const { shown, rows, hasMore } = view(all, { filter, limit, now: latest.status.daemon.now });
  update(find(`${section} .shown`), shown);
  update(find(`${section} .rows`), rows);
  find(`${section} button`).hidden = !hasMore;
  find(`${section} button`).onclick = () => {
    limits.set(section, limit * MORE_ROWS_FACTOR);
    draw();
  };
}

addEventListener("hashchange", () => {
  for (const filter of document.querySelectorAll("main input")) filter.value = "";
  limits.clear();
  draw();
  find("#summary").scrollIntoView({ block: "nearest" });
  wake();
});
addEventListener("resize", refresh);
find("main").addEventListener("input", draw);
document.addEventListener("selectionchange", refresh);
document.addEventListener("visibilitychange", () => document.hidden || wake());

for (;;) {
  const begun = performance.now();
  const woken = new Promise((resolve) => (wake = resolve));
  try {
    await poll();
    failure = null;
  } catch (error) {
    failure = error instanceof Unauthorized ? null : error.message;
    if (failure === null) {
      await askForToken();
      continue;
    }
  }
  find("#login").hidden = true;
  // As a task of its own, so that a fault in drawing cannot end the polling.
  setTimeout(refresh);
  const spare = Math.min(PAUSE_FACTOR * (performance.now() - begun), MAX_PAUSE_MS);
  const pause = failure === null ? Math.max(POLL_MS, spare) : POLL_MS;
  await Promise.race([woken, new Promise((resolve) => setTimeout(resolve, pause))]);
}
