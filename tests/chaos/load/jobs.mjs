// Clients that make and run whole tasks. A *job* is a queued task, which a worker of the TypeScript library answers word by word.
// ../jobs.mjs describes what they note.

import { Client } from "./client.mjs";
import { later, Maker } from "./maker.mjs";
import { each, range } from "./many.mjs";

export const JOB_CAPABILITY = "count";
const WORDS = range(5).map((n) => `${n + 1} `);
const WORD_MS = 500;
/** The progress reports of one task, and the pause between them, ms. */
const REPORTS = 50;
const REPORT_MS = 100;

class JobWorker extends Client {
  async start() {
    // Runs without jobs do not need the library to be built.
    const { Worker } = await import("muster-agents");
    this.worker = new Worker({ url: this.plan.base, key: this.plan.key, drainTimeoutMs: 0 });
    this.worker.task(JOB_CAPABILITY, { slots: 50 }, (task) => this.#answer(task));
    await this.worker.serve().catch((error) => this.failed(`the worker ended: ${error.stack}`));
  }

  async #answer(task) {
    for (const word of WORDS) {
      await task.step(`word ${word}`, async () => {
        await later(WORD_MS);
        this.note({ e: "worked", id: task.id, attempt: task.attempt });
        await task.write(word);
      });
    }
    this.note({ e: "worked", id: task.id, attempt: task.attempt });
  }

  end() {
    this.ended = true;
    this.worker?.stop();
  }
}

/** Submits each job as the only turn of a conversation, whose stored answer the audit reads. */
class Submitter extends Maker {
  #jobs = [];

  async make({ n }) {
    const since = Date.now();
    const turns = `/api/v1/conversations/job-${n}/turns`;
    const body = { message: "count", capability: JOB_CAPABILITY };
    const { status, data, text } = await this.rest("POST", turns, this.plan.key, body, {
      "idempotency-key": `job-${n}`,
    });
    if (status >= 300) {
      this.failed(`job ${n}: ${status} ${text}`);
      return;
    }
    this.note({ e: "job", id: data.id, since, answer: WORDS.join("") });
    this.#jobs.push({ id: data.id, turns });
  }

  /** Notes the outcome of each job, once that has ended or the time is up. */
  async audit(end) {
    const { key } = this.plan;
    const isFinal = ({ data }) => !["pending", "in_progress"].includes(data.status);
    await each(this.#jobs, async ({ id, turns }) => {
      const { status, data: task } = await this.poll(`/api/v1/tasks/${id}`, key, isFinal, end);
      if (status === 404) return;
      const [turn] = (await this.rest("GET", turns, key)).data;
      const texts = (turn?.parts ?? []).filter((part) => part.type === "text").map((part) => part.text);
      this.note({
        e: "outcome",
        id,
        status: task.status,
        error: task.error?.type,
        attempt: task.attempt,
        answer: texts.join(""),
      });
    });
  }
}

/** A provider that reports each task's progress in steps of 2% on `task:<id>`, and then completes the task there. */
class Reporter extends Maker {
  start() {
    this.connect("/socket", `messages:${this.plan.provider}`);
    super.start();
  }

  async make({ n }) {
    const body = { provider_agent_id: this.plan.provider, capability: "code", input: {} };
    const made = await this.rest("POST", "/api/v1/tasks", this.plan.clientKey, body, {
      "idempotency-key": `report-${n}`,
    });
    if (made.status >= 300) {
      this.failed(`task ${n}: ${made.status} ${made.text}`);
      return;
    }

    const { id } = made.data;
    const channel = this.socket.channel(`task:${id}`);
    if ((await replyTo(channel.join())) === "ok") {
      for (const report of range(REPORTS)) {
        if (channel.state === "joined") channel.push("progress", { percent: ((report + 1) * 100) / REPORTS });
        await later(REPORT_MS);
      }
      this.note({ e: "ending", id, reply: await replyTo(channel.push("complete", { result: "done" })) });
    }
    channel.leave();
  }
}

/** "ok", "timeout", or the reason of the refusal. */
function replyTo(push) {
  return new Promise((resolve) => {
    push
      .receive("ok", () => resolve("ok"))
      .receive("error", ({ reason }) => resolve(reason))
      .receive("timeout", () => resolve("timeout"));
  });
}

export const JOBS = { "job-worker": JobWorker, submitter: Submitter, reporter: Reporter };
