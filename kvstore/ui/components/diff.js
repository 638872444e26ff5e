// A unified diff of two values that marks the changed lines, and the changed words inside them.

import { html, nothing } from "../lit-html.js";
import { beginning } from "../lib/bytes.js";
import { count, plural, shown } from "../lib/format.js";
import { formatJson } from "../lib/json.js";
import { decode } from "./content.js";

const CELLS_MAX = 250_000; // limits the table of `alignMiddle`; a larger middle part is marked as changed entirely
const WORDS_BYTES_MAX = 262_144; // a larger block of changed lines is not compared word by word
const CONTEXT_LINES = 3;
const LINES_MAX = 200;
const CONTEXT_BYTES = 100; // kept at each end of a long unchanged part of a line
const CHANGE_BYTES = 1000;
const WORD = /[\w\x80-\xff]+|[^]/g; // never splits a UTF-8 character

/** Return the template of the diff. `before` or `after` is null if the key did not exist. */
export function diff(key, before, after) {
  let texts = [before, after].map((value) => (value === null ? null : readable(key, value)));
  if (texts[0] === texts[1]) texts = [before, after]; // the values differ only in their formatting
  const lines = folded(compareLines(...texts.map((text) => text?.split("\n") ?? [])));
  const omitted = lines.length - LINES_MAX;
  return html`<div class="diff">
    ${lines.slice(0, LINES_MAX).map(line)}
    ${omitted > 0 ? html`<div class="gap">${count(omitted)} more lines are not shown</div>` : nothing}
  </div>`;
}

function readable(key, value) {
  const { headers, body } = decode(key, value);
  const head = headers.map(([name, text]) => `${name}: ${text}\n`).join("");
  return (head && `${head}\n`) + (formatJson(body) ?? body);
}

/** Return [same, removed, added] blocks of items that turn `a` into `b`, by their longest common subsequence. */
function align(a, b) {
  let start = 0;
  let end = 0;
  const shorter = Math.min(a.length, b.length);
  while (start < shorter && a[start] === b[start]) start++;
  while (start + end < shorter && a.at(-1 - end) === b.at(-1 - end)) end++;
  const [x, y] = [a, b].map((items) => items.slice(start, items.length - end));
  const middle = x.length && y.length && x.length * y.length <= CELLS_MAX ? alignMiddle(x, y) : [[[], x, y]];
  return [[a.slice(0, start), [], []], ...middle, [a.slice(a.length - end), [], []]];
}

function alignMiddle(a, b) {
  const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const blocks = [[[], [], []]];
  for (let i = 0, j = 0; i < a.length || j < b.length;) {
    const [, removed, added] = blocks.at(-1);
    if (a[i] === b[j]) {
      if (removed.length || added.length) blocks.push([[], [], []]);
      blocks.at(-1)[0].push(a[i++]);
      j++;
    } else if (j === b.length || (i < a.length && common[i + 1][j] >= common[i][j + 1])) removed.push(a[i++]);
    else added.push(b[j++]);
  }
  return blocks;
}

/** Return the lines of the diff as {kind, pieces}. A piece is [bytes, isChanged]. */
function compareLines(before, after) {
  const whole = (kind, lines) => lines.map((text) => ({ kind, pieces: [[text, false]] }));
  return align(before, after).flatMap(([same, removed, added]) => {
    const texts = [removed, added].map((lines) => lines.join("\n"));
    if (!removed.length || !added.length || texts[0].length + texts[1].length > WORDS_BYTES_MAX) {
      return [...whole("same", same), ...whole("removed", removed), ...whole("added", added)];
    }
    const words = align(...texts.map((text) => text.match(WORD) ?? []));
    return [...whole("same", same), ...marked("removed", words, 1), ...marked("added", words, 2)];
  });
}

/** Return the lines of one side of a word comparison. side: the index of that side in each block. */
function marked(kind, blocks, side) {
  const lines = [{ kind, pieces: [] }];
  const add = (words, isChanged) =>
    words
      .join("")
      .split("\n")
      .forEach((text, at) => {
        if (at) lines.push({ kind, pieces: [] });
        if (text) lines.at(-1).pieces.push([text, isChanged]);
      });
  for (const block of blocks) {
    add(block[0], false);
    add(block[side], true);
  }
  return lines;
}

/** Replace each run of unchanged lines that is far from any change with {skipped}. */
function folded(lines) {
  const result = [];
  lines.forEach((one, at) => {
    const near = lines.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1);
    if (near.some(({ kind }) => kind !== "same")) result.push(one);
    else if (result.at(-1)?.skipped) result.at(-1).skipped++;
    else result.push({ skipped: 1 });
  });
  return result;
}

function line({ kind, pieces, skipped }) {
  if (skipped) return html`<div class="gap">${plural(skipped, "unchanged line")}</div>`;
  const piece = ([bytes, isChanged]) => {
    const text = shown(shortened(bytes, isChanged || pieces.length === 1 ? CHANGE_BYTES : CONTEXT_BYTES), "\t");
    return !isChanged ? text : kind === "added" ? html`<ins>${text}</ins>` : html`<del>${text}</del>`;
  };
  return html`<div class="line ${kind}">${pieces.map(piece)}</div>`;
}

/** Keep `kept` bytes at each end, and put an ellipsis between them. */
function shortened(bytes, kept) {
  if (bytes.length <= 3 * kept) return bytes;
  return `${beginning(bytes, kept)} \xe2\x80\xa6 ${bytes.slice(-kept).replace(/^[\x80-\xbf]{1,3}/, "")}`;
}
