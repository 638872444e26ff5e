// Indents JSON. Only the whitespace between tokens changes, so large numbers, escapes, key order and duplicate keys
// stay exactly as they are stored. JSON.parse() would change all four.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|[{}[\],:]|[^ \t\r\n{}[\],:"]+/g;
const BYTES_MAX = 131_072;
const DEPTH_MAX = 32; // the indentation grows with the square of the depth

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
