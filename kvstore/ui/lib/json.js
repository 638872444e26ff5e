// Formats JSON. Only the whitespace between tokens changes, so large numbers, escapes, key order and duplicate keys
// stay exactly as they are stored. JSON.parse() would change all four.

import { utf8 } from "./bytes.js";

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|[{}[\],:]|[^ \t\r\n{}[\],:"]+/g;
const BYTES_MAX = 131_072;
const DEPTH_MAX = 32; // the indentation grows with the square of the depth
const PYTHON = new Map(Object.entries({ true: "True", false: "False", null: "None", ",": ", ", ":": ": " }));

/** Return a JSON object or array with indentation, or null for any other value and for one that is too large. */
export function formatJson(source) {
  if (source.length > BYTES_MAX || !/^\s*[{[]/.test(source)) return null;
  try {
    JSON.parse(source);
  } catch {
    return null;
  }
  let result = "";
  let depth = 0;
  const newLine = (change) => `\n${"  ".repeat((depth += change))}`;
  for (const [token] of source.matchAll(TOKEN)) {
    if (token === "{" || token === "[") result += token + newLine(1);
    else if (token === "}" || token === "]") result += newLine(-1) + token;
    else if (token === ",") result += token + newLine(0);
    else if (token === ":") result += ": ";
    else result += "{[".includes(token[0]) ? token[0] + token.at(-1) : token;
    if (depth > DEPTH_MAX) return null;
  }
  return result;
}

/** Return the arguments in a task's payload as in a Python call, such as `7, size=64`. Returns null for other bytes. */
export function formatArguments(payload) {
  if (!payload) return "";
  if (payload.length > BYTES_MAX) return null;
  try {
    const [positional, named] = JSON.parse(payload);
    if (!Array.isArray(positional) || named.constructor !== Object) return null;
  } catch {
    return null;
  }
  const parts = ["", "", ""];
  let [depth, part, previous, isHidden] = [0, 0, "", false];
  for (const [token] of payload.matchAll(TOKEN)) {
    if (token === "]" || token === "}") depth -= 1;
    const isInKeywords = depth === 2 && part === 1;
    // The keyword "django.tasks" holds the data of the Django backend.
    if (isInKeywords && "{,".includes(previous)) {
      isHidden = token === '"django.tasks"';
      if (parts[1] && !isHidden) parts[1] += ", ";
    }
    if (depth === 1 && token === ",") part += 1;
    else if (!isHidden && !(isInKeywords && token === ",")) {
      if (isInKeywords && token === ":") parts[1] += "=";
      else if (isInKeywords && "{,".includes(previous)) parts[1] += readable(token).slice(1, -1);
      else if (depth > 1) parts[part] += PYTHON.get(token) ?? readable(token);
    }
    if (token === "[" || token === "{") depth += 1;
    previous = token;
  }
  return parts.slice(0, 2).filter(Boolean).join(", ");
}

/** Return JSON with its non-ASCII characters in place of their escapes. Other bytes stay as they are. */
export function withoutEscapes(source) {
  try {
    JSON.parse(source);
    return readable(source);
  } catch {
    return source;
  }
}

const readable = (token) =>
  token.replace(/\\\\|(?:\\u(?!00[0-7])[0-9a-f]{4})+/gi, (all) => {
    const characters = JSON.parse(`"${all}"`);
    return all === "\\\\" || !characters.isWellFormed() ? all : utf8(characters);
  });
