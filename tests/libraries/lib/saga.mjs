// Runs an order with three undos under every combination of a failing step, a failing undo, a kill, a cancellation, a
// deadline and a retry, and compares the shop's books (shop.mjs) with what the order's client sees.
//
// Each library has one program, which takes `{role, port, slots}`. The role "orders" serves the order, and the role
// "undos" serves its undos. They are separate processes, so only the server can keep an undo behind a running step.
//
// A kill and a deadline affect every order of a worker, so the orders run in waves that share these two. The shop holds
// one step of each order, and the wave's disturbances happen while those steps are running.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { NODE } from "../../harness/javascript.mjs";
import { binary, Server, until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { Project, PYTHON, SHORT_GRACE } from "./project.mjs";
import { Shop, STEPS, UNDO_OF } from "./shop.mjs";

const program = (name) => path.join(import.meta.dirname, "../programs", name);
const RUST_PROGRAMS = process.env.TEST_RUST_AGENTS ?? path.join(path.dirname(binary()), "examples");
const COMMANDS = {
  python: [PYTHON, program("saga.py")],
  typescript: [...NODE, "--no-opt", program("saga.mjs")],
  rust: [path.join(RUST_PROGRAMS, "test_library"), "saga"],
};

const WAVE_SIZE = 36;
const DEADLINE_MS = 3_600_000;
/** A cleanup waits for a minute for a worker that does not report that its steps have stopped. */
const PAST_THE_WAIT_FOR_STEPS_MS = 61_000;
const WAIT_MS = 120_000;
/** Dozens of orders poll at once. */
const POLL_MS = 500;

const FOR_GOOD = Number.POSITIVE_INFINITY;
const HOW_OFTEN = [0, 1, FOR_GOOD];

/** Every object that has one of the listed values under each name. */
function product(choices) {
  let objects = [{}];
  for (const [name, values] of Object.entries(choices))
    objects = objects.flatMap((object) => values.map((value) => ({ ...object, [name]: value })));
  return objects;
}

const failures = (times) => (times === 0 ? [undefined] : STEPS.map((step) => ({ step, times })));
const stepsUpTo = (last) => STEPS.slice(0, STEPS.indexOf(last) + 1);

/** The steps that the order's first task begins. */
function begunSteps({ heldStep, failingStep, isCancelled, hasDeadline }) {
  if (isCancelled || hasDeadline) return stepsUpTo(heldStep);
  return failingStep?.times === FOR_GOOD ? stepsUpTo(failingStep.step) : STEPS;
}

/** Whether the order reaches its held step, its failing step, and the step whose undo fails. */
function reachesItsFaults(plan) {
  const steps = [plan.heldStep, plan.failingStep?.step, plan.failingUndo?.step];
  const { failingStep, heldStep } = plan;
  if (failingStep?.times === FOR_GOOD && !stepsUpTo(failingStep.step).includes(heldStep)) return false;
  return steps.every((step) => !step || begunSteps(plan).includes(step));
}

/**
 * The orders of one kind of wave. The full size has each combination at every step, and with an early and a late retry.
 * The short size takes one of those placements for each combination, in rotation.
 */
function plansFor(wave, rotation) {
  const combinations = product({
    stepFailures: HOW_OFTEN,
    undoFailures: HOW_OFTEN,
    isCancelled: [false, true],
    isRetried: [false, true],
  });
  return combinations.flatMap(({ stepFailures, undoFailures, isCancelled, isRetried }, index) => {
    const placements = product({
      heldStep: STEPS,
      failingStep: failures(stepFailures),
      failingUndo: failures(undoFailures),
      retry: isRetried ? ["before the undos", "after the undos"] : [undefined],
    });
    const plans = placements.map((placement) => ({ ...wave, isCancelled, ...placement })).filter(reachesItsFaults);
    return sized([plans[(Math.floor(index / 2) * 7 + rotation) % plans.length]], plans);
  });
}

/** One order, from its client's side. */
class Purchase {
  constructor(project, shop, plan) {
    Object.assign(this, { project, plan, order: shop.newOrder(plan) });
    this.isSuccessful = !plan.isCancelled && !plan.hasDeadline && plan.failingStep?.times !== FOR_GOOD;
    this.stuckStep = !this.isSuccessful && plan.failingUndo?.times === FOR_GOOD ? plan.failingUndo.step : undefined;
  }

  async begin() {
    this.order.actionsToHold = [this.plan.heldStep];
    const fields = this.plan.hasDeadline ? { deadline_ms: DEADLINE_MS } : {};
    this.task = await this.project.client.submit("order", this.order.id, fields);
    await until("the shop holds the step", () => this.order.answerHeld, WAIT_MS);
  }

  /** The cancellation races with the deadline, if there is one. */
  async cancel() {
    await this.task.cancel().catch((error) => assert.ok(this.plan.hasDeadline, error));
  }

  leftItsWorker() {
    const hasLeft = async () => (await this.project.record(this.task)).status !== "in_progress";
    return until("the claim has ended", hasLeft, WAIT_MS, POLL_MS);
  }

  ended(task) {
    const endedRecord = () => this.project.record(task).then((record) => record.completed_at && record);
    return until("the task has ended", endedRecord, WAIT_MS, POLL_MS);
  }

  async undos() {
    const { cleanups } = await this.project.get(`/tasks/${this.task.id}/cleanups`);
    return cleanups.filter(({ task_id }) => task_id);
  }

  undosEnded() {
    const haveEnded = (undos) => undos.every(({ task_status }) => ["completed", "failed"].includes(task_status));
    const endedUndos = () => this.undos().then((undos) => haveEnded(undos) && undos);
    return until("the undos have ended", endedUndos, WAIT_MS, POLL_MS);
  }

  /** The shop holds a step or an undo of the order, or the undos may still be running. */
  async retryEarly() {
    if (this.isSuccessful || this.plan.retry !== "before the undos") return;
    await this.ended(this.task);
    this.earlyRetry ??= this.task.retry();
    // An undo may already have failed for good. `checkRetry` examines the rejection.
    await this.earlyRetry.catch(() => {});
  }

  async checkSuccess(task) {
    const { status, output, error } = await this.ended(task);
    assert.equal(status, "completed", JSON.stringify(error));
    const standing = this.order.effects.filter(({ isUndone }) => !isUndone);
    assert.deepEqual(this.order.standingSteps, STEPS);
    assert.deepEqual(
      output,
      standing.map(({ receipt }) => receipt),
    );
  }

  async checkRollback() {
    const { isCancelled, hasDeadline, heldStep } = this.plan;
    const undos = await this.undosEnded();
    const { status, error, warnings = [] } = await this.project.record(this.task);
    const endings = [isCancelled && "cancelled", hasDeadline && "deadline_exceeded"].filter(Boolean);
    const ending = status === "cancelled" ? status : error.type;
    assert.ok((endings.length > 0 ? endings : ["tries_exhausted"]).includes(ending), `it ended with ${ending}`);

    const begun = begunSteps(this.plan);
    const seen = Object.fromEntries(undos.map(({ undoes, task_status }) => [undoes, task_status]));
    const expected = Object.fromEntries(begun.map((step) => [step, step === this.stuckStep ? "failed" : "completed"]));
    assert.deepEqual(seen, expected);
    const codes = warnings.map(({ code }) => code);
    assert.equal(codes.includes("cleanup_failed"), Boolean(this.stuckStep), `${codes}`);
    if (!this.plan.isKilled) assert.ok(!codes.includes("cleanup_started_early"), `${heldStep} was not waited for`);
    else if (!isCancelled && !hasDeadline) assert.ok(codes.includes("cleanup_started_early"), `${codes}`);

    const undone = begun.filter((step) => step !== this.stuckStep).reverse();
    assert.deepEqual(
      this.order.undos.map(({ step }) => step),
      undone,
    );
    for (const { step, receipt } of this.order.undos)
      if (step !== begun.at(-1)) assert.ok(receipt, `the undo of ${step} got no result`);
    if (this.stuckStep || !this.earlyRetry)
      assert.deepEqual(this.order.standingSteps, this.stuckStep ? [this.stuckStep] : []);
  }

  /** After an undo has failed for good, a retry runs no step until that undo has been retried. */
  async checkRetry() {
    const retrying = this.earlyRetry ?? this.task.retry();
    if (!this.stuckStep) return this.checkSuccess(await retrying);

    const refusal = await retrying.then(
      async (retry) => (await this.ended(retry)).error?.type,
      (error) => error.code,
    );
    assert.match(`${refusal}`, /^(undo_failed|invalid_payload)$/);
    assert.deepEqual(this.order.standingSteps, [this.stuckStep]);

    this.order.repair(UNDO_OF[this.stuckStep]);
    const { task_id } = (await this.undos()).find(({ undoes }) => undoes === this.stuckStep);
    const { server, owner } = this.project;
    await server.ok("POST", `/api/v1/tasks/${task_id}/retry`, { token: owner.token, body: {} });
    await this.undosEnded();
    await this.checkSuccess(await this.task.retry());
  }

  async check() {
    if (this.isSuccessful) {
      await this.checkSuccess(this.task);
      assert.deepEqual([await this.undos(), this.order.effects.length], [[], STEPS.length]);
    } else {
      await this.ended(this.task);
      await this.checkRollback();
      if (this.plan.retry) await this.checkRetry();
    }
    assert.deepEqual(this.order.violations, []);
  }
}

/** A node, a shop and the two workers. */
class Business {
  #workers = {};

  static async open(t, language) {
    const server = await Server.start({ set: [...SHORT_GRACE.set, "drills.enabled=true"] });
    const project = await Project.open(t, server, language);
    t.after(() => server.end());
    const business = Object.assign(new Business(), { server, project, shop: await Shop.open(t) });
    await Promise.all([business.#start("orders"), business.#start("undos")]);
    return business;
  }

  async #start(role) {
    const settings = JSON.stringify({ role, port: this.shop.port, slots: 2 * WAVE_SIZE });
    this.#workers[role] = await this.project.start([...COMMANDS[this.project.language], settings]).says(/Serving/);
  }

  /** Returns a sentence for each order that went wrong. */
  async runWave({ isKilled, hasDeadline }, plans) {
    const purchases = plans.map((plan) => new Purchase(this.project, this.shop, plan));
    const interrupted = purchases.filter(({ plan }) => plan.isCancelled || hasDeadline);
    const unsuccessful = purchases.filter(({ isSuccessful }) => !isSuccessful);
    const forEach = (some, action) => Promise.all(some.map(action));

    await forEach(purchases, (purchase) => purchase.begin());
    if (isKilled) for (const { order } of unsuccessful) order.actionsToHold = Object.values(UNDO_OF);
    if (hasDeadline) await this.server.advanceClock(DEADLINE_MS);
    await forEach(purchases, (purchase) => purchase.plan.isCancelled && purchase.cancel());
    await forEach(interrupted, (purchase) => purchase.ended(purchase.task));
    await forEach(interrupted, (purchase) => purchase.retryEarly());
    await this.#letUndosOvertake();

    // The held steps take effect now, even if their worker is dead.
    if (isKilled) await this.#workers.orders.kill();
    for (const { order } of purchases) order.answerHeld();
    if (isKilled) {
      // The wait for the dead worker's steps begins when its claims are lost.
      await forEach(purchases, (purchase) => purchase.leftItsWorker());
      await this.server.advanceClock(PAST_THE_WAIT_FOR_STEPS_MS);
      await this.#start("orders");
    }
    await forEach(unsuccessful, (purchase) => purchase.retryEarly());

    // The held undos are lost with their worker.
    if (isKilled) {
      await forEach(unsuccessful, ({ order }) => until("the shop holds an undo", () => order.answerHeld, WAIT_MS));
      await this.#workers.undos.kill();
      await this.#start("undos");
    }

    const problems = await forEach(purchases, (purchase) =>
      purchase.check().catch((error) => `${JSON.stringify(purchase.plan)}, task ${purchase.task.id}: ${error.message}`),
    );
    return problems.filter(Boolean);
  }

  /** An order that is submitted and undone from now on takes longer than an undo that is already queued. */
  async #letUndosOvertake() {
    const bystander = new Purchase(this.project, this.shop, { heldStep: "charge", isCancelled: true });
    await bystander.begin();
    await bystander.cancel();
    bystander.order.answerHeld();
    assert.equal((await bystander.undosEnded()).length, 1);
  }
}

export function runSaga(language) {
  test(`an order is done or undone exactly once: ${language}`, { timeout: sized(900_000, 7_200_000) }, async (t) => {
    const business = await Business.open(t, language);
    const waves = product({ isKilled: [false, true], hasDeadline: [false, true] });
    for (const [rotation, wave] of waves.entries()) {
      const plans = plansFor(wave, rotation);
      for (let first = 0; first < plans.length; first += WAVE_SIZE)
        assert.deepEqual(await business.runWave(wave, plans.slice(first, first + WAVE_SIZE)), []);
    }
  });
}
