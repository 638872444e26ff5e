// What the user may change, so that views offer only those buttons. The member still checks every request.
// Keys and the names of queues are byte strings.
// Only the role root gets the buttons for quotas and for pausing a queue. A user who may read only some queues sees
// their tasks and runs, and the queues of the listed tasks.

import { readAccess } from "./api.js";
import { fromBase64, prefixEnd } from "./bytes.js";
import { QUEUE_KEYS, SUBSCRIPTION_KEYS, groupOf } from "./reserved.js";
import { update } from "./screen.js";

let permissions = { isRestricted: true, writable: [], isKnown: false };
let isRequested = false;

/** Read the permissions again when a view next needs them. */
export function expirePermissions() {
  isRequested = false;
}

async function load() {
  isRequested = true;
  const access = await readAccess().catch(() => ({})); // if the member does not say, every button is offered
  const writable = (access.writable ?? []).map((range) => [fromBase64(range.key), fromBase64(range.range_end)]);
  permissions = { isRestricted: Boolean(access.is_restricted), writable, isKnown: true };
  update();
}

export const arePermissionsKnown = () => permissions.isKnown;

/** True for the role root, and for everybody while authentication is off. */
export function mayAdminister() {
  if (!isRequested) load();
  return !permissions.isRestricted;
}

const isBelow = (key, end) => end === "\0" || key < end;

export function mayWrite(key) {
  return mayAdminister() || permissions.writable.some(([low, high]) => low <= key && isBelow(key, high));
}

/** True if the user may write every key with this prefix. */
export function mayWriteAll(prefix) {
  const end = prefixEnd(prefix);
  const covers = ([low, high]) => low <= prefix && (high === "\0" || (end !== "\0" && end <= high));
  return mayAdminister() || permissions.writable.some(covers);
}

/** True if the user may write at least one key with this prefix. */
export function mayWriteUnder(prefix) {
  return mayWrite(prefix) || permissions.writable.some(([low]) => low.startsWith(prefix));
}

export function mayChangeQueue(queue) {
  const group = groupOf(queue);
  return mayWrite(group === null ? QUEUE_KEYS + queue : SUBSCRIPTION_KEYS + group);
}

export const mayChangeSomeQueue = () => mayWriteUnder(QUEUE_KEYS);
