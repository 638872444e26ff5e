// Displays values: JSON with indentation, and a topic's messages with their headers.
// JSON is indented up to 128 KiB, and large numbers keep all their digits.

import { html, nothing } from "../lit-html.js";
import { beginning, escaped, fromUtf8, text, utf8 } from "../lib/bytes.js";
import { tell } from "../lib/dialog.js";
import { shown, size } from "../lib/format.js";
import { formatJson } from "../lib/json.js";
import { topicOf } from "../lib/reserved.js";

const PREVIEW_BYTES = 300;
const BLOCK_BYTES = 4096;

/** Split a value into {headers, body}, as `decode` in kvstore/common/queues/topics.py does. headers: [name, value] pairs. */
export function decode(key, value) {
  const plain = { headers: [], body: value };
  const end = value.indexOf("\n");
  if (topicOf(key) === null || !value.startsWith("\0{") || end < 0) return plain;
  try {
    const headers = Object.entries(JSON.parse(fromUtf8(value.slice(1, end))));
    if (headers.some(([, one]) => typeof one !== "string")) return plain;
    return { headers: headers.map((pair) => pair.map(utf8)), body: value.slice(end + 1) };
  } catch {
    return plain;
  }
}

export function headerList(headers) {
  if (!headers.length) return nothing;
  const header = ([name, value]) =>
    html`<div>
      <dt>${shown(name)}</dt>
      <dd>${shown(beginning(value, PREVIEW_BYTES))}${rest(value)}</dd>
    </div>`;
  return html`<dl class="headers" aria-label="Message headers">${headers.map(header)}</dl>`;
}

/** The start of a value, for a table cell. JSON is shown on one line. */
export function preview(key, value) {
  const { headers, body } = decode(key, value);
  if (!body) return html`${headerList(headers)}<i>empty</i>`;
  const compact = formatJson(body)?.replace(/\n */g, " ") ?? body;
  const start = shown(beginning(compact, PREVIEW_BYTES), "\n\t");
  return html`${headerList(headers)}<span class="text">${start}</span>${rest(compact, body)}`;
}

/** The start of a value in a box. */
export function block(value) {
  const formatted = formatJson(value) ?? value;
  return html`<pre class="value">${shown(beginning(formatted, BLOCK_BYTES), "\n\t")}</pre>
    ${formatted.length > BLOCK_BYTES ? html`<p>${showAll(value)}</p>` : nothing}`;
}

/** All of a long value, as one text node, because an element for each escape would take too long. */
export const wholeText = (bytes) => text(bytes) ?? escaped(bytes, "\n\t");

function rest(displayed, stored = displayed) {
  return displayed.length > PREVIEW_BYTES ? html` … ${showAll(stored)}` : nothing;
}

function showAll(value) {
  const show = () => tell(html`<pre class="value" tabindex="0">${wholeText(formatJson(value) ?? value)}</pre>`);
  return html`<button type="button" @click=${show}>Show all ${size(value.length)}</button>`;
}
