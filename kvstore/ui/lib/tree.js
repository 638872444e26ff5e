// Reads the keys as a tree split at "/", one level at a time. The contents of large folders are skipped, not read.

import { call, range, readableParts } from "./api.js";
import { array, prefixEnd, toBase64, utf8, wanted } from "./bytes.js";

const PAGE = 100;
const SCAN = 10_000; // the most keys in one request
const SMALL = 200; // reading a folder with this many keys is cheaper than another request
const PROBE = 1000; // keys that are read to find out whether the folders are small

/**
 * Read the next page of a folder's rows, each {path, isFolder}. Returns the start of the next page, or null at the end.
 * begins: a prefix of the names in the folder. add: called with each row as soon as it is known.
 */
export async function readLevel({ folder, begins = "", from = folder + begins, at, signal }, add) {
  const end = prefixEnd(folder + begins);
  let last = null;
  let limit = PAGE;
  let isProbed = false;
  for (let rows = 0; rows < PAGE;) {
    const before = rows;
    const { kvs, more } = await range(from, end, { at, limit, keysOnly: true, signal });
    for (const { key } of kvs) {
      const slash = key.indexOf("/", folder.length);
      const path = slash < 0 ? key : key.slice(0, slash + 1);
      if (path === last?.path) continue;
      if (rows === PAGE) return path;
      last = { path, isFolder: slash >= 0, count: null };
      rows++;
      add(last);
    }
    if (!more) return null;
    from = last.isFolder ? prefixEnd(last.path) : `${last.path}\0`;
    // Small folders are read whole, many per request. The contents of large folders are skipped.
    const each = kvs.length / (rows - before);
    const areSmall = rows - before > 1 && each <= SMALL;
    limit = areSmall ? Math.min(SCAN, Math.ceil(each * (PAGE - rows + 1))) : isProbed ? PAGE : PROBE;
    isProbed = true;
  }
  return from;
}

/** Fill in the number of readable keys in each folder. This fails for a compacted revision. */
export async function countFolders(rows, at, signal) {
  const folders = rows.filter((row) => row.isFolder && row.count === null);
  const { revision = 0 } = at ?? {};
  const parts = [];
  for (const row of folders) {
    for (const [key, end] of await readableParts(row.path, prefixEnd(row.path))) parts.push({ row, key, end });
  }
  const counts = new Map();
  for (let first = 0; first < parts.length; first += PAGE) {
    const some = parts.slice(first, first + PAGE);
    const success = some.map(({ key, end }) => ({
      request_range: { key: toBase64(key), range_end: toBase64(end), revision, count_only: true },
    }));
    const { responses } = await call("kv/txn", { success }, signal);
    some.forEach(({ row }, number) => {
      counts.set(row, (counts.get(row) ?? 0) + Number(responses[number].response_range.count ?? 0));
    });
  }
  for (const [row, keys] of counts) row.count = String(keys);
}

/** Find the keys below a folder that contain a text in any case, or its escapes. Yields {found, looked} for each page. */
export async function* search(folder, typed, at, signal) {
  const end = prefixEnd(folder);
  const [small, bytes] = [lower(utf8(typed)), wanted(typed)];
  const isMatch = (name) => name.includes(bytes) || lower(name).includes(small);
  let looked = 0;
  for (let from = folder, more = true; more;) {
    const response = await range(from, end, { at, limit: SCAN, keysOnly: true, signal });
    const keys = response.kvs.map(({ key }) => key);
    looked += keys.length;
    yield { found: keys.filter((key) => isMatch(key.slice(folder.length))), looked };
    more = response.more;
    from = `${keys.at(-1)}\0`;
  }
}

const decoder = new TextDecoder();
const lower = (bytes) => (/[\x80-\xff]/.test(bytes) ? decoder.decode(array(bytes)) : bytes).toLowerCase();
