// A turn to which everything has happened: a failed attempt, a child, parts of each kind, and two open questions.

import { sleep } from "./server.mjs";

/** `named` changes every text of users. Nobody serves the fleet's capability afterwards. */
export async function eventfulTurn(fleet, { named = (text) => text, headers } = {}) {
  const [first, worker] = [
    await fleet.agent({ name: named("Worker A") }),
    await fleet.agent({ name: named("Worker B") }),
  ];
  const body = {
    capability: fleet.capability,
    external_client: named("customer-7"),
    message: named("My teapot arrived broken."),
  };
  const turn = await fleet.node.ok("POST", "/api/v1/conversations/help/turns", {
    key: fleet.client.key,
    body,
    headers,
  });
  const act = (agent, verb, request, { id } = turn) =>
    fleet.ok(agent, `${["fail", "complete"].includes(verb) ? "PUT" : "POST"} /${id}/${verb}`, request);
  await act(first, "claim");
  await sleep(200);
  await act(first, "fail", { error: named("the model is overloaded"), retry: true, retry_in_ms: 0 });
  await act(worker, "claim");
  const child = await fleet.ok(worker, "POST", {
    capability: fleet.capability,
    parent_task_id: turn.id,
    input: { text: named("Check the warranty") },
  });
  await act(worker, "claim", {}, child);
  await sleep(200);
  await act(worker, "complete", {}, child);
  for (const chunk of [
    { part: { type: "reasoning", text: named("I need the order.") } },
    { part: { type: "tool_call", id: "1", name: named("find_order"), arguments: '{"order":1042}' } },
    { part: { type: "tool_result", call: "1", output: { item: named("teapot") } } },
    { content: named("It is still under warranty.") },
  ]) {
    await act(worker, "chunk", { attempt: 2, ...chunk });
  }
  const questions = [
    { id: named("pay"), kind: "approval", prompt: named("Refund 24 EUR?") },
    { id: "where", kind: "input", prompt: named("To which account?") },
  ];
  await act(worker, "release", { attempt: 2, questions });
  return { turn, child, first, worker, act };
}
