// What a turn keeps for later turns, and a history that is read in part.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { describe, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { act, appFor, approval, Chat, idsOf } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { sized } from "../harness/size.mjs";
import { cut, idIn, query } from "../harness/stored.mjs";

const MIB = 1 << 20;
const [BODY_BYTES_MAX, STATE_BYTES_MAX] = sized([MIB / 2, MIB], [9 * MIB, 32 * MIB]);

const noise = (bytes) => randomBytes(bytes / 2).toString("hex");

describe("turns", () => {
  const world = onQueues([
    `limits.http_body_bytes_max=${BODY_BYTES_MAX}`,
    `limits.turn_state_bytes_max=${STATE_BYTES_MAX}`,
  ]);

  /** A chat whose turns the test answers one by one. */
  async function chatting() {
    const fleet = await world.fleet();
    const [chat, worker] = [new Chat(fleet), await fleet.worker({ records: {} })];
    const ofClaim = (claim, line) => {
      const { id } = claim.task;
      const ask = (route, body) => fleet.ask(line.agent, route.replace(" ", ` /${id}`), body);
      return {
        id,
        claim,
        ask,
        read: (name = "") => fleet.ok(line.agent, `GET /${id}/state?name=${name}`),
        keep: (state, name) => fleet.ok(line.agent, `PUT /${id}/state`, { state, name, attempt: claim.attempt }),
        end: (event = "complete", more = {}) => act(line, event, claim, more),
      };
    };
    const next = async (line = worker) => ofClaim(await line.next(), line);
    const begin = async (more, line) => (await chat.send("hello", more), next(line));
    async function turn(state, more) {
      const open = await begin(more);
      if (state !== undefined) await open.keep(state);
      await open.end();
      return open;
    }
    async function stateNow(more) {
      const open = await begin(more);
      const { state } = await open.read();
      await open.end();
      return state;
    }
    return { fleet, chat, worker, next, begin, turn, stateNow };
  }

  test("get the state of the nearest completed turn on their branch", async () => {
    const { begin, turn, stateNow } = await chatting();
    const first = await begin();
    assert.equal(first.claim.conversation, "chat");
    await first.keep({ n: 0 });
    await first.keep({ n: 1 });
    await first.keep(["other"], "second");
    assert.deepEqual(await first.read(), { state: null, task_id: null });
    await first.end();
    await turn();
    const second = await turn({ n: 2 });

    const failing = await begin();
    assert.deepEqual(await failing.read(), { state: { n: 2 }, task_id: second.id });
    assert.deepEqual(await failing.read("second"), { state: ["other"], task_id: first.id });
    await failing.keep({ n: 3 });
    await failing.end("fail", { retry: false });
    assert.deepEqual(await stateNow(), { n: 2 });
    assert.deepEqual(await stateNow({ previous_task_id: first.id }), { n: 1 });
    assert.equal(await stateNow({ previous_task_id: null }), null);
  });

  test("keep only what the completing attempt has kept", async () => {
    const { next, begin, turn, stateNow } = await chatting();
    await turn("before");
    const lost = await begin();
    await lost.keep("of the lost attempt");
    await lost.end("release", { delay_ms: 0 });
    const again = await next();
    assert.equal((await lost.ask("PUT /state", { state: 1, attempt: lost.claim.attempt })).error.code, "CLAIM_LOST");
    await again.end();
    assert.equal((await again.ask("PUT /state", { state: 1 })).error.code, "TASK_NOT_ACTIVE");
    assert.equal(await stateNow(), "before");
  });

  test("share their state with their owner's workers, and with nobody else", async () => {
    const { fleet, worker, begin, turn, stateNow } = await chatting();
    await turn("secret");
    const sibling = await fleet.worker({ agent: await fleet.agent({ capabilities: ["other"] }) });
    const stranger = await fleet.worker({ agent: await world.server.agent({ owner: await world.server.user() }) });
    for (const [line, state] of [
      [sibling, "secret"],
      [stranger, null],
    ]) {
      const open = await begin({ provider_agent_id: line.agent.id, capability: undefined }, line);
      assert.equal((await open.read()).state, state);
      if (line === stranger) await open.keep("forged");
      await open.end();
    }
    assert.equal(await stateNow(), "secret");

    const ann = (await appFor(fleet)).user("ann");
    const { id } = await new Chat(fleet, "own", ann).send("hello");
    await worker.next();
    assert.equal((await fleet.ask(ann, `GET /${id}/state`)).status, 403);
    assert.equal((await fleet.ask(fleet.client, `GET /${id}/state`)).status, 404);
  });

  test("store what has changed, and take a state beyond the usual limit of a body", async () => {
    const { begin, turn, stateNow } = await chatting();
    const [messages, ids] = [[], []];
    for (let count = 0; count < 40; count += 1) {
      messages.push({ role: "user", content: noise(1_000) });
      ids.push(idIn(world.server, await turn({ count, messages })));
    }
    assert.deepEqual(await stateNow(), { count: 39, messages });
    const bytes = await query(world.server, `SELECT sum(length(delta)) FROM turn_states WHERE task IN (${ids})`);
    assert.ok(Number(bytes) < 2.2 * JSON.stringify(messages).length, bytes);

    const large = noise(BODY_BYTES_MAX + STATE_BYTES_MAX / 32);
    await turn(large);
    const open = await begin();
    assert.ok((await open.read()).state === large);
    const { status, text } = await open.ask("PUT /state", { state: "x".repeat(STATE_BYTES_MAX) });
    assert.deepEqual([status, text.includes("limits.turn_state_bytes_max")], [413, true]);
    for (let name = 0; name < 16; name += 1) await open.keep(1, `${name}`);
    assert.match((await open.ask("PUT /state", { state: 1, name: "more" })).text, /at most 16 different names/);
  });

  test("lose their states with an earlier turn, and with their conversation", async () => {
    const { fleet, chat, turn, stateNow } = await chatting();
    const turns = [await turn("first"), await turn("second"), await turn("third")];
    await fleet.ok(fleet.client, `DELETE /${turns[1].id}`);
    assert.equal(await stateNow(), "first");
    const { warnings } = await fleet.show(turns[2]);
    assert.match(`${warnings[0].code}: ${warnings[0].message}`, /^history_shortened: An earlier turn was deleted/);
    await chat.ok("DELETE");
    const ids = turns.map((task) => idIn(world.server, task));
    assert.equal(await query(world.server, `SELECT count(*) FROM turn_states WHERE task IN (${ids})`), "0");
  });

  test("are warned if the retry of an earlier turn deletes their state", async () => {
    const { fleet, begin, next } = await chatting();
    const failed = await begin();
    await fleet.ok(fleet.client, `POST /${failed.id}/messages`, { content: "And tea" });
    await failed.end("fail", { error: "lost", retry: false });
    const followUp = await next();
    await followUp.keep("tea");
    await followUp.end();

    await fleet.ok(fleet.client, `POST /${failed.id}/retry`);
    await (await next()).end();
    assert.match((await fleet.show(followUp)).warnings[0].message, /^An earlier turn was retried/);
  });

  test("are cancelled by a damaged state, until its turn is deleted", async () => {
    const { fleet, begin, turn, stateNow } = await chatting();
    const text = noise(1_000);
    await turn("intact");
    const damaged = await turn([text]);
    await turn([text, 1]);
    await cut(world.server, "turn_states", "delta", `task = ${idIn(world.server, damaged)}`);
    const doctor = await muster(["doctor", "--data-dir", world.server.dataDir], { env: world.server.launch.env });
    assert.match(doctor.stdout + doctor.stderr, new RegExp(`turn_states of task ${damaged.id}`));

    const open = await begin();
    assert.equal((await open.ask("GET /state")).error.code, "TASK_NOT_ACTIVE");
    assert.equal((await fleet.show(open)).error.type, "store_damaged");
    await fleet.ok(fleet.client, `DELETE /${damaged.id}`);
    assert.equal(await stateNow(), "intact");
  });

  test("are read after one of them, or the last few with the system messages", async () => {
    const { fleet, begin, turn } = await chatting();
    const said = (role) => ({ role, parts: [{ type: "text", text: role }] });
    const turns = [await turn(undefined, { context: ["system", "user", "assistant"].map(said) })];
    const aside = await turn();
    turns.push(await turn(undefined, { previous_task_id: turns[0].id }), await turn(), await turn());
    const own = await begin();
    const ids = idsOf([...turns, own]);
    async function read(params) {
      const all = [];
      for (let cursor = ""; cursor !== null;) {
        const page = await own.ask(`GET /history?limit=2&${params}${cursor && `&cursor=${cursor}`}`);
        all.unshift(...page.data);
        cursor = JSON.parse(page.text).meta.pagination.cursor;
      }
      return [idsOf(all), all.flatMap(({ context }) => context ?? []).map(({ role }) => role)];
    }
    assert.deepEqual(await read(`after=${ids[0]}`), [ids.slice(1), []]);
    assert.deepEqual(await read(`after=${ids[3]}`), [[own.id], []]);
    assert.deepEqual(await read("last=2"), [ids.slice(2), ["system"]]);
    assert.deepEqual(await read("last=0"), [[own.id], ["system"]]);
    assert.deepEqual(await read("last=9"), [ids, ["system", "user", "assistant"]]);
    assert.deepEqual(await read(`last=1&after=${ids[0]}`), [ids.slice(3), []]);
    for (const { id } of [aside, own, await fleet.give({ capability: "unserved" })])
      assert.match((await own.ask(`GET /history?after=${id}`)).text, /after.*earlier turn/);
  });

  test("that are parked can be replayed by their owner's agents, without a claim", async () => {
    const { fleet, begin, turn } = await chatting();
    await turn("kept");
    const open = await begin();
    const record = { number: 1, revision: 1, key: "/step:a#1", kind: "step", name: "a", status: "completed" };
    await open.end("renew", { records: [record] });
    const [sibling, stranger] = [await fleet.agent(), await world.server.agent({ owner: await world.server.user() })];
    const parked = ({ key }) => world.server.ok("GET", "/api/v1/queues/parked", { key });
    assert.deepEqual([await parked(sibling), (await fleet.ask(sibling, `GET /${open.id}/replay`)).status], [[], 404]);

    await open.end("release", { questions: [approval("q")] });
    assert.deepEqual(await parked(sibling), [{ id: open.id, capability: fleet.capability, version: null }]);
    const { task, attempt, records, conversation } = await fleet.ok(sibling, `GET /${open.id}/replay`);
    assert.deepEqual([task.input.text, attempt, records.records[0].name, conversation], ["hello", 2, "a", "chat"]);
    assert.equal((await fleet.ok(sibling, `GET /${open.id}/state`)).state, "kept");
    assert.deepEqual(await parked(stranger), []);
    for (const path of ["replay", "records", "history", "state"]) {
      await fleet.ok(sibling, `GET /${open.id}/${path}`);
      assert.equal((await fleet.ask(stranger, `GET /${open.id}/${path}`)).status, 404, path);
    }
    assert.equal((await fleet.show(open)).attempt, 1);
  });
});
