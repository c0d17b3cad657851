// Events that no handler has received yet, and the callback URLs of a parked, a failed and a completed task.

import assert from "node:assert/strict";
import { Parties } from "./parties.mjs";

/** Its body is not UTF-8. */
const FIRST_CALLBACK = { body: Buffer.of(0, 255), headers: { "webhook-id": "w1", "x-signature": "s1" } };

/** Posts to a callback URL, and returns the status. The URL names the port of the release's node, so only its path is used. */
export async function postCallback(server, url, { body, headers }) {
  return (await server.request("POST", new URL(url).pathname, { raw: body, headers })).status;
}

export async function fillEvents(server) {
  const parties = await Parties.make(server, "checkout");
  async function begin(...end) {
    const claim = await parties.claim(await parties.give());
    const { id } = claim.task;
    const { url } = await parties.ok(parties.provider, `POST /${id}/callbacks`, { name: "rendered" });
    await parties.notify({ id }, "paid", { text: "é😀" }, "payment-1");
    assert.ok((await postCallback(server, url, FIRST_CALLBACK)) < 300);
    await parties.end(claim, ...end);
    return { id, url };
  }
  const parked = await begin("release", { wake_at_first: true, events: { rendered: 2 } });
  const failed = await begin("fail", { error: { type: "odd" }, retry: false });
  const completed = await begin("complete");
  return {
    who: { checkoutClient: parties.kept.client },
    asked: [parked, failed].flatMap(({ id }) =>
      ["", "/events"].map((path) => ["checkoutClient", `/tasks/${id}${path}`]),
    ),
    unfinished: { parties: parties.kept, parked, failed, completed },
  };
}

export async function continueEvents(server, { parties: kept, parked, failed, completed }) {
  const parties = Parties.on(server, kept);
  assert.equal((await parties.notify(parked, "paid", { text: "é😀" }, "payment-1")).existed, true);
  assert.equal(await postCallback(server, parked.url, FIRST_CALLBACK), 200);
  await parties.assertUnclaimable(parked, "a repeated callback does not wake the task");

  const retry = { ...failed, id: (await parties.retry(failed)).id };
  for (const task of [parked, retry]) {
    assert.ok((await postCallback(server, task.url, { body: '"second"' })) < 300);
    const claim = await parties.claim(task);
    const events = await parties.ok(parties.provider, `GET /${task.id}/events`);
    assert.deepEqual(
      events.map(({ name }) => name),
      ["paid", "rendered", "rendered"],
    );
    await parties.end(claim, "complete");
  }
  assert.equal(await postCallback(server, completed.url, { body: '"late"' }), 410);
}
