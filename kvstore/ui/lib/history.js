// Reads the history of the readable keys in a set of ranges. A range is [key, end]; an empty end means a single key.

import { stream } from "./api.js";
import { prefixEnd, toBase64 } from "./bytes.js";
import { INTERNAL_KEYS, isInternal } from "./reserved.js";

/** True if a prefix covers both the store's internal keys and other keys. */
export const spansInternal = (prefix) => INTERNAL_KEYS.startsWith(prefix) && !isInternal(prefix);

/** Return the ranges of the keys with a prefix. Leaving out the internal keys splits the range in two. */
export function rangesOf(prefix, withInternal = false) {
  const [key, end] = [prefix || "\0", prefixEnd(prefix)];
  if (withInternal || !spansInternal(prefix)) return [[key, end]];
  return [
    [key, INTERNAL_KEYS],
    [prefixEnd(INTERNAL_KEYS), end],
  ];
}

export const encodeRange = ([key, end]) => ({
  key: toBase64(key),
  range_end: toBase64(end),
  only_readable: end !== "",
});

/** Return {changes, revision}: the first `request.limit` changes in the ranges, and the newest revision searched. */
export async function readChanges(ranges, request, signal) {
  const found = [];
  let revision;
  for (const range of ranges) {
    const bounded = { ...request, ...encodeRange(range), ...(revision ? { to_revision: revision } : {}) };
    for await (const { changes = [], last_revision: last } of stream("history/read", bounded, signal)) {
      found.push(...changes);
      revision ??= last;
    }
  }
  const revisionOf = (change) => BigInt(change.event.kv.mod_revision);
  found.sort((a, b) => Number(revisionOf(a) - revisionOf(b)) || (a.sub ?? 0) - (b.sub ?? 0));
  if (request.backwards) found.reverse();
  return { changes: found.slice(0, request.limit), revision };
}

/** Return {differences, more} for the first `request.limit` keys that differ, starting at the key `from`. */
export async function readDifferences(ranges, from, request, signal) {
  const found = [];
  for (const [key, end] of ranges) {
    if (end > "\0" && from >= end) continue;
    const limit = request.limit - found.length;
    if (!limit) return { differences: found, more: true };
    const bounded = { ...request, ...encodeRange([from > key ? from : key, end]), limit };
    for await (const { differences = [], more = false } of stream("history/diff", bounded, signal)) {
      found.push(...differences);
      if (more) return { differences: found, more };
    }
  }
  return { differences: found, more: false };
}

/** Throw an Error unless each of these parameters of a URL is a revision, or is not given. */
export function checkRevisions(...parameters) {
  if (!parameters.every((one = "0") => /^\d+$/.test(one))) throw new Error("A revision is a whole number.");
}
