// Starting a worker costs more than most cases do, so those that only give it tasks take turns with one.

import { readdir, rm } from "node:fs/promises";
import { after } from "node:test";

/** Removes the rules of the test before, and lets the instruction `once` run again under each name. */
async function reset({ client, home }) {
  for (const { name } of await client.rules()) await client.deleteRule(name);
  for (const name of await readdir(home.folder)) if (name.startsWith("once-")) await rm(home.file(name));
}

/**
 * For the tests around it. Returns a function that gives a test a project whose one worker has these settings, once the
 * test before has ended. The project keeps the tasks, conversations and schedules of earlier tests, so a test must give
 * its own other names or another end user. It may leave behind no running task and no second worker.
 */
export function sharedWorkers(open, language) {
  const closers = [];
  after(() => Promise.all(closers.map((close) => close())));
  /** For each worker's settings, a promise of the project that the last test in its line leaves. */
  const lines = new Map();

  async function start(settings) {
    const project = await open({ after: (close) => closers.push(close) }, language);
    await project.worker(settings);
    return project;
  }

  return async (t, settings = {}) => {
    const key = JSON.stringify(settings);
    const opening = Promise.resolve(lines.get(key)).then((left) => left ?? start(settings));
    const ended = new Promise((resolve) =>
      t.after(async () => {
        const project = await opening.catch(() => undefined);
        if (!t.passed) project?.showErrors(t);
        // What a failed test leaves behind must not fail the next.
        resolve(t.passed ? project : undefined);
      }),
    );
    lines.set(key, ended);
    const project = await opening;
    await reset(project);
    return Object.assign(project, { t });
  };
}
