// Numbers, sizes and times as text. An integer may be a string of digits, and null is unknown.

const UNKNOWN = "unknown";
const WHOLE = new Intl.NumberFormat("en-US");
const SHORT = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3 });
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumFractionDigits: 2 });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const UNPRINTABLE = /[\p{Cc}\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff]/gu;
const SIZES = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/** Every digit of an integer. */
export function count(value) {
  return value === null ? UNKNOWN : WHOLE.format(BigInt(value));
}

/** At least three significant digits. */
export function rounded(value) {
  return value < 100 ? SHORT.format(value) : WHOLE.format(Math.round(value));
}

/** For an axis: 1.5K, 20M. */
export function compact(value) {
  return COMPACT.format(value);
}

export function bytes(value) {
  if (value === null) return UNKNOWN;
  const power = Math.floor(Math.log2(Math.max(Number(value), 1)) / 10);
  return `${rounded(Number(value) / 1024 ** power)} ${SIZES[power]}`;
}

export function duration(seconds) {
  const whole = Math.max(0, Math.floor(seconds));
  const [minutes, hours, days] = [60, 3600, 86_400].map((unit) => Math.floor(whole / unit));
  if (days) return `${days} d ${hours % 24} h`;
  if (hours) return `${hours} h ${minutes % 60} min`;
  return minutes ? `${minutes} min` : `${whole} s`;
}

/** The local time of day. */
export function clock(milliseconds) {
  return CLOCK.format(milliseconds);
}

/** Ascending numbers as "0-3, 7". Those beyond the first `most` ranges are only counted. */
export function ranges(numbers, most) {
  const runs = [];
  let at = 0;
  while (at < numbers.length && runs.length < most) {
    const first = numbers[at++];
    while (numbers[at] === numbers[at - 1] + 1) at += 1;
    runs.push(first === numbers[at - 1] ? first : `${first}-${numbers[at - 1]}`);
  }
  return runs.join(", ") + (at < numbers.length ? ` and ${count(numbers.length - at)} more` : "");
}

/** How long before `now` a timestamp lies. */
export function age(timestamp, now) {
  return duration((Date.parse(now) - Date.parse(timestamp)) / 1000);
}

/** A name that begins or ends with white space is quoted, and an invisible character is escaped. */
export function topic(name) {
  const escaped = (part) => part.replace(UNPRINTABLE, (it) => `\\u{${it.codePointAt(0).toString(16)}}`);
  const shown = (part) => (/^\s|\s$/.test(part) ? `"${escaped(part)}"` : escaped(part));
  return `${shown(name.stream)}/${shown(name.topic)}`;
}
