// Helpers for the cases that stop, hang and replace workers. They wait for gates and probes, not for a length of time.

import { writeFile } from "node:fs/promises";
import { freePort, until } from "../../harness/server.mjs";

/** Longer than any case may take, so a case fails if it has to wait for this time. */
export const NEVER_MS = 3_600_000;
export const HANG = ["pause", NEVER_MS];
export const BEGAN = ["note", "began"];
/** A worker without a free slot parks a waiting task at once. */
export const ONE_SLOT = { slots: 1 };
export const PROBE_ON_LOOPBACK = { MUSTER_PROBE_HOST: "127.0.0.1" };

export const step = (name, ...script) => ["step", name, script];

/** Releases the instructions `gate`, `blockUntil` and `slowUnwind` that wait for this name. */
export const openGate = (project, name) => writeFile(project.home.file(`gate-${name}`), "");

/** What one worker has noted about a task. */
export const notesOn = (worker, { id }) => worker.lines.filter(({ task }) => task === id).map(({ note }) => note);

/** Submits a script, and waits until it has noted "began". */
export async function begin(project, script, fields) {
  const task = await project.submit(script, fields);
  await project.noted(task, "began");
  return task;
}

/** Submits a script that then waits, and wakes the task once it is parked. */
export async function replayed(project, script) {
  const task = await project.submit([...script, ["receive", "go"]]);
  await project.parked(task);
  await task.notify("go");
  return task;
}

/** Starts a worker that answers probes at its `probePort`. */
export async function probedWorker(project, settings) {
  const probePort = await freePort();
  return Object.assign(
    await project.worker({ probePort, ...settings, env: { ...PROBE_ON_LOOPBACK, ...settings.env } }),
    { probePort },
  );
}

/** Waits until the worker's /ready and /live have these HTTP statuses. */
export function probesShow({ probePort }, { ready, live }) {
  async function statusOf(path) {
    const response = await fetch(`http://127.0.0.1:${probePort}/${path}`, { headers: { connection: "close" } });
    await response.text();
    return response.status;
  }
  const matches = async () => (await statusOf("ready")) === ready && (await statusOf("live")) === live;
  return until(`/ready is ${ready} and /live is ${live}`, matches, 90_000, 500);
}

/** Sends SIGTERM to a busy worker from `probedWorker`, and waits until it has begun to drain. */
export function beginDrain(worker) {
  worker.kill("SIGTERM");
  return probesShow(worker, { ready: 503, live: 200 });
}
