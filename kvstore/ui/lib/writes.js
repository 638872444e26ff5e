// All writes of the web UI. The footer shows the kvctl command of a write only after the write has succeeded.

import { call, isOutcomeUnknown, keyValue } from "./api.js";
import { toBase64 } from "./bytes.js";
import { kvctlPut, kvctlTxn, record } from "./commands.js";
import { id } from "./format.js";
import { attempt } from "./screen.js";

let unconfirmed = null; // {text, key}: the last write and its idempotency key, until the member has responded

/** Send a write. If its response is lost, the user's retry reuses the idempotency key, so it is applied once. */
export async function write(path, request) {
  const text = JSON.stringify([path, request]);
  if (unconfirmed?.text !== text) unconfirmed = { text, key: crypto.getRandomValues(new Uint32Array(4)).join("-") };
  try {
    const response = await call(path, request, undefined, { "idempotency-key": unconfirmed.key });
    unconfirmed = null;
    return response;
  } catch (error) {
    if (!isOutcomeUnknown(error)) unconfirmed = null;
    throw error;
  }
}

/** Send a write and then reload the view's data. A failure is shown to the user. */
export function perform(path, request, command, reload) {
  return attempt(async () => {
    await write(path, request);
    record(command);
    await reload();
  });
}

/**
 * Change a key in one transaction, unless it has changed since `base` was read.
 * base: the key as the user last saw it, or null if it did not exist.
 * change: {value, lease, ttl}. An undefined field stays unchanged. A null value deletes the key, the lease "0"
 *   detaches it from its lease, and a TTL of 0 milliseconds makes it permanent.
 * Returns {succeeded, current}. After a conflict, `current` is the key as it is now, or null if it does not exist.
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
  const { succeeded = false, responses } = await write("keys/txn", request);
  if (succeeded) record(command);
  const [current] = responses[0].response_range?.kvs ?? [];
  return { succeeded, current: current ? keyValue(current) : null };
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
