// A model of payments, stock and shipping, which the programs `saga.*` call over TCP.
//
// A connection carries one request, as a line of JSON, and its reply. A step sends `{action, order, task, key}`, and an
// undo sends `{action, key, receipt}`. The reply is `{receipt}` or `{error}`. Like a payment provider, the shop answers a
// repeated key with the first receipt and does nothing, even if that work has been undone. An undo of a key that has not
// taken effect does nothing either, so an undo that overtakes its step leaves the effect behind.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:net";
import { createInterface } from "node:readline";

export const STEPS = ["charge", "reserve", "ship"];
export const UNDO_OF = { charge: "refund", reserve: "release", ship: "recall" };

/**
 * What the shop knows about one order, and how the shop treats it. `failingStep` and `failingUndo` are `{step, times}`.
 * A failing step takes effect and then reports an error. A failing undo has no effect.
 */
export class Order {
  id = randomUUID();
  /** `{step, key, receipt, isUndone}` for each key that has taken effect. */
  effects = [];
  /** `{step, receipt}` for each undo that has succeeded. */
  undos = [];
  /** Each broken rule of the shop, as a sentence. */
  violations = [];
  /** The shop holds the next request with one of these actions, without an answer. */
  actionsToHold = [];
  /** A function that answers the held request, if there is one. */
  answerHeld;
  #firstTask;
  #failuresLeft;

  constructor({ failingStep, failingUndo }) {
    this.#failuresLeft = new Map();
    if (failingStep) this.#failuresLeft.set(failingStep.step, failingStep.times);
    if (failingUndo) this.#failuresLeft.set(UNDO_OF[failingUndo.step], failingUndo.times);
  }

  /** The steps whose effects have not been undone. */
  get standingSteps() {
    return this.effects.filter(({ isUndone }) => !isUndone).map(({ step }) => step);
  }

  /** Lets an action succeed from now on. */
  repair(action) {
    this.#failuresLeft.delete(action);
  }

  /** Only the first task of an order meets a failing step, so that a retry can succeed. */
  perform({ action, key, task }) {
    this.#firstTask ??= task;
    let effect = this.effects.find((known) => known.key === key);
    if (!effect) {
      const needed = STEPS.slice(0, STEPS.indexOf(action));
      if (this.standingSteps.join() !== needed.join())
        this.violations.push(`${action} took effect while [${this.standingSteps}] stood`);
      effect = { step: action, key, receipt: randomUUID(), isUndone: false };
      this.effects.push(effect);
    }

    if (task === this.#firstTask && this.#failsNow(action)) return { error: `${action} is down` };
    return { receipt: effect.receipt };
  }

  undo({ action, key, receipt }) {
    if (this.#failsNow(action)) return { error: `${action} is down` };

    const effect = this.effects.find((known) => known.key === key);
    if (!effect) {
      this.violations.push(`${action} overtook its step`);
    } else if (UNDO_OF[effect.step] !== action || (receipt && receipt !== effect.receipt)) {
      this.violations.push(`${action} got the key or the result of another step`);
    } else {
      effect.isUndone = true;
      this.undos.push({ step: effect.step, receipt });
    }
    return { receipt: null };
  }

  #failsNow(action) {
    const left = this.#failuresLeft.get(action) ?? 0;
    this.#failuresLeft.set(action, left - 1);
    return left > 0;
  }
}

export class Shop {
  #ordersById = new Map();
  #ordersByKey = new Map();
  #connections = new Set();
  #server = createServer((connection) => this.#accept(connection));

  static async open(t) {
    const shop = new Shop();
    await once(shop.#server.listen(0, "127.0.0.1"), "listening");
    t.after(() => {
      shop.#server.close();
      for (const connection of shop.#connections) connection.destroy();
    });
    return shop;
  }

  get port() {
    return this.#server.address().port;
  }

  newOrder(faults) {
    const order = new Order(faults);
    this.#ordersById.set(order.id, order);
    return order;
  }

  #accept(connection) {
    this.#connections.add(connection);
    connection.once("close", () => this.#connections.delete(connection));
    createInterface({ input: connection })
      // The connections of a killed worker are reset.
      .on("error", () => {})
      .once("line", (line) => this.#serve(JSON.parse(line), connection));
  }

  #serve(request, connection) {
    const isStep = STEPS.includes(request.action);
    if (isStep) this.#ordersByKey.set(request.key, this.#ordersById.get(request.order));
    const order = this.#ordersByKey.get(request.key);
    const send = (reply) => connection.end(`${JSON.stringify(reply)}\n`);
    // A task can end after it has registered an undo, and before the step has sent its request.
    if (!order) return send({ receipt: null });

    const answer = () => send(isStep ? order.perform(request) : order.undo(request));
    if (!order.actionsToHold.includes(request.action)) return answer();
    order.actionsToHold = [];
    order.answerHeld = () => {
      order.answerHeld = undefined;
      answer();
    };
  }
}
