// Draws a series of { time, value } as SVG. A null value is a break in the line, never a zero.

import { svg } from "./dom.js";
import { bytes, clock, compact } from "./format.js";

const HEIGHT = 150;
const MARGIN = { top: 10, right: 12, bottom: 22, left: 64 };
/** The shortest time axis, so that the first points of a new daemon are not spread far apart. */
const MIN_SPAN_MS = 30_000;
const TIME_STEPS_MS = [10, 30, 60, 120, 300, 600, 900, 1800].map((seconds) => seconds * 1000);
/** The width that a label of the time axis needs. */
const TIME_LABEL = 90;

/** A plot with axes. `unit` is "bytes" or something that is counted. */
export function plot(points, { label, unit, width }) {
  const [left, right] = [MARGIN.left, width - MARGIN.right];
  const [top, bottom] = [MARGIN.top, HEIGHT - MARGIN.bottom];
  const values = valueTicks(highest(points), unit);
  const [start, end] = timeRange(points);
  const x = scale(start, end, left, right);
  const y = scale(0, values.at(-1), bottom, top);
  const isEmpty = points.every((point) => point.value === null);
  const show = unit === "bytes" ? bytes : compact;
  const valueTick = (value) => [
    svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
    !isEmpty && svg("text", { x: left - 8, y: y(value) + 4, "text-anchor": "end" }, show(value)),
  ];
  const timeTick = (time) => [
    svg("line", { x1: x(time), x2: x(time), y1: bottom, y2: bottom + 4 }),
    svg("text", { x: x(time), y: HEIGHT - 4, "text-anchor": "middle" }, clock(time)),
  ];
  const times = timeTicks(start, end, right - left).filter((it) => x(it) < width - TIME_LABEL / 3);
  const middle = { x: (left + right) / 2, y: top + 20, "text-anchor": "middle" };
  return svg("svg", { class: "plot", viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": label },
    svg("g", {}, values.map(valueTick)),
    svg("g", {}, times.map(timeTick)),
    curve(points, x, y),
    isEmpty && svg("text", middle, "not known yet"));
}

/** A small line without axes, for a table cell. */
export function sparkline(points) {
  const x = scale(...timeRange(points), 2, 94);
  const y = scale(0, highest(points) || 1, 17, 2);
  return svg("svg", { class: "sparkline", viewBox: "0 0 96 18", "aria-hidden": true }, curve(points, x, y));
}

function curve(points, x, y) {
  const runs = [[]];
  for (const point of points) {
    if (point.value === null) runs.push([]);
    else runs.at(-1).push([x(point.time), y(point.value)]);
  }
  const drawn = runs.filter((run) => run.length > 0);
  // The first point is given twice, so that a run of one is drawn as a dot.
  const line = (run) => `M${run[0]}L${run.join(" ")}`;
  const area = (run) => `${line(run)}V${y(0)}H${run[0][0]}Z`;
  return [
    svg("path", { class: "area", d: drawn.map(area).join("") }),
    svg("path", { class: "line", d: drawn.map(line).join("") }),
  ];
}

function scale(from, to, first, last) {
  return (value) => Math.round((first + ((value - from) / (to - from)) * (last - first)) * 10) / 10;
}

function highest(points) {
  return Math.max(0, ...points.map((point) => point.value ?? 0));
}

function timeRange(points) {
  const end = points.at(-1).time;
  return [Math.min(points[0].time, end - MIN_SPAN_MS), end];
}

/** Round values from zero to at least `most`, in four steps at most. */
function valueTicks(most, unit) {
  const least = Math.max(most / 4, 1);
  const base = unit === "bytes" ? 2 : 10;
  const power = base ** Math.floor(Math.log(least) / Math.log(base));
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((it) => it >= least);
  return Array.from({ length: Math.max(Math.ceil(most / step), 1) + 1 }, (_, at) => at * step);
}

function timeTicks(start, end, width) {
  const fits = (step) => (step / (end - start)) * width >= TIME_LABEL;
  const step = TIME_STEPS_MS.find(fits) ?? TIME_STEPS_MS.at(-1);
  const ticks = [];
  for (let time = Math.ceil(start / step) * step; time <= end; time += step) ticks.push(time);
  return ticks;
}
