// The checks that Node's client is tried with. They take the tasks of ../go/main.go, and answer like it.
'use strict';
const { on } = require('node:events');
const { Etcd3 } = require('etcd3');

const task = { clients: 1, together: 1, times: 1, seconds: 60, ...JSON.parse(process.argv[2]) };
const errors = {};
let done = 0;

const checks = { read, 'watch-past': watchPast };

// read asks for all of the data in one answer.
async function read(client) {
  const { kvs, count, more } = await client.getAll().prefix(task.prefix).exec();
  if (kvs.length !== task.count || Number(count) !== task.count || more) {
    throw new Error(`${kvs.length} keys of ${count}, more: ${more}`);
  }
  kvs.forEach((pair, number) => {
    const key = task.prefix + String(number).padStart(5, '0');
    if (pair.key.toString() !== key) throw new Error(`${pair.key} where ${key} should be`);
    fits(pair);
  });
}

// watchPast catches up on all of the data, and goes on with what is written then.
async function watchPast(client) {
  const { kvs: [first] } = await client.getAll().prefix(task.prefix).sort('Create', 'Ascend').limit(1).exec();
  const watcher = await client.watch().prefix(task.prefix).startRevision(first.create_revision).create();
  watcher.on('disconnected', count); // it connects again, and says nothing else
  const seen = new Set();
  let latest = Infinity;
  for await (const [pair] of on(watcher, 'put')) {
    fits(pair);
    seen.add(pair.key.toString());
    if (seen.size === task.count && latest === Infinity) {
      const put = await client.put(first.key).value(first.value);
      latest = Number(put.header.revision);
    }
    if (Number(pair.mod_revision) >= latest) break;
  }
  await watcher.cancel();
}

// The value has to be its key again and again, cut to the size.
function fits({ key, value }) {
  if (!value.equals(Buffer.alloc(task.size, key))) throw new Error(`${key} has the wrong bytes, ${value.length} of them`);
}

function count(error) {
  errors[error] = (errors[error] || 0) + 1;
}

async function main() {
  const calls = [];
  for (let number = 0; number < task.clients; number++) {
    const client = new Etcd3({
      hosts: task.endpoints,
      grpcOptions: { 'grpc.max_receive_message_length': -1, 'grpc.use_local_subchannel_pool': 1 },
    });
    for (let call = 0; call < task.together; call++) {
      calls.push((async () => {
        for (let time = 0; time < task.times; time++) {
          await checks[task.check](client).then(() => done++, count);
        }
      })());
    }
  }
  await Promise.all(calls);
}

const began = performance.now();
const late = new Promise((resolve) => setTimeout(resolve, task.seconds * 1000, `not done after ${task.seconds} s`));
Promise.race([main(), late]).then((why) => {
  if (why) count(why);
  const seconds = (performance.now() - began) / 1000;
  process.stdout.write(JSON.stringify({ check: task.check, done, seconds, errors }) + '\n', () => process.exit());
});
