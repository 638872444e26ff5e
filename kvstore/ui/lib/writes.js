// All writes of the web UI. The footer shows the kvctl command of a write only after the write has succeeded.

import { call, isOutage, isOutcomeUnknown, keyValue } from "./api.js";
import { toBase64 } from "./bytes.js";
import { kvctlPut, kvctlTxn, record } from "./commands.js";
import { id } from "./format.js";

const PAUSES_MS = [100, 1000, 2000]; // before each repetition; together they outlast an election

let unconfirmed = null; // {text, key}: the last write whose outcome is unknown, and its idempotency key

/** The error of a write that may have been applied. */
export class Unconfirmed extends Error {
  constructor(cause) {
    const reason = isOutage(cause) ? "" : ` ${cause.message}`; // an outage has its own banner, which ends with it
    super(`The change was not confirmed, and may have been made. It is safe to repeat.${reason}`);
  }
}

/** Send a write. It is repeated during a short outage, and by the user after a long one, but applied only once. */
export async function write(path, request) {
  const text = JSON.stringify([path, request]);
  const key = unconfirmed?.text === text ? unconfirmed.key : crypto.getRandomValues(new Uint32Array(4)).join("-");
  unconfirmed = null;
  for (let tries = 0; ; tries++) {
    try {
      return await call(path, request, undefined, { "idempotency-key": key });
    } catch (error) {
      if (!isOutcomeUnknown(error)) throw error;
      if (!isOutage(error) || tries === PAUSES_MS.length) {
        unconfirmed = { text, key };
        throw new Unconfirmed(error);
      }
    }
    await new Promise((done) => setTimeout(done, PAUSES_MS[tries]));
  }
}

/** Send a write and then reload the view's data. */
export async function perform(path, request, command, reload) {
  await write(path, request);
  record(command);
  await reload();
}

/**
 * Change a key in one transaction, unless it has changed since `base` was read.
 * base: the key as the user last saw it, or null if it did not exist.
 * change: {value, lease, ttl}. An undefined field stays unchanged. A null value deletes the key, the lease "0"
 *   detaches it from its lease, and a TTL of 0 milliseconds makes it permanent.
 * Returns {succeeded, revision, current}. After a conflict, `current` is the key as it is now, or null if it is gone.
 */
export async function compareAndSwap(key, base, { value, lease = base ? undefined : "0", ttl = base ? undefined : 0 }) {
  const name = toBase64(key);
  const compare = base ? { target: "MOD", mod_revision: base.mod_revision } : { target: "VERSION", version: "0" };
  const [operation, command] = operationOf(base ? ["mod", base.mod_revision] : ["version", 0], key, value, lease, ttl);
  const request = {
    compare: [{ result: "EQUAL", key: name, ...compare }],
    success: [operation],
    failure: [{ request_range: { key: name } }],
  };
  const { header, succeeded = false, responses } = await write("keys/txn", request);
  if (succeeded) record(command);
  const [current] = responses[0].response_range?.kvs ?? [];
  return { succeeded, revision: header.revision, current: current ? keyValue(current) : null };
}

/** Return an operation of a transaction, and the equivalent command. */
function operationOf(condition, key, value, lease, ttl) {
  const request = { key: toBase64(key), ttl_ms: ttl || undefined };
  const seconds = `${ttl / 1000}s`;
  if (value === null) return [{ request_delete_range: request }, kvctlTxn(condition, key, "del", key)];
  if (value === undefined) {
    const words = ttl ? ["expire", key, seconds] : ["expire --persist", key];
    return [{ request_expire: { ...request, persist: !ttl } }, kvctlTxn(condition, key, ...words)];
  }
  Object.assign(request, { value: toBase64(value), lease, ignore_lease: lease === undefined });
  if (ttl === undefined) request.keep_ttl = true;
  const options = [
    ...(ttl === undefined ? ["--keep-ttl"] : ttl ? [`--ttl=${seconds}`] : []),
    ...(lease === undefined ? ["--ignore-lease"] : lease === "0" ? [] : [`--lease=${id(lease)}`]),
  ];
  return [{ request_put: request }, kvctlPut(condition, key, value, options)];
}
