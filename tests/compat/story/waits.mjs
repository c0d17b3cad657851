// Tasks that were parked by REST: for questions, for children and for a time.

import assert from "node:assert/strict";
import { answers, approval, call } from "../../harness/conversations.mjs";
import { until } from "../../harness/server.mjs";
import { HOUR_MS } from "../../harness/time.mjs";
import { Parties } from "./parties.mjs";

const CHECKPOINT = { order: 7, text: "é😀" };
/** Longer than the earlier parts of the story move the clock. */
const WAIT_MS = 3 * HOUR_MS;

function createChild(parties, parent, key) {
  const child = { capability: parties.capability, parent_task_id: parent.id, input: { key } };
  return parties.ok(parties.provider, "POST", child, { headers: { "idempotency-key": key } });
}

export async function fillWaits(server) {
  const parties = await Parties.make(server, "errand");
  const claimed = async () => parties.claim(await parties.give());
  async function park(claim, release) {
    await parties.write(claim, "So far. ", call("c1"));
    await parties.end(claim, "release", { checkpoint: CHECKPOINT, ...release });
    return { id: claim.task.id };
  }

  const city = { id: "city", kind: "input", prompt: "Which city?", schema: { type: "string" } };
  const asking = await park(await claimed(), { questions: [approval("pay"), city] });
  await parties.ok(parties.client, `POST /${asking.id}/answers`, answers("pay", true));
  const expiring = await park(await claimed(), { questions: [{ ...city, default: "Porto" }], expires_ms: WAIT_MS });
  const sleeping = await park(await claimed(), { sleep_ms: WAIT_MS });

  const parentClaim = await claimed();
  const doneChild = await parties.respond(await createChild(parties, parentClaim.task, "done"), "Done.");
  const askingChild = await park(await parties.claim(await createChild(parties, parentClaim.task, "asks")), {
    questions: [city],
  });
  const parent = await park(parentClaim, { tasks: [doneChild.id, askingChild.id] });

  const abandonedClaim = await claimed();
  const orphan = { id: (await createChild(parties, abandonedClaim.task, "orphan")).id };
  const abandoned = await park(abandonedClaim, { tasks: [orphan.id] });

  const paths = [asking, expiring, sleeping, parent].flatMap(({ id }) => [
    `/tasks/${id}`,
    `/tasks/${id}/timeline`,
    `/tasks/${id}/stream?after=0&parts=true`,
  ]);
  return {
    who: { errandClient: parties.kept.client },
    asked: [...paths, `/tasks?parent_task_id=${parent.id}`].map((path) => ["errandClient", path]),
    unfinished: { parties: parties.kept, asking, expiring, sleeping, parent, askingChild, abandoned, orphan },
  };
}

export async function continueWaits(server, unfinished) {
  const { asking, expiring, sleeping, parent, askingChild, abandoned, orphan } = unfinished;
  const parties = Parties.on(server, unfinished.parties);
  const answer = ({ id }, ...given) => parties.ask(parties.client, `POST /${id}/answers`, answers(...given));
  /** Completes a task that has woken, and gives the answers in its history. */
  async function resume(task) {
    const claim = await parties.claim(task);
    assert.deepEqual(claim.checkpoint.state, CHECKPOINT);
    const [{ parts }] = await parties.history(task);
    await parties.end(claim, "complete");
    return parts.filter(({ type }) => type === "answer").map(({ value }) => value);
  }
  for (const task of [asking, expiring, sleeping, parent]) await parties.assertUnclaimable(task, "it is still parked");

  assert.equal((await answer(asking, "pay", false)).status, 409, "the first answer still counts");
  assert.equal((await answer(asking, "city", "Lisbon")).status, 200);
  assert.deepEqual(await resume(asking), [true, "Lisbon"]);

  assert.equal((await answer(parent, `${askingChild.id}:city`, "Faro")).status, 200);
  assert.deepEqual(await resume(askingChild), ["Faro"]);
  const parentClaim = await parties.claim(parent);
  assert.equal((await createChild(parties, parent, "asks")).id, askingChild.id, "a repeated key names the child");
  await parties.end(parentClaim, "complete");

  await parties.ok(parties.client, `POST /${abandoned.id}/cancel`);
  await until("a cancelled parent's child is cancelled", async () => {
    return (await parties.ok(parties.provider, `GET /${orphan.id}`)).status === "cancelled";
  });

  await server.advanceClock(WAIT_MS);
  assert.deepEqual(await resume(expiring), ["Porto"]);
  assert.deepEqual(await resume(sleeping), []);
}
