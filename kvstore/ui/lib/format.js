// Formats keys, sizes, times and IDs for display. User data only ever becomes text nodes, never markup.

import { html } from "../lit-html.js";
import { parts, utf8 } from "./bytes.js";

const UNITS = ["bytes", "KiB", "MiB", "GiB", "TiB"];
const AGES = [
  [60, 1, "s"],
  [3600, 60, "min"],
  [172_800, 3600, "h"],
  [Infinity, 86_400, "days"],
];
const MOMENT = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?)(Z|[+-]\d\d:\d\d)?)?$/;

const UNSEEN_SPACES = /(^ +| +$| {2,})/;

/**
 * Display bytes as text. Invisible characters, invalid UTF-8, and spaces that could be overlooked become escapes.
 * plain: the characters that stay as they are. Spaces stay unless it is empty, as it is for a name.
 */
export function shown(bytes, plain = "") {
  const spaces = (run) => [["\\x20".repeat(run.length), true]];
  const runs = plain ? [bytes] : bytes.split(UNSEEN_SPACES);
  const pieces = runs.flatMap((run, at) => (at % 2 ? spaces(run) : parts(run, plain)));
  return pieces.map(([piece, isEscape]) =>
    isEscape ? html`<span class="escape" title="Invisible character or binary data">${piece}</span>` : piece,
  );
}

export const shownText = (text) => shown(utf8(text));

/** Display a key. Each segment has its own writing direction, so right-to-left text cannot reorder the segments. */
export function keyName(key) {
  return key.split("/").map((part, at) => html`${at ? html`/<wbr />` : ""}<bdi>${shown(part)}</bdi>`);
}

/** Return the last line of an error, which follows the traceback. */
export const lastLine = (bytes) => bytes.trim().split("\n").at(-1);

export function size(bytes) {
  let value = Number(bytes);
  let unit = 0;
  for (; value >= 1024 && unit < UNITS.length - 1; unit++) value /= 1024;
  if (value === 1 && !unit) return "1 byte";
  return `${unit && value < 10 ? value.toFixed(1) : Math.round(value)} ${UNITS[unit]}`;
}

export function count(number) {
  return Number(number).toLocaleString("en");
}

export function plural(number, one, many = `${one}s`) {
  return `${count(number)} ${Number(number) === 1 ? one : many}`;
}

/** Convert nanoseconds, which the API sends as a string because they exceed a JavaScript number. */
export function milliseconds(nanoseconds) {
  return Number(BigInt(nanoseconds) / 1_000_000n);
}

export function moment(at) {
  const date = new Date(at);
  const pad = (number) => String(number).padStart(2, "0");
  const day = `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
  return `${day} ${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
}

/**
 * Parse "2026-03-01 14:30:05" as local time, or an ISO 8601 time with a zone. Returns the last millisecond of that second,
 * so that the time displayed for a change includes the change. Throws an Error for any other text.
 */
export function parseMoment(typed) {
  const [, day, time = "00:00", zone = ""] = MOMENT.exec(typed) ?? [];
  const at = Date.parse(`${day}T${time}${zone}`);
  if (!day || !(at > 0) || !new Date(day).toISOString().startsWith(day)) {
    throw new Error(`Invalid time. Enter a time such as ${moment(Date.now())}.`);
  }
  return time.includes(".") ? at : at + 999;
}

/** Format milliseconds exactly, in the largest unit that divides them. */
export function interval(duration) {
  const [, unit, name] = AGES.findLast(([, one]) => duration % (one * 1000) === 0) ?? [0, 0.001, "ms"];
  const number = duration / (unit * 1000);
  return name === "days" ? plural(number, "day") : `${number} ${name}`;
}

/** Format seconds in up to two units, as "40 s" or "1 h 56 min". */
export function span(seconds) {
  const at = AGES.findIndex(([most]) => seconds < most);
  const [[, unit, name], [, smaller, smallerName] = []] = [AGES[at], AGES[at - 1]];
  const rest = Math.floor((seconds % unit) / smaller);
  return `${Math.floor(seconds / unit)} ${name}${rest ? ` ${rest} ${smallerName}` : ""}`;
}

/** Format milliseconds with about three digits, as "12 ms", "1.25 s" or "3 h 5 min". */
export function duration(length) {
  if (length < 1000) return `${Math.round(length)} ms`;
  return length < 60_000 ? `${(length / 1000).toFixed(length < 10_000 ? 2 : 1)} s` : span(length / 1000);
}

/** Display a time as "5 min ago" or "in 2 h", with the exact time as its tooltip. */
export function relativeTime(at) {
  const seconds = (Date.now() - at) / 1000;
  const text = Math.abs(seconds) < 2 ? "just now" : seconds > 0 ? `${span(seconds)} ago` : `in ${span(-seconds)}`;
  return html`<time title=${moment(at)}>${text}</time>`;
}

/** Format a member or lease ID in hexadecimal, as kvctl does. */
export function id(decimal) {
  return BigInt.asUintN(64, BigInt(decimal)).toString(16);
}

/** Convert a hexadecimal lease ID to the decimal form of the API. An empty text gives "0". */
export function idOf(typed) {
  const digits = typed.trim();
  if (!/^[0-9a-f]{0,16}$/i.test(digits)) throw new Error("A lease ID has up to 16 hexadecimal digits.");
  return String(BigInt.asIntN(64, BigInt(`0x${digits || 0}`)));
}
