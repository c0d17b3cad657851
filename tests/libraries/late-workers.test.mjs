// Stored times decide races and timeouts. All tasks are parked, a rule pauses them while the node's clock moves through the
// hours, and only then do their workers see what has happened. The workers' own clocks stay behind the node's.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { setTimeout as pause } from "node:timers/promises";
import { Proxy } from "../harness/proxy.mjs";
import { Server, until } from "../harness/server.mjs";
import { Project, SHORT_GRACE } from "./lib/project.mjs";

const LANGUAGES = ["python", "typescript", "rust"];
const HOUR_MS = 3_600_000;
const LAST_HOUR = 8;

/** Each task gets the event "at N", whose body is N, at hour N. So do its children. */
const EVENT_HOURS = [1, 3, 5];
const event = (hour, ...more) => ["receive", `at ${hour}`, ...more];
const sleep = (hours) => ["sleep", hours * HOUR_MS];
const step = (name) => ["step", name, [["note", name]]];
const child = (...script) => ["call", "script", script];
/** At hour 3, this question is answered and a task with `steered` gets a message. */
const ANSWERED = ["ask", "answered"];
const expiring = (hours) => ["ask", "expiring", "default", hours * HOUR_MS];
const required = (hours) => ["askWithin", "required", hours * HOUR_MS];
const failsTwice = (...script) => [
  "try",
  [["stepWith", { name: "ship", retries: 1, backoffMs: 50 }, [...script, ["throw", "no"]]]],
];

/** In a race, the first script must win. `steps` are all that may run. */
const CASES = {
  "an event beats a later sleep": { race: [[event(3)], [sleep(4)]] },
  "a sleep beats a later event": { race: [[sleep(2)], [event(3)]] },
  "the earlier of two events wins": { race: [[event(1)], [event(3)]] },
  "the earlier of two children wins": { race: [[child(event(1))], [child(event(3))]] },
  "a failed child beats a later sleep": { race: [[["try", [child(event(1), ["fatal", "no"])]]], [sleep(2)]] },
  "a sleep beats a later child": { race: [[sleep(2)], [child(event(3))]] },
  "a map ends with its last child": { race: [[["map", [[event(3)], [event(1)]], 2, []]], [sleep(4)]] },
  "a sleep beats the last child of a map": { race: [[sleep(2)], [["map", [[event(3)], [event(1)]], 2, []]]] },
  "an answer beats a later sleep": { race: [[ANSWERED], [sleep(4)]] },
  "an event beats a later answer": { race: [[event(1)], [ANSWERED]] },
  "a question ends at its expiry, not when the node notices": { race: [[expiring(6)], [sleep(7)]] },
  "a steering message beats a later sleep": { race: [[["message"]], [sleep(4)]], steered: true },
  "a sleep beats a later steering message": { race: [[sleep(2)], [["message"]]], steered: true },
  "a timeout beats a later event": { race: [[event(5, 2 * HOUR_MS, "none")], [event(3)]] },
  "only the winner's later steps run": {
    race: [
      [event(1), step("pack"), step("ship")],
      [sleep(2), step("cancel")],
    ],
    steps: ["pack", "ship"],
  },
  "a second sleep counts from the end of the first": { race: [[sleep(2), sleep(2)], [event(5)]] },
  "an event comes between the ends of two sleeps": { race: [[event(3)], [sleep(2), sleep(2), step("late")]] },
  "a sleep after a step counts from that step": {
    race: [[event(5)], [sleep(2), step("remind"), sleep(2)]],
    steps: ["remind"],
  },
  "a branch ends with its last wait": { race: [[event(3)], [event(1), event(5), step("late")]] },
  "an inner race ends with its winner": { race: [[["race", ["a", [sleep(7)]], ["b", [event(1)]]]], [sleep(2)]] },
  "an inner race loses as a whole": {
    race: [[sleep(2)], [["race", ["a", [sleep(7)]], ["b", [event(3), step("late")]]]]],
  },
  "a backoff does not add the worker's lateness": { race: [[event(1), failsTwice()], [sleep(2)]] },
  "a backoff that parks the task does not add the worker's lateness": {
    race: [[event(1), failsTwice(["write", "A"])], [sleep(2)]],
  },
  "a new timeout ends a step of a late branch": {
    race: [
      [event(1), ["race", ["a", [["step", "slow", [["pause", HOUR_MS]]]]], ["b", [["sleep", 50]]]]],
      [["receive", "never"]],
    ],
  },
  "a branch that ends before a question expires wins": { race: [[sleep(1), step("go")], [required(2)]], steps: ["go"] },
  "a question that expires before another branch ends fails the task": {
    script: [["race", ["a", [sleep(1), sleep(2), step("late")]], ["b", [required(2)]]]],
    error: /not answered in time/,
  },
  "a wait from outside a race that could have changed the winner fails the task": {
    script: [["raceWithOutside", [event(1)], [sleep(2)]]],
    keepsSlot: true,
    getsEventsSlowly: true,
    error: /the winner is uncertain/,
  },
  "a retry keeps the times of its sleep and its event": { race: [[event(3)], [sleep(4)]], isRetried: true },
  "a retry keeps a sleep that ended before its event": { race: [[sleep(2)], [event(3)]], isRetried: true },
  "an event that came in time is received": { script: [event(3, 4 * HOUR_MS, "none")], result: 3 },
  "an event that came too late stays for the next receive": {
    script: [event(3, 2 * HOUR_MS, "none"), event(3)],
    result: ["none", 3],
  },
  "an event that came too late for one receive goes to the one beside it": {
    script: [["all", [event(3, 2 * HOUR_MS, "none")], [event(3, 4 * HOUR_MS, "none")]]],
    result: ["none", 3],
  },
};

/** The loser is written first, which is the order in which a worker looks at the branches. */
const scriptOf = ({ race, script }) => script ?? [["race", ["loser", race[1]], ["winner", race[0]]]];

describe("a worker that comes late", { timeout: 300_000 }, () => {
  const closers = [];
  const runs = [];
  let server;
  let project;

  const submit = (capability, options) => project.client.submit(capability, "", { options, tags: { all: "1" } });
  const openTasks = (capability) =>
    server.ok("GET", `/api/v1/admin/tasks?status=open&limit=100&capability=${capability}`, {
      token: server.adminToken,
    });
  const childrenEnd = (hour) =>
    until(`the children of hour ${hour} have ended`, async () =>
      (await openTasks("script")).every(({ waiting_for }) => waiting_for.includes("event")),
    );

  async function allWait() {
    const listeners = runs.filter(({ steered, keepsSlot }) => steered || keepsSlot).map(({ task }) => task.id);
    for (const capability of [...LANGUAGES, "script"])
      await until("the tasks are parked", async () =>
        (await openTasks(capability)).every(({ id, waiting_for }) => waiting_for.length > 0 || listeners.includes(id)),
      );
    for (const id of listeners)
      await until("its sleep is stored", async () => (await project.get(`/tasks/${id}/steps`)).length > 0);
  }

  async function act(hour) {
    await project.client.notify({ all: "1" }, `at ${hour}`, hour);
    for (const { task, script, steered } of hour === 3 ? runs : []) {
      if (steered) await server.ok("POST", `/api/v1/tasks/${task.id}/messages`, asClient({ content: "stop" }));
      if (JSON.stringify(script).includes(ANSWERED[1])) await task.answer((await task.questions())[0].id, "yes");
    }
    await childrenEnd(hour);
  }

  /** Reading events takes longer than the second that a race gives a branch without operations. */
  async function slowDownEvents() {
    const paths = runs.filter((run) => run.getsEventsSlowly).map(({ task }) => `/${task.id}/events`);
    const proxy = await Proxy.before(server);
    proxy.passes = (data) => !paths.some((path) => data.includes(path)) || pause(2_000, true);
    closers.push(() => proxy.end());
    await project.useUrl(proxy.url);
  }

  const asClient = (body) => ({ key: project.env.MUSTER_CLIENT_KEY, body });

  before(async () => {
    server = await Server.start({ set: [...SHORT_GRACE.set, "drills.enabled=true"] });
    project = await Project.open({ after: (close) => closers.push(close) }, server, "rust");
    const start = (language) => project.worker({ language, capability: language, slots: 100, drainMs: 0 });
    await project.worker({ slots: 100 });
    const workers = await Promise.all(LANGUAGES.map(start));
    for (const language of LANGUAGES)
      for (const [name, given] of Object.entries(CASES))
        runs.push({ ...given, name, language, script: scriptOf(given) });
    await Promise.all(runs.map(async (run) => (run.task = await submit(run.language, run.script))));
    await allWait();

    // A task that listens for messages keeps its slot, so its worker has to go away.
    for (const capability of LANGUAGES) await project.client.rule(capability, { match: { capability }, running: 0 });
    await Promise.all(workers.map((worker) => worker.kill("SIGTERM")));
    for (const { task } of runs.filter(({ isRetried }) => isRetried)) await task.cancel();
    for (const run of runs.filter(({ isRetried }) => isRetried)) run.task = await run.task.retry();
    let now = 0;
    for (const hour of [...EVENT_HOURS, LAST_HOUR]) {
      await server.advanceClock((hour - now) * HOUR_MS);
      now = hour;
      if (hour < LAST_HOUR) await act(hour);
    }
    await slowDownEvents();
    await Promise.all(LANGUAGES.map(start));
    for (const capability of LANGUAGES) await project.client.deleteRule(capability);
  });

  after(async () => {
    await Promise.all(closers.map((close) => close()));
    await server.end();
  });

  for (const name of Object.keys(CASES))
    test(name, async () => {
      for (const { task, language, race, result, error, steps = [] } of runs.filter((run) => run.name === name)) {
        if (error) {
          await assert.rejects(task.result(), error, language);
          assert.deepEqual(project.notes(task), steps, language);
          continue;
        }
        const output = await task.result();
        assert.deepEqual([race ? output[0] : output, project.notes(task)], [result ?? "winner", steps], language);
      }
    });
});
