// How things are written for people. Users' text only ever becomes text.

import { html } from "./lit-html.js";
import { parts } from "./bytes.js";

const UNITS = ["bytes", "KiB", "MiB", "GiB", "TiB"];
const AGES = [
  [60, 1, "s"],
  [3600, 60, "min"],
  [172_800, 3600, "h"],
  [Infinity, 86_400, "days"],
];

/** Bytes as text, in which what nobody would see stands as escapes. */
export function shown(bytes, plain = "") {
  return parts(bytes, plain).map(([piece, isEscape]) =>
    isEscape ? html`<span class="escape" title="not visible, or not text">${piece}</span>` : piece,
  );
}

/** A key. Each part has its own writing direction, so that the order of the parts is always the same. */
export function keyName(key) {
  return key.split("/").map((part, at) => html`${at ? "/" : ""}<bdi>${shown(part)}</bdi>`);
}

/** Of an error: what stands before it is where it came from. */
export const lastLine = (bytes) => bytes.trim().split("\n").at(-1);

export function size(bytes) {
  let value = Number(bytes);
  let unit = 0;
  for (; value >= 1024 && unit < UNITS.length - 1; unit++) value /= 1024;
  return `${unit && value < 10 ? value.toFixed(1) : Math.round(value)} ${UNITS[unit]}`;
}

export function count(number) {
  return Number(number).toLocaleString("en");
}

/** nanoseconds since 1970, as a text, since they are too many for a number. */
export function milliseconds(nanoseconds) {
  return Number(BigInt(nanoseconds) / 1_000_000n);
}

export function moment(at) {
  const date = new Date(at);
  const pad = (number) => String(number).padStart(2, "0");
  const day = `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
  return `${day} ${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
}

export function span(seconds) {
  const [, unit, name] = AGES.find(([most]) => seconds < most);
  return `${Math.floor(seconds / unit)} ${name}`;
}

export function ago(at) {
  const seconds = Math.max(0, (Date.now() - at) / 1000);
  return seconds < 2 ? "just now" : `${span(seconds)} ago`;
}

/** Ids of members and leases, as kvctl prints them. */
export function id(decimal) {
  return BigInt.asUintN(64, BigInt(decimal)).toString(16);
}

/** The number that the API takes; "0" for an empty text. */
export function idOf(typed) {
  const digits = typed.trim();
  if (!/^[0-9a-f]{0,16}$/i.test(digits)) throw new Error("A lease has an id of up to 16 digits: 0 to 9, a to f.");
  return String(BigInt.asIntN(64, BigInt(`0x${digits || 0}`)));
}
