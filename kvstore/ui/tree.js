// The keys as a tree by "/", one level at a time. What lies below a large folder is skipped, not read.

import { call, range } from "./api.js";
import { prefixEnd, toBase64 } from "./bytes.js";

const PAGE = 100;
const SCAN = 10_000; // names that are asked for at most
const SMALL = 200; // names in a folder that cost less than another request
const PROBE = 1000; // names that show whether the folders are small

/**
 * The next rows of a folder: {path, isFolder}. Returns where the next page begins, or null at the end.
 * begins: how their names begin. add: gets each row as soon as it is known.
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
    // Small folders are read with all that is in them, many at a time. What lies in large ones is skipped.
    const each = kvs.length / (rows - before);
    const areSmall = rows - before > 1 && each <= SMALL;
    limit = areSmall ? Math.min(SCAN, Math.ceil(each * (PAGE - rows + 1))) : isProbed ? PAGE : PROBE;
    isProbed = true;
  }
  return from;
}

/** Fills in how many keys the folders have; not for a state that is compacted. */
export async function countFolders(rows, at, signal) {
  const folders = rows.filter((row) => row.isFolder && row.count === null);
  const { revision = 0 } = at ?? {};
  for (let first = 0; first < folders.length; first += PAGE) {
    const some = folders.slice(first, first + PAGE);
    const success = some.map(({ path }) => ({
      request_range: { key: toBase64(path), range_end: toBase64(prefixEnd(path)), revision, count_only: true },
    }));
    const { responses } = await call("kv/txn", { success }, signal);
    some.forEach((row, number) => (row.count = responses[number].response_range.count ?? "0"));
  }
}

/** All keys below the folder whose names have the text in them: yields {found, looked} for every so many names. */
export async function* search(folder, wanted, at, signal) {
  const end = prefixEnd(folder);
  const small = lower(wanted);
  let looked = 0;
  for (let from = folder, more = true; more;) {
    const answer = await range(from, end, { at, limit: SCAN, keysOnly: true, signal });
    const keys = answer.kvs.map(({ key }) => key);
    looked += keys.length;
    yield { found: keys.filter((key) => lower(key.slice(folder.length)).includes(small)), looked };
    more = answer.more;
    from = `${keys.at(-1)}\0`;
  }
}

/** Only of a to z: the other characters here are bytes. */
const lower = (bytes) => bytes.replace(/[A-Z]+/g, (letters) => letters.toLowerCase());
