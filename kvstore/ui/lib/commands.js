// Builds the kvctl command that is equivalent to each action of the web UI, quoted for bash and zsh.

import { session } from "./api.js";
import { array, escaped, text, utf8 } from "./bytes.js";

const DEFAULTS = ["127.0.0.1:2379", "localhost:2379"];
const KEPT = 50;
const VALUE_MAX = 4096; // the command reads a longer value from a file

export const recorded = []; // newest first

/** Show a command in the footer. */
export function record(command) {
  if (recorded[0] !== command) recorded.unshift(command);
  recorded.length = Math.min(recorded.length, KEPT);
}

/** Return a command line. options: words that need no quoting. names: keys and other user data, as bytes. */
export function kvctl(options, ...names) {
  if (names.some((name) => name.includes("\0"))) return viaTransaction(options, names);
  const end = names.some((name) => name.startsWith("-")) ? ["--"] : [];
  return [...start(), ...options, ...end, ...names.map(quoted)].join(" ");
}

/** Return a compare-and-swap transaction. The condition is a pair such as ["mod", 12]. */
export function kvctlTxn([target, number], key, operation, ...names) {
  const condition = `${target}(${inQuotes(key)}) = "${number}"`;
  const end = names.some((name) => name.startsWith("-")) ? " --" : "";
  return script(condition, `${operation}${end} ${names.map(inQuotes).join(" ")}`);
}

export function kvctlPut(compare, key, value, options) {
  if (value.length > VALUE_MAX) return `${kvctl(["put", ...options], key)} < FILE`;
  return kvctlTxn(compare, key, ["put", ...options].join(" "), key, value);
}

/** Quote bytes as one shell word. */
export function quoted(bytes) {
  if (/^[\w@%+=:,./-]+$/.test(bytes)) return bytes;
  const shown = text(bytes);
  if (shown !== null && !/[\n\t]/.test(shown)) return `'${shown.replaceAll("'", "'\\''")}'`;
  const codes = Array.from(array(bytes), (code) =>
    code > 31 && code < 127 && code !== 39 && code !== 92
      ? String.fromCharCode(code)
      : `\\x${code.toString(16).padStart(2, "0")}`,
  );
  return `$'${codes.join("")}'`;
}

function start() {
  const secure = location.protocol === "https:";
  const words = ["kvctl"];
  if (secure || !DEFAULTS.includes(location.host)) {
    words.push("--endpoints", quoted(`${secure ? "https://" : ""}${location.host}`));
  }
  if (session.user) words.push("--user", quoted(utf8(session.user)));
  return words;
}

/** A command-line argument cannot contain a zero byte, but a line of a transaction can. */
function viaTransaction([subcommand, ...options], names) {
  if (!["get", "del"].includes(subcommand)) return `# kvctl ${subcommand} cannot take a key that contains a zero byte`;
  return script("", [subcommand, ...options, ...names.map(inQuotes)].join(" "));
}

function script(condition, operation) {
  return `${[...start(), "txn"].join(" ")} <<'END'\n${condition}${condition && "\n"}\n${operation}\n\nEND`;
}

function inQuotes(bytes) {
  return `"${escaped(bytes).replaceAll('"', '\\"')}"`;
}
