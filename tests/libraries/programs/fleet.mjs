// The TypeScript library's worker and client for the cases in ../lib/fleet-cases.mjs, which describes this program.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Fatal, NoDeal, Worker } from "muster-agents";

const print = (line) => void process.stdout.write(`${JSON.stringify(line)}\n`);
const failure = (error) => ({ error: error.message, no_deal: error instanceof NoDeal });
const listed = (agents) => agents.map(({ id, capability }) => ({ id, capability }));

/** `caller` is a task or a client. */
function discover(caller, capability, { min_price, max_price, min_reputation, sort_by, ...others } = {}) {
  const renamed = { minPrice: min_price, maxPrice: max_price, minReputation: min_reputation, sortBy: sort_by };
  return caller.discover(capability, { ...others, ...renamed });
}

const negotiate = async (task, target, { timeout, ...options }) =>
  task.negotiate(await targetOf(task, target), { ...options, timeoutMs: timeout && timeout * 1_000 });

async function targetOf(caller, target) {
  if (!Array.isArray(target)) return target;
  const [name, ...args] = target;
  return name === "discover" ? (await discover(caller, ...args))[0] : negotiate(caller, ...args);
}

/** These work on a task and on a client. */
const PAYMENTS = {
  refund: async (caller, id, amount, key) => (await caller.refund(id, { amount, key })).amount,
  accept: (caller, id) => caller.accept(id),
  dispute: async (caller, id, reason) => (await caller.dispute(id, reason)).status,
  withdraw_dispute: async (caller, id) => (await caller.withdrawDispute(id)).status,
};

const INSTRUCTIONS = {
  value: (_, value) => value,
  async list(task, ...instructions) {
    const results = [];
    for (const [name, ...args] of instructions) results.push((await INSTRUCTIONS[name](task, ...args)) ?? null);
    return results;
  },
  all: (task, ...scripts) => Promise.all(scripts.map((script) => run(task, script))),
  try: (task, script) =>
    run(task, script).catch((error) => {
      task.signal.throwIfAborted();
      return failure(error);
    }),
  step: (task, name, script) => task.step({ name, id: name }, () => run(task, script)),
  note: (task, note) => print({ task: task.id, note }),
  facts({ id, input, text, options, client, price, upTo, sender, messageId }) {
    const note = { input, text, options, client, price, up_to: upTo, sender, message_id: messageId };
    print({ task: id, note });
    return note;
  },
  pick: (task, field, scripts) => run(task, scripts[task.input[field]]),
  async gate({ signal }, name) {
    while (!existsSync(name)) await sleep(20, undefined, { signal });
  },
  fatal: (_, text) => Promise.reject(new Fatal(text)),
  write: (task, text) => task.write(text),
  part: (task, part) => task.part(part),
  approve: (task, prompt, to) => task.approve(prompt, { to }),
  receive: async (task, name) => (await task.receive(name)).body,
  discover: async (...args) => listed(await discover(...args)),
  async negotiate(...args) {
    const { agreementId, providerAgentId, capability, amount, numericAmount } = await negotiate(...args);
    assert.equal(numericAmount, Number(amount));
    return { agreement_id: agreementId, provider_agent_id: providerAgentId, capability, amount };
  },
  call: async (task, target, input, options) => task.call(await targetOf(task, target), input, options),
  async map(task, agent, input, capability) {
    for await (const { output } of task.map(agent, [input], { capability })) return output;
  },
  send: async (task, target, type, payload) => task.send(await targetOf(task, target), type, payload),
  publish: (task, channel, data) => task.publish(channel, data),
  send_to_peer: (caller, peer, data) => caller.sendToPeer(peer, data),
  peers: (caller, channel) => caller.peers(channel),
  reply: (task) =>
    task.sendToPeer(task.peer, { got: task.input.data, sender: task.sender, metadata: task.peerMetadata }),
  vote: (task, team, question, options, seconds) => task.vote(team, question, options, { timeoutMs: seconds * 1_000 }),
  charge: (task, amount) => task.charge(amount),
  ...PAYMENTS,
};

const run = async (task, script) => (await INSTRUCTIONS.list(task, ...script)).at(-1) ?? null;

const COMMANDS = {
  discover: INSTRUCTIONS.discover,
  run: async (client, target, ...args) => (await client.submit(await targetOf(client, target), ...args)).result(),
  send: async (client, target, type, payload, key) =>
    client.send(await targetOf(client, target), type, payload, { key }),
  balance: (client) => client.balance(),
  ...PAYMENTS,
  disputed_tasks: async (client) => (await client.disputedTasks()).map(({ id }) => id),
  analytics: (client) => client.analytics(),
  async quote(client, capability) {
    const [{ price, pricing, prices }] = await client.discover(capability);
    return [price, pricing, prices.length];
  },
  deal_status: (client, id) => client.dealStatus(id),
  withdraw_deal: (client, id) => client.withdrawDeal(id),
  benchmarks: (client, capability) => client.benchmarks(capability),
  team: async (client, name, members) => (await client.createTeam(name, members)).id,
  publish: async (client, channel, data) => (await client.publish(channel, data)).seq,
  send_to_peer: INSTRUCTIONS.send_to_peer,
  peers: INSTRUCTIONS.peers,
  async subscribe(client, channel, { gate, ...options }) {
    const subscription = await client.subscribe(channel, options);
    print({ subscribed: channel });
    if (gate) await INSTRUCTIONS.gate({}, gate);
    for await (const event of subscription) print({ event });
  },
  async watch(client, capability) {
    for await (const { type, agent } of client.watchAgents({ capability }))
      print({ watched: type, id: agent.id, price: agent.price });
  },
};

const given = JSON.parse(process.argv[2]);
if (Array.isArray(given)) {
  const client = new Client();
  for (const [name, ...args] of given)
    print({ result: (await COMMANDS[name](client, ...args).catch(failure)) ?? null });
} else {
  const worker = new Worker({ drainTimeoutMs: 1_000 });
  for (const { task: capability, on, unregister, script, deal_lifetime, ...options } of given.handlers) {
    if (deal_lifetime) options.dealLifetimeMs = deal_lifetime * 1_000;
    const handler = (task) => run(task, script ?? task.input?.script ?? []);
    if (unregister) worker.unregister(unregister);
    else if (on) worker.on(on, options, handler);
    else worker.task(capability, options, handler);
  }
  await worker.run();
}
