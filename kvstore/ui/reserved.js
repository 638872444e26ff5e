// The names that the store reserves for itself, as in kvstore/common/reserved.py.

export const INTERNAL_KEYS = "kvstore/";
export const TOPIC_KEYS = "kvstore/topics/"; // below it, "orders/ann" holds the newest message with the key "ann"
export const GROUP_QUEUE = "kvstore/subscription/"; // + the name of a consumer group

export const isInternal = (key) => key.startsWith(INTERNAL_KEYS);

/** Return the consumer group that owns a queue, or null for an ordinary task queue. */
export const groupOf = (queue) => (queue.startsWith(GROUP_QUEUE) ? queue.slice(GROUP_QUEUE.length) : null);

/** Return the topic whose messages a key or prefix holds, or null. A name with a colon holds deduplication IDs. */
export function topicOf(key) {
  return key.startsWith(TOPIC_KEYS) ? (/^([^/:]+)\//.exec(key.slice(TOPIC_KEYS.length))?.[1] ?? null) : null;
}
