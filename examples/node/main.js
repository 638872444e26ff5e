// A consumer and a worker in Node.js, beside etcd's client etcd3. docs/reference/wire-conventions.md says how to run it.
//
// For each message of the topic "signups", it submits the task greet(name), runs that task as a worker, and signals the
// greeting to the workflow run that the message's header "run" names.
const { readFileSync } = require("node:fs");
const { isIP } = require("node:net");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const { loadSync } = require("@grpc/proto-loader");
const { Etcd3 } = require("etcd3");

const PAUSE_MS = 200;
const { UNAVAILABLE, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, INTERNAL, CANCELLED, NOT_FOUND, FAILED_PRECONDITION } = grpc.status;
const TRANSIENT = [UNAVAILABLE, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, INTERNAL, CANCELLED];

const definitions = loadSync("kvstore/v1/tasks.proto", {
  includeDirs: [path.join(__dirname, "../../proto")],
  longs: String, // A number would round lease ids and fencing tokens, which have 64 bits.
  enums: String,
  defaults: true,
});
const { Tasks } = grpc.loadPackageDefinition(definitions).kvstore.v1;

const endpoints = process.argv.slice(2);
const grpcOptions = { "grpc.keepalive_time_ms": 10000, "grpc.keepalive_timeout_ms": 5000, "grpc.max_reconnect_backoff_ms": 1000 };
// The names of a team begin with its own, such as "shop.signups" with TEAM=shop.
const team = process.env.TEAM ? `${process.env.TEAM}.` : "";
// CREDENTIALS names a folder of `kvstore key credentials`, whose certificate is the login. Without one, TLS is off.
const folder = process.env.CREDENTIALS;
// grpc-js sends the host as the TLS server name. Node.js refuses an address there, and every call would be retried for ever.
if (folder && endpoints.some((endpoint) => isIP(endpoint.replace(/^\[|\]?:\d+$/g, "")))) {
  throw new Error("with CREDENTIALS, give the members' host names, such as localhost:2379, and not their IP addresses");
}
const [rootCertificate, privateKey, certChain] = folder ? ["ca.crt", "tls.key", "tls.crt"].map((name) => readFileSync(path.join(folder, name))) : [];
const credentials = folder ? grpc.credentials.createSsl(rootCertificate, privateKey, certChain) : grpc.credentials.createInsecure();
const etcd = new Etcd3({ hosts: endpoints, grpcOptions, credentials: folder ? { rootCertificate, privateKey, certChain } : undefined });
const members = endpoints.map((endpoint) => new Tasks(endpoint, credentials, grpcOptions));

/** An error that no retry can cure. */
class InvalidInput extends Error {}

async function main() {
  await call("setSubscription", { subscription: { name: `${team}greeter`, pattern: `${team}signups` }, keep: true });
  await Promise.all([serve(`kvstore/subscription/${team}greeter`, consume), serve(`${team}greetings`, greet)]);
}

/** Runs the task greet(name). */
function greet({ task }) {
  const payload = parse(task.payload);
  const [args, kwargs] = Array.isArray(payload) ? payload : [];
  const isOneName = Array.isArray(args) && args.length === 1 && typeof args[0] === "string";
  if (task.name !== "greet" || !isOneName || Object.keys(kwargs ?? {}).length) {
    throw new InvalidInput('expected the task greet with the payload [["name"], {}]');
  }
  return { result: Buffer.from(JSON.stringify(`Hello, ${args[0]}`)) };
}

/** Handles a message of the topic. */
async function consume({ task, change }, signal) {
  if (!change) throw new InvalidInput("messages were pruned before they were read");
  const { body, headers } = openEnvelope(change.event.kv.value);
  if (!headers.run) throw new InvalidInput('the message has no header "run"');
  const payload = Buffer.from(JSON.stringify([[body.toString()], {}]));
  // The id comes from the message, so a repeated attempt finds the task of the first one.
  const result = await submitAndWait({ id: `greet/${task.id}`, queue: `${team}greetings`, name: "greet", payload }, signal);
  // The signal commits with the acknowledgement, so it is sent exactly once.
  return { keysTxn: { success: [{ requestSignal: { id: headers.run, name: "greeted", data: result } }] } };
}

/** Splits the stored value of a message into its body and its headers. */
function openEnvelope(value) {
  const end = value.indexOf("\n");
  const headers = end > 0 && value.toString("latin1", 0, 2) === "\0{" && parse(value.subarray(1, end));
  const isEnvelope = headers && Object.values(headers).every((text) => typeof text === "string");
  return isEnvelope ? { body: value.subarray(end + 1), headers } : { body: value, headers: {} };
}

function parse(json) {
  try {
    return JSON.parse(json);
  } catch {
    return undefined;
  }
}

/** Submits a task and returns its result. Once `signal` is aborted, it sends no further `get`. */
async function submitAndWait(task, signal) {
  const { ids } = await call("submit", { tasks: [task] });
  for (;;) {
    signal.throwIfAborted();
    const { status } = await call("get", { id: ids[0], wait: true });
    if (status.state === "DONE") return status.result;
    if (["FAILED", "CANCELLED"].includes(status.state)) throw new Error(`the task is ${status.state}: ${status.error}`);
  }
}

/** Works on a queue for ever. Its lease and its attempts outlast a connection, and end when the lease expires. */
async function serve(queue, handle) {
  for (;;) {
    const lease = etcd.lease(10).on("lost", (error) => console.log("lost the lease:", error.message));
    const worker = await lease.grant().catch(() => sleep(PAUSE_MS));
    if (!worker) continue;
    const running = new Map(); // The AbortController of each attempt, by its fencing token.
    try {
      for (;;) {
        await retry((member) => work(member, { worker, queues: [queue], capacity: 1 }, running, handle));
        await sleep(PAUSE_MS);
      }
    } catch (error) {
      if (error.code !== NOT_FOUND) throw error;
      for (const controller of running.values()) controller.abort();
      lease.release();
    }
  }
}

/** Starts and stops attempts as one stream says, until that closes. */
async function work(member, registration, running, handle) {
  const metadata = new grpc.Metadata();
  metadata.set("hasleader", "true");
  const stream = member.work(metadata);
  stream.write(registration);
  for await (const { attempts, cancelled } of stream) {
    for (const attempt of attempts) {
      if (running.has(attempt.token)) continue; // A new stream resends the attempts that are still running.
      const controller = new AbortController();
      running.set(attempt.token, controller);
      // This is not awaited, because only a loop that keeps reading notices in time that the stream has closed.
      run(attempt, handle, controller.signal).finally(() => running.delete(attempt.token));
    }
    for (const token of cancelled) running.get(token)?.abort();
  }
}

/** Completes or fails an attempt. */
async function run(attempt, handle, signal) {
  const { task: { id }, token } = attempt;
  try {
    await call("complete", { id, token, ...(await handle(attempt, signal)) });
    console.log("completed", id);
  } catch (error) {
    console.log(`failed ${id}: ${error.message}`);
    await call("fail", { id, token, error: error.message, isFinal: error instanceof InvalidInput }).catch((refusal) => {
      if (refusal.code !== FAILED_PRECONDITION) throw refusal; // That code means that the attempt is already over.
    });
  }
}

/** Repeats a request until the cluster has accepted or refused it. The request must be idempotent. */
function call(method, request) {
  return retry((member) => promisify(member[method]).call(member, request, { deadline: Date.now() + 15000 }));
}

/** Calls `action` with one member after another, for as long as it fails with a transient error. */
async function retry(action) {
  for (;;) {
    const member = members[0];
    try {
      return await action(member);
    } catch (error) {
      if (!TRANSIENT.includes(error.code)) throw error;
      if (members[0] === member) members.push(members.shift());
      await sleep(PAUSE_MS);
    }
  }
}

main();
