// Steps with undos, as a worker without a library runs them.

import { act } from "./conversations.mjs";
import { record } from "./step-records.mjs";

export const UNDO = "undo";

/**
 * Connects a worker for the fleet's tasks and one for their undos. `at(n)` gives the request options of the n-th party,
 * which lets a cluster's test put each party on another node.
 */
export async function sagaOf(fleet, { records = { reports_stops: true }, at = () => ({}) } = {}) {
  const agent = await fleet.agent({ capabilities: [fleet.capability, UNDO] });
  const worker = await fleet.worker({ agent, capabilities: [fleet.capability], records, slots: 3, ...at(0) });
  const undoer = await fleet.worker({ agent, capabilities: [UNDO], slots: 3, ...at(1) });
  const post = ({ task, attempt }, path, body) =>
    fleet.ok(agent, `POST /${task.id}/${path}`, { attempt, ...body }, at(2));

  /** Stores a step as running, and registers its undo. */
  async function begin(claim, number, name) {
    const running = record(number, name, { status: "running", order: undefined });
    await post(claim, "renew", { records: [running] });
    await post(claim, "undos", { step: running.key, key: `key of ${name}`, capability: UNDO });
  }

  const finish = (claim, number, name) =>
    post(claim, "renew", { records: [record(number, name, { revision: number + 100, result: name })] });

  return {
    fleet,
    agent,
    worker,
    undoer,
    post,
    begin,
    finish,
    claimed: (terms) => fleet.give(terms).then(() => worker.next()),
    run: (...step) => begin(...step).then(() => finish(...step)),
    fail: (line, claim) => act(line, "fail", claim, { error: "broken", retry: false }),
    cancel: ({ id }) => fleet.ok(fleet.client, `POST /${id}/cancel`, {}, at(1)),
    retry: ({ id }, body) => fleet.ask(fleet.client, `POST /${id}/retry`, body, at(2)),
    cleanups: async ({ id }) => (await fleet.ok(fleet.client, `GET /${id}/cleanups`)).cleanups,
    warnings: async (task) => ((await fleet.show(task)).warnings ?? []).map(({ code }) => code),
    /** Completes the next undo, and returns what it was told about its step. */
    async undo() {
      const claim = await undoer.next();
      await act(undoer, "complete", claim);
      return claim.task.outcome.undoing;
    },
    /** Whether a task still waits for its prerequisite. A claim makes the server check that at once. */
    async isWaiting(id) {
      const refusal = await fleet.refusal(agent, `POST /${id}/claim`);
      const { status, attempt } = await fleet.ok(fleet.owner, `GET /${id}`);
      return refusal !== undefined && status === "pending" && attempt === 0;
    },
  };
}
