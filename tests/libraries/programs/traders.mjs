// Runs the TypeScript workers of generated markets. ../../scenarios/owners/hosts.mjs describes this program.

import { createInterface } from "node:readline";
import { Fatal, NoDeal, Worker } from "muster-agents";

function say({ worker }, type, fields) {
  process.stdout.write(`${JSON.stringify({ worker, type, ...fields })}\n`);
}

async function buy(settings, task, op) {
  const options = { ...op.options };
  if (op.discovers) {
    const seller = (await task.discover(options.capability)).find(({ id }) => id === op.to);
    if (!seller) return say(settings, "unlisted", { op: op.id });
    options.price = seller.price ?? seller.base_price;
  }

  let deal;
  if (op.haggling) {
    deal = await task.negotiate(op.to, { ...op.haggling, capability: options.capability });
    delete options.capability;
  }

  say(settings, "priced", { op: op.id, price: deal?.amount ?? options.price });
  return task.call(deal ?? op.to, op.input, options);
}

const OPERATIONS = {
  jot({ secret }, task, op) {
    console.warn(secret);
    return task.step(op.id, () => secret);
  },
  write: (_, task, op) => task.write(op.id),
  wait: (_, task) => task.receive("go"),
  ask: ({ secret }, task) => task.ask(secret, { to: "provider" }),
  charge: (_, task, op) => task.charge(op.amount),
  subtask: ({ chore, secret }, task, op) => task.call(chore, { ...op.input, secret }),
  cleanup: ({ chore, secret }, task, op) => task.defer(chore, { ...op.input, secret }),
  order: buy,
  send: (_, task, op) => task.send(op.to, "note", { op: op.id }),
  vote: (_, task, op) => task.vote(op.team, op.id, ["yes", "no"], { timeoutMs: 86_400_000, quorum: 0 }),
  fail: () => Promise.reject(new Fatal("planned")),
};

async function work(settings, task) {
  say(settings, "started", { op: task.input.op, task: task.id });
  for (const op of task.input.body) {
    say(settings, "begun", { op: op.id });
    try {
      await OPERATIONS[op.kind](settings, task, op);
      say(settings, "returned", { op: op.id });
    } catch (error) {
      task.signal.throwIfAborted();
      if (!op.isCaught) throw error;
      const code = error instanceof NoDeal ? "no_deal" : error.code;
      say(settings, "raised", { op: op.id, code, message: error.message });
    }
  }
  say(settings, "finished", { op: task.input.op });
  return task.input.secret ?? "done";
}

function trigger(settings, type, task) {
  if (type === "offer") throw new Fatal("planned");
  if (type === "note") say(settings, "received", { op: task.input.op });
  return "yes";
}

function createWorker(settings) {
  const { url, key, seed, strict, handlers, triggers, unregister } = settings;
  const worker = new Worker({ url, key, signingKey: seed, strict, drainTimeoutMs: 1_000 });
  for (const [capability, options] of Object.entries(handlers)) {
    worker.task(capability, options, (task) => work(settings, task));
  }
  for (const type of triggers) worker.on(type, (task) => trigger(settings, type, task));
  if (unregister.length > 0) worker.unregister(...unregister);
  return worker;
}

const running = new Map();
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  if ("stop" in command) {
    running.get(command.stop).stop();
    continue;
  }

  const worker = createWorker(command);
  running.set(command.worker, worker);
  worker.serve().then(
    () => say(command, "ended"),
    ({ message }) => say(command, "ended", { message }),
  );
}
// The run has ended, and its workers would otherwise wait for their nodes for ever.
process.exit();
