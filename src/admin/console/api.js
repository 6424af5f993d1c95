// Reads the HTTP API. Paths are relative to the page, and the token stays in this module.

const TIMEOUT_MS = 15_000;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

let token = null;

/** The API needs a token, or another one. */
export class Unauthorized extends Error {}

export function setToken(value) {
  token = value;
}

export function hasToken() {
  return token !== null;
}

/** Parses JSON. An integer of 16 digits or more, which a double may round, becomes a string. */
export function parse(text) {
  const quote = (part) => (/^-?\d{16,}$/.test(part) ? `"${part}"` : part);
  return JSON.parse(/[^.\d]\d{16}/.test(text) ? text.replace(STRING_OR_NUMBER, quote) : text);
}

export async function get(path) {
  // No other characters can be sent in a header and match.
  if (hasToken() && !/^[\t -~]+$/.test(token)) throw new Unauthorized();
  // With this header, the daemon asks for the token if it would otherwise withhold something.
  const headers = { "tidegate-wants-values": "1" };
  if (hasToken()) headers.authorization = `Bearer ${token}`;
  let response, text;
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    response = await fetch(path, { headers, signal, redirect: "error" });
    text = await response.text();
  } catch (error) {
    const isLate = error.name === "TimeoutError" || error.name === "AbortError";
    throw new Error(isLate ? `no answer within ${TIMEOUT_MS / 1000} s` : "the connection failed");
  }
  if (response.status === 401) throw new Unauthorized();
  if (!response.ok) throw new Error(`HTTP status ${response.status}`);
  if (!response.headers.get("content-type")?.includes("json")) throw new Error("the answer is not JSON");
  return parse(text);
}
