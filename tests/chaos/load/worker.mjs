// A process of the load: runs the clients it is given, answers the runner's questions, and ends when the runner does.

import { History } from "../history.mjs";
import { client, NodeWatcher, Watcher } from "./clients.mjs";
import { Relay } from "./relay.mjs";

/** Clients started in one breath, and the pause between, ms: a fleet does not come in one moment. */
const START_AT_ONCE = 10;
const START_PAUSE_MS = 50;

const clients = [];
let history = null;
let world = null;
let relay = null;

const emitters = () => clients.filter((one) => one.pending !== undefined);
const readers = () => clients.filter((one) => one.last !== undefined);

function startClient(plan) {
  const one = client(plan.roams ? { ...plan, base: relay.url } : plan, world);
  clients.push(one);
  one.start();
}

const answers = {
  async start({ plans, file, retryable, unwatched, front }) {
    history = new History(file);
    const known = new Set(retryable);
    world = {
      note: (event) => history.note(event),
      mayRetry: (reason) => known.has(reason),
      watched: (byAgent) => Object.fromEntries(Object.entries(byAgent).filter(([a]) => !unwatched.includes(a))),
    };
    relay = await Relay.start(front);
    for (const [index, plan] of plans.entries()) {
      startClient(plan);
      if (index % START_AT_ONCE === 0) await new Promise((resolve) => setTimeout(resolve, START_PAUSE_MS));
    }
    return clients.length;
  },
  /** Moves the emitter of the stream `old` to a new stream, if the emitter is in this process, and starts the readers. */
  renew({ old, stream, readers: plans }) {
    const emitter = emitters().find((one) => one.plan.s === old);
    if (!emitter) return;
    emitter.renew(stream);
    for (const plan of plans) startClient(plan);
  },
  vanish() {
    relay.vanish();
  },
  reappear() {
    relay.reappear();
  },
  /** Lets each client wait until the time `end` for what it still misses, and note what became of its requests. */
  async audit({ end }) {
    await Promise.all(clients.map((one) => one.audit?.(end).catch((error) => one.failed(`audit: ${error.stack}`))));
  },
  /** What is under way. */
  state() {
    return {
      down: clients.filter((one) => one.isDown).map((one) => one.plan.c),
      online: clients.filter((one) => one.plan.agent && one.isUp).map((one) => one.plan.agent),
      pending: emitters().reduce((sum, one) => sum + one.pending.length, 0),
      aborted: emitters()
        .filter((one) => one.isAborted)
        .map((one) => one.plan.s),
      acked: Object.fromEntries(
        emitters()
          .filter((one) => one.plan.s)
          .map((one) => [one.plan.s, one.lastSeq]),
      ),
      read: Object.fromEntries(readers().map((one) => [one.plan.c, [one.plan.s, one.last, one.done]])),
    };
  },
  /** What each node shows to those who look at it directly. */
  views() {
    return Object.fromEntries(
      clients.filter((one) => one instanceof NodeWatcher && one.isUp).map((one) => [one.plan.node, one.counts()]),
    );
  },
  /** No more new chunks. */
  quiet() {
    for (const one of emitters()) one.quiet = true;
  },
  /** What those see who watch presence through the balancer. */
  watched() {
    return Object.fromEntries(
      clients.filter((one) => one instanceof Watcher && one.isUp).map((one) => [one.plan.c, one.counts()]),
    );
  },
  finish() {
    for (const one of clients) one.end();
    history?.close();
    setTimeout(() => process.exit(0), 100);
  },
};

process.on("message", async ({ id, ask, ...more }) => {
  const answer = await answers[ask](more);
  if (process.connected) process.send({ id, answer });
});
// The runner is gone, however that came.
process.on("disconnect", () => process.exit(1));
