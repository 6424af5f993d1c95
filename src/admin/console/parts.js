// The small elements that several views share: states, names, lags and the daemon's prose.

import { html } from "./dom.js";
import { bytes, count } from "./format.js";

const TONES = { Running: "good", Degraded: "warn", Error: "bad" };

/** The class that gives a status its colour and shape. */
export function toneOf(status) {
  return TONES[status] ?? "idle";
}

/** A state as a word, with a shape and a colour. */
export function badge(tone, word) {
  return html("span", { class: `badge ${tone}` }, word);
}

export function state({ status, reason }) {
  return [badge(toneOf(status), status), reason && [" ", html("code", {}, reason)]];
}

/** A name from outside. Its writing direction cannot reorder the text around it. */
export function name(text) {
  return html("bdi", {}, typeof text === "string" ? breakable(text) : text);
}

/** A name that is too long for its line then wraps between its words, and not within one. */
function breakable(text) {
  return text.split(/(?<=[/_.-])/).map((part, at) => [at > 0 && html("wbr", {}), part]);
}

export function muted(...content) {
  return html("span", { class: "muted" }, content);
}

/** A text of the daemon, in which each command or setting stands between backticks. */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? step(part) : part));
}

/** A command wraps between its arguments, and within one only if that is longer than a line. */
function step(command) {
  const argument = (text) => html("span", {}, text.split(/(?<=\/)/).map((part) => [part, html("wbr", {})]));
  return html("code", { class: "step" }, command.split(/( )/).map((part, at) => (at % 2 ? part : argument(part))));
}

/** The name of a source, as a link that selects it. */
export function sourceLink(source, chosen) {
  return html("a", { href: `#/${source.key}`, "aria-current": source === chosen }, breakable(source.key));
}

export function lagText({ value, unit, suffix, isLowerBound }) {
  if (value === null) return muted("unknown");
  const amount = unit === "bytes" ? bytes(value) : count(value);
  return [isLowerBound && muted("at least "), amount, suffix && muted(` ${suffix}`)];
}

/** A list of terms with their values. A term without a value is left out. */
export function facts(all) {
  const fact = ([term, value]) => value && html("div", {}, html("dt", {}, term), html("dd", {}, value));
  return html("dl", {}, all.map(fact));
}
