// The names that the store reserves for itself, as in kvstore/common/reserved.py.

export const INTERNAL_KEYS = "kvstore/";
export const TOPIC_KEYS = "kvstore/topics/"; // below it, "orders/ann" holds the newest message with the key "ann"
export const QUEUE_KEYS = "kvstore/tasks/"; // + a name: the key whose permissions apply to that queue
export const SUBSCRIPTION_KEYS = "kvstore/subscriptions/"; // the same for a subscription
export const GROUP_QUEUE = "kvstore/subscription/"; // + the name of a consumer group

export const isInternal = (key) => key.startsWith(INTERNAL_KEYS);

/** Return a warning if a write to this key does more than store a value, or else "". */
export function sideEffect(key) {
  if (topicOf(key) !== null) return "This key belongs to a topic. Saving it publishes a message to all subscribers.";
  return isInternal(key) ? "The store uses this key. Changing it can make subscribers skip or repeat messages." : "";
}

/** Return the consumer group that owns a queue, or null for an ordinary task queue. */
export const groupOf = (queue) => (queue.startsWith(GROUP_QUEUE) ? queue.slice(GROUP_QUEUE.length) : null);

/** Return the topic whose messages a key or prefix holds, or null. A name with a colon holds deduplication IDs. */
export function topicOf(key) {
  return key.startsWith(TOPIC_KEYS) ? (/^([^/:]+)\//.exec(key.slice(TOPIC_KEYS.length))?.[1] ?? null) : null;
}
