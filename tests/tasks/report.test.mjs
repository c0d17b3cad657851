// What explains a task outside the browser: its timeline, its row, `muster task show`, and who may see them.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { describe, test } from "node:test";
import { cookieOf, list, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { eventfulTurn } from "../harness/eventful.mjs";
import { onQueues } from "../harness/queues.mjs";
import { binary } from "../harness/server.mjs";

describe("explaining a task", () => {
  const world = onQueues();

  test("the commands show its reasons, and fit a terminal", async () => {
    const fleet = await world.fleet();
    const { turn, child } = await eventfulTurn(fleet);
    const env = { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: fleet.owner.token };
    const { stdout } = await muster(["task", "show", turn.id], { env });
    for (const line of [
      /^Attempt 1 .* Worker A failed.*overloaded/m,
      /^Waiting .* for an answer$/m,
      /^Question +Refund 24 EUR/m,
      new RegExp(`^${child.id} +completed`, "m"),
      /under warranty\.$/m,
    ]) {
      assert.match(stdout, line);
    }
    for (const columns of [80, 120]) {
      const command = `stty cols ${columns}; '${binary()}' tasks --user customer-7`;
      const table = String(
        execFileSync("script", ["-qefc", command, "/dev/null"], { env: { ...env, PATH: process.env.PATH } }),
      );
      assert.match(table, new RegExp(`${turn.id} +waiting for input .*My teapot`));
      assert.ok(
        table.split("\r\n").every((line) => line.length <= columns),
        table,
      );
    }
  });

  test("the commands and the console show workers' names and cleanups", async () => {
    const [fleet, { server }] = [await world.fleet(), world];
    const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: fleet.owner.token };
    const run = async (...args) => (await muster(args, { env })).stdout;
    const headers = { cookie: await cookieOf(server, fleet.owner.token) };
    const page = async (path) => (await server.request("GET", `/console/${path}`, { headers })).text;
    const worker = await fleet.worker({ name: "<box>:7" });
    const task = await fleet.give();
    const claim = await worker.next();
    for (const when of ["always", "unsuccessful"]) {
      const cleanup = { attempt: claim.attempt, step: when, capability: fleet.capability, when };
      await fleet.ok(worker.agent, `POST /${task.id}/cleanups`, cleanup);
    }
    assert.match(await run("top", "--once"), /<box>:7/);
    assert.match(await page("queues"), /&lt;box&gt;:7/);
    await worker.say("complete", claim);
    const cleanup = await worker.next();
    await worker.say("complete", cleanup);

    const { id } = cleanup.task;
    const shown = await run("task", "show", task.id);
    assert.match(shown, /^Attempt 1 .*\(<box>:7\)/m);
    assert.match(shown, new RegExp(`Cleanups:\\ncompleted .* ${id}\\nskipped .*only if unsuccessful`));
    assert.match(await page(`tasks/${task.id}`), new RegExp(`&lt;box&gt;:7.*Cleanups.*completed.*${id}.*skipped`, "s"));
    assert.match(await run("task", "show", id), new RegExp(`Cleanup of +${task.id}`));
    assert.match(await page(`tasks/${id}`), new RegExp(`Cleanup of.*${task.id}`));
  });

  test("a failure's message is for the client, and goes with its conversation", async () => {
    const fleet = await world.fleet();
    const { turn, worker, act } = await eventfulTurn(fleet);
    await act(fleet.client, "answers", {
      answers: [
        { question: "pay", value: true },
        { question: "where", value: "here" },
      ],
    });
    await act(worker, "claim");
    const requeued = async (who) =>
      (await fleet.ok(who, `GET /${turn.id}/timeline`)).find(({ reason }) => reason === "failed");
    assert.match((await requeued(fleet.client)).message, /overloaded/);
    assert.equal((await requeued(worker)).message, undefined);
    await world.server.ok("DELETE", "/api/v1/conversations/help?external_client=customer-7", { key: fleet.client.key });
    assert.equal((await requeued(fleet.client)).message, undefined);
    assert.deepEqual(
      (await list(world.server, fleet.owner, "tasks", { status: "cancelled" })).map(({ preview }) => preview),
      [""],
    );
  });

  test("a queue counts its owner's workers and their free slots", async () => {
    const fleet = await world.fleet();
    await (await world.fleet(fleet.capability)).worker({ slots: 50 });
    const worker = await fleet.worker({ slots: 3 });
    await fleet.give();
    await worker.next();
    const [{ running, workers, free_slots }] = await list(world.server, fleet.owner, "queues");
    assert.deepEqual([running, workers, free_slots], [1, 1, 2]);
  });

  test("a stranger cannot read, answer, stop or begin a chat, and nobody writes as an end user", async () => {
    const { server } = world;
    const fleet = await world.fleet();
    const { turn } = await eventfulTurn(fleet);
    const chat = `conversations/${turn.conversation_id}`;
    const fields = { question: "pay", value: "yes", message: "hi", capability: fleet.capability };
    for (const [who, expected] of [
      [await server.user(), [200, 404, 404, 404, 404, 404]],
      [fleet.owner, [200, 200, 403, 303, 303, 303]],
    ]) {
      const headers = { origin: server.url, cookie: await cookieOf(server, who.token) };
      const statuses = [];
      for (const path of ["", chat])
        statuses.push((await server.request("GET", `/console/${path}`, { headers })).status);
      for (const path of [chat, `tasks/${turn.id}/answer`, `${chat}/stop`, "playground"])
        statuses.push((await submit(server, path, fields, headers)).status);
      assert.deepEqual(statuses, expected);
    }
  });
});
