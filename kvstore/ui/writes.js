// Writes. The footer shows the kvctl command of a write only after the write has succeeded.

import { call, keyValue } from "./api.js";
import { toBase64 } from "./bytes.js";
import { kvctlPut, kvctlTxn, record } from "./commands.js";
import { id } from "./format.js";
import { attempt } from "./screen.js";

/** Send a request and then reload the view's data. A failure is shown to the user. */
export function perform(path, request, command, reload) {
  return attempt(async () => {
    await call(path, request);
    record(command);
    await reload();
  });
}

/**
 * Write a key, or delete it if `value` is null, unless the key has changed since `base` was read.
 * base: the key as the user last saw it, or null if it did not exist.
 * lease: a lease ID, "0" for no lease, or undefined to keep the key's lease.
 * Returns {succeeded, current}. After a conflict, `current` is the key as it is now, or null if it does not exist.
 */
export async function compareAndSwap(key, base, value, lease = undefined) {
  const name = toBase64(key);
  const compare = base ? { target: "MOD", mod_revision: base.mod_revision } : { target: "VERSION", version: "0" };
  const condition = base ? ["mod", base.mod_revision] : ["version", 0];
  const [operation, command] =
    value === null
      ? [{ request_delete_range: { key: name } }, kvctlTxn(condition, key, "del", key)]
      : put(condition, key, value, base ? lease : (lease ?? "0"));
  const { succeeded = false, responses } = await call("kv/txn", {
    compare: [{ result: "EQUAL", key: name, ...compare }],
    success: [operation],
    failure: [{ request_range: { key: name } }],
  });
  if (succeeded) record(command);
  const [current] = responses[0].response_range?.kvs ?? [];
  return { succeeded, current: current ? keyValue(current) : null };
}

function put(condition, key, value, lease) {
  const keepsLease = lease === undefined;
  const request = { key: toBase64(key), value: toBase64(value), ...(keepsLease ? { ignore_lease: true } : { lease }) };
  const options = keepsLease ? ["--ignore-lease"] : lease === "0" ? [] : [`--lease=${id(lease)}`];
  return [{ request_put: request }, kvctlPut(condition, key, value, options)];
}
