// Workers and nodes are killed and paused at random under conversations. `scripts/chaos conversations` runs it for minutes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { answers, Chat, chunksOf, idsOf, partOf, textOf } from "../harness/conversations.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { assertSound, credit, money } from "../harness/money.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep } from "../harness/server.mjs";
import { Pool } from "./pool.mjs";
import { random } from "./scenario.mjs";

const IS_WHOLE = process.env.TEST_CONVERSATIONS_MS !== undefined;
const DURATION_MS = Number(process.env.TEST_CONVERSATIONS_MS ?? 15_000);
const SEED = Number(process.env.TEST_CONVERSATIONS_SEED ?? 1);
const CONVERSATIONS = IS_WHOLE ? 200 : 10;
/** A turn that is open for longer was forgotten. */
const FORGOTTEN_MS = 300_000;
const FUNDS = 1_000_000;

/** Whole rows, so that a failure shows what was left and what became of its parent. */
const OPEN_WORK = `SELECT to_jsonb(w)::text, t.status, p.status FROM work w JOIN tasks t USING (id) LEFT JOIN tasks p ON p.id = t.parent`;

const isOpen = ({ status }) => ["pending", "in_progress"].includes(status);

/** The fold of what these workers write, written again from the manual's rules. */
function fold(chunks) {
  const parts = [];
  let kept = [];
  for (const chunk of chunks) {
    if (chunk.restart)
      kept = kept.filter(({ seq, type }) => seq <= chunk.keep_seq || ["wait", "answer"].includes(type));
    kept.push({ ...partOf(chunk), seq: chunk.seq });
  }
  for (const part of kept) {
    if (part.type === "text" && parts.at(-1)?.type === "text") parts.at(-1).text += part.text;
    else parts.push(part);
  }
  return parts;
}

/** What a turn's worker is to do. */
function plan(dice, depth = 0) {
  const child = depth < 2 && dice.below(4) === 0 && plan(dice, depth + 1);
  return {
    ms: dice.between(1, 800),
    asks: dice.pick(["release", "renew", false, false, false]),
    sleeps: dice.below(8) === 0,
    child,
  };
}

/** Converses, and remembers what the server has acknowledged. */
class Person {
  sent = [];
  answered = [];
  steered = [];

  constructor(fleet, pool, n) {
    Object.assign(this, { fleet, pool, chat: new Chat(fleet, `c${n}`), dice: random(SEED + 2 + n) });
  }

  /** Repeats a request at other nodes until it is decided. */
  async insist(request) {
    for (; ; await sleep(500)) {
      const reply = await request({ at: this.pool.balance(this.dice.below(6)) }).catch(() => ({}));
      if (reply.status <= 500 && reply.status !== 429)
        return assert.ok([200, 201, 409].includes(reply.status), reply.text) ?? reply;
    }
  }

  async send(if_busy) {
    const more = { key: `${this.sent.length}`, options: plan(this.dice), price: "1", tries_max: 20, if_busy };
    const { data } = await this.insist((at) => this.chat.trySend("turn", more, at));
    if (data) this.sent.push(data.id);
  }

  async steer() {
    const [id, content] = [this.sent.at(-1), `steering ${this.sent.length}.`];
    const { status } = await this.insist((at) =>
      this.fleet.ask(this.fleet.client, `POST /${id}/messages`, { content }, at),
    );
    if (status < 300) this.steered.push({ id, content });
  }

  async answer(id, question, value) {
    const { status } = await this.insist((at) =>
      this.fleet.ask(this.fleet.client, `POST /${id}/answers`, answers(question, value), at),
    );
    if (status === 200) this.answered.push({ id, question, value });
  }

  /** Answers each question from two devices that disagree, until no turn is open. */
  async attend() {
    for (const began = Date.now(); ; await sleep(this.dice.between(500, 2_000))) {
      const open = (await this.insist((at) => this.chat.ask("GET /turns?limit=3", undefined, at))).data.filter(isOpen);
      if (open.length === 0) return;
      assert.ok(Date.now() - began < FORGOTTEN_MS, `forgotten: ${JSON.stringify(open)}`);
      for (const question of idsOf(open[0].questions))
        await Promise.all([true, false].map((value) => this.answer(open[0].id, question, value)));
    }
  }

  async converseUntil(end) {
    const stop = () => this.insist((at) => this.chat.ask("POST /stop", undefined, at));
    const secondActs = [
      ...["queue", "interrupt", "reject"].map((ifBusy) => () => this.send(ifBusy)),
      () => this.steer(),
      stop,
    ];
    while (Date.now() < end) {
      await sleep(this.dice.between(0, IS_WHOLE ? 10_000 : 1_000));
      await this.send();
      await sleep(this.dice.between(0, 1_000));
      await secondActs[this.dice.below(2 * secondActs.length)]?.();
      await this.attend();
    }
  }

  /** Checks the whole history, and returns it. */
  async check() {
    const turns = [];
    for (let query = ""; query !== undefined;) {
      const { data, body } = await this.chat.ask(`GET /turns${query}`);
      turns.unshift(...data);
      query = body.meta.pagination.cursor ? `?cursor=${body.meta.pagination.cursor}` : undefined;
    }
    assert.deepEqual(
      idsOf(turns.filter(({ message }) => textOf(message) === "turn")),
      this.sent,
      "one chain, with each turn once",
    );
    for (const turn of turns) {
      const [chunks, label] = [await chunksOf(this.fleet, turn), JSON.stringify(turn)];
      assert.deepEqual(
        turn.parts.filter(({ type, error }) => type !== "tool_result" || !error),
        fold(chunks),
      );
      const given = chunks.map(partOf).filter(({ type }) => type === "answer");
      const valuesOf = (id) => given.filter(({ question }) => question === id).map(({ value }) => value);
      for (const { question, value } of this.answered.filter(({ id }) => id === turn.id))
        assert.deepEqual(valuesOf(question), [value], label);
      if (turn.status === "cancelled") continue;
      assert.deepEqual([turn.status, textOf(turn)], ["completed", "abc"], label);
      assert.deepEqual(
        chunks.flatMap(({ part }) => idsOf(part?.questions ?? [])),
        given.map(({ question }) => question),
        label,
      );
      for (const { content } of this.steered.filter(({ id }) => id === turn.id))
        assert.equal(turns.filter(({ message }) => textOf(message).includes(content)).length, 1, label);
    }
    return turns;
  }
}

describe("conversations in chaos", () => {
  const world = onCluster({ balancer: false });

  test("turns never overlap, each question has one answer, nothing is forgotten, and histories and ledger are right", async (t) => {
    t.diagnostic(`seed ${SEED}`);
    const [fleet, { postgres }, overlaps] = [await Fleet.make(world.one, world.open), world.cluster, []];
    await credit(world.one, fleet.client, String(FUNDS));
    const pool = new Pool(
      world,
      "conversation-worker.mjs",
      await inBatches(3, () => fleet.agent()),
      IS_WHOLE,
      (said) => said.overlaps && overlaps.push(said),
    );
    const [people, end] = [range(CONVERSATIONS).map((n) => new Person(fleet, pool, n)), Date.now() + DURATION_MS];
    await Promise.all([pool.breakUntil(end - 4_000, SEED), ...people.map((person) => person.converseUntil(end))]);
    await becomes(() => sleep(500).then(() => postgres.query(OPEN_WORK)), []);

    assert.deepEqual(overlaps, []);
    const turns = (await inBatches(CONVERSATIONS, (n) => people[n].check())).flat();
    const [[children, parents]] = await postgres.query("SELECT count(parent), count(DISTINCT parent) FROM tasks");
    assert.equal(children, parents, "no child is made twice");
    const completed = turns.filter(({ status }) => status === "completed").length;
    assert.deepEqual((await money(world.one, fleet.client)).map(Number), [FUNDS - completed, 0]);
    await assertSound(world.one);
    t.diagnostic(
      JSON.stringify({
        turns: turns.length,
        completed,
        children,
        answers: people.flatMap(({ answered }) => answered).length,
        ...pool.counts(),
      }),
    );
  });
});
