// Checks that a replay follows the recorded path after a caught error or a changed input, or stops before a new effect.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, mock, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { Fatal, InvalidRequest } from "../typescript/dist/index.js";
import { effects, park, stopOf, TaskModel } from "./task-model.mjs";

mock.method(console, "warn", () => {});

async function collect(results) {
  const all = [];
  for await (const result of results) all.push(result);
  return all;
}

const CHILD_METHODS = {
  call: (task, input, options) => task.call("pay", input, options),
  start: (task, input, options) => task.start("pay", input, options),
  map: (task, input, options) => collect(task.map("pay", [input], options)),
};

describe("a replay", { concurrency: true }, () => {
  const OTHER_BRANCHES = {
    "throws again": (_task, error) => Promise.reject(error),
    "runs another step": (task, _error, effect) => task.step("other", effect("other")),
    "runs the step again": (task, _error, effect) => task.step("charge", effect("charge")),
    returns: () => {},
  };

  for (const [how, otherBranch] of Object.entries(OTHER_BRANCHES)) {
    test(`stops if the handler ${how} for the copy of an error`, async () => {
      const [model, effect] = [new TaskModel(), effects({ charge: 1 })];
      const end = await model.runTwice(async (task) => {
        try {
          await task.step("charge", effect("charge"));
        } catch (error) {
          if (!Object.keys(error).includes("isDeclined")) return otherBranch(task, error, effect);
          await task.step("invoice", effect("invoice"));
        }
        await park(task);
      });

      assert.deepEqual([...stopOf(end), end.error.details.step], ["replay_diverged", true, "charge"]);
      assert.match(end.error.message, /'charge' failed with Error/);
      assert.deepEqual(effect.log, ["charge failed", "invoice"]);
      assert.equal(model.record("charge").status, "caught");
    });
  }

  test("finds the failure stored before the fallback began", async () => {
    const model = new TaskModel();
    const end = await model.run((task) =>
      task
        .step("charge", effects({ charge: 1 })("charge"))
        .catch(() => task.step("invoice", () => model.record("charge"))),
    );
    assert.deepEqual([end.output.status, end.output.state.next], ["caught", "step:invoice#1"]);
  });

  test("does not begin after a refund, even if the report of the stop is lost", async () => {
    const [model, effect] = [new TaskModel(), effects({ ship: 1 })];
    const end = await model.runTwice((task) =>
      task.step("ship", effect("ship")).catch(async (error) => {
        await task.step("refund", effect("refund"));
        throw error;
      }),
    );
    assert.deepEqual(stopOf(end), ["step_after_failure", false]);
  });

  test("does not begin if a refund has failed, because the refund may still have had its effect", async () => {
    const [model, effect] = [new TaskModel(), effects({ ship: 1, refund: 1 })];
    const end = await model.run((task) =>
      task.step("ship", effect("ship")).catch(async (error) => {
        await Promise.allSettled([task.step("refund", effect("refund"))]);
        throw error;
      }),
    );
    assert.deepEqual(stopOf(end), ["step_after_failure", false]);
  });

  test("repeats a failed refund, and not the caught step that caused it", async () => {
    const [model, effect] = [new TaskModel(), effects({ ship: 1, refund: 1 })];
    const end = await model.runTwice(async (task) => {
      await task.step("ship", effect("ship")).catch(async (cause) => {
        await task.step("refund", effect("refund")).catch((error) => Promise.reject(Object.assign(error, { cause })));
        throw new Fatal("rolled back");
      });
    });
    assert.equal(end.error.message, "rolled back");
    assert.deepEqual(effect.log, ["ship failed", "refund failed", "refund"]);
  });

  for (const [method, createChild] of Object.entries(CHILD_METHODS)) {
    test(`gets the same rejection of ${method}`, async () => {
      const model = new TaskModel();
      const accept = model.routes.children;
      model.routes.children = () => [{ refusal: { reason: "insufficient_funds", needed: "8" } }];
      const handler = async (task) => {
        const error = await createChild(task, "x").catch((error) => error);
        await park(task);
        return [error instanceof InvalidRequest, error.code, error.details.needed];
      };

      await model.run(handler);
      model.routes.children = accept;
      model.skipSleeps();
      assert.deepEqual((await model.run(handler)).output, [true, "insufficient_funds", "8"]);
      assert.equal(model.children.size, 0);
    });

    test(`tries an uncaught rejection of ${method} again`, async () => {
      const model = new TaskModel();
      const accept = model.routes.children;
      model.routes.children = () => [{ refusal: { reason: "insufficient_funds" } }];
      assert.equal((await model.run((task) => createChild(task, "x"))).retry, true);
      model.routes.children = accept;
      assert.equal((await model.run((task) => createChild(task, "x"))).action, "complete");
      assert.deepEqual([model.children.size, model.warnings], [1, []]);
    });

    test(`in a retry finds the child of ${method} whose input has the task's id`, async () => {
      const [model, effect] = [new TaskModel(), effects({ ship: 2 })];
      const handler = async (task) => {
        await createChild(task, { reference: `order ${task.id}`, work: task.workId });
        await task.step({ name: "label", id: task.id }, effect("label"));
        return task.step("ship", effect("ship"));
      };

      for (const _ of [1, 2]) await model.run(handler).then(() => model.retry());
      assert.equal((await model.run(handler)).output, "ship");
      assert.deepEqual([...model.children.values()], [{ reference: "order task-1", work: "task-1" }]);
      assert.deepEqual(effect.log, ["label", "ship failed", "ship failed", "ship"]);
    });

    test(`stops before ${method} with a changed input`, async () => {
      const model = new TaskModel();
      const end = await model.runTwice((task) => createChild(task, { at: task.attempt }).then(() => park(task)));
      assert.deepEqual([stopOf(end), model.children.size], [["child_input_changed", true], 1]);
    });

    test(`is not needed for ${method} to reject a key`, async () => {
      const model = new TaskModel();
      const end = await model.run(async (task) => createChild(task, "x", { key: "invoice-7" }));
      assert.deepEqual([end.error.type, end.error.details.field, end.retry], ["invalid_payload", "key", false]);
      assert.equal(model.children.size, 0);
    });
  }

  test("passes an operation that was rejected before it had a record", async () => {
    const model = new TaskModel();
    const end = await model.runTwice(async (task) => {
      const error = await task.ask("When?", { timeoutMs: "soon" }).catch((error) => error);
      await task.step("fallback", () => {});
      await park(task);
      return error instanceof Fatal;
    });
    assert.deepEqual([end.output, model.warnings], [true, []]);
  });

  test("lets a slower branch match its child before a new child is created", async () => {
    const model = new TaskModel();
    const end = await model.runTwice(async (task) => {
      const slowBranch = new Promise((resolve) => setTimeout(resolve, 50)).then(() => task.call("pay", "first"));
      await Promise.all([slowBranch, task.attempt > 1 && task.call("pay", "second")]);
      await park(task);
    });
    assert.deepEqual([end.action, model.children.size, model.warnings], ["complete", 2, []]);
  });

  test("stops before a renamed step, also in a retry", async () => {
    const [model, effect] = [new TaskModel(), effects()];
    const handler = (task) => task.step(task.attempt > 1 ? "pay" : "charge", effect("charge")).then(() => park(task));
    assert.equal((await model.runTwice(handler)).error.details.warning, "step_not_replayed");
    model.retry();
    assert.equal((await model.run(handler)).error.type, "strict_stop");
    assert.deepEqual(effect.log, ["charge"]);
  });

  test("stops before a step with a new id, unless it is other work and the recorded steps overlapped", async () => {
    async function replayWith(isParallel, newOrder) {
      const [model, effect] = [new TaskModel(), effects()];
      const end = await model.runTwice(async (task) => {
        const pay = (order, id = order) => task.step({ name: "pay", id }, effect(order), order);
        if (task.attempt > 1) await pay(newOrder, "new");
        if (isParallel) await Promise.all([pay("a"), pay("b")]);
        else await pay("a");
        await park(task);
      });
      return [end.error?.details.warning, effect.log];
    }

    const ends = await Promise.all([replayWith(false, "c"), replayWith(true, "c")]);
    assert.deepEqual(ends, [
      ["step_not_replayed", ["a"]],
      [undefined, ["a", "b", "c"]],
    ]);
  });

  test("continues steps that queue for a semaphore in another order, if their arguments differ", async () => {
    const [model, effect] = [new TaskModel(), effects()];
    const end = await model.runTwice(async (task) => {
      const orders = task.attempt === 1 ? ["a", "b"] : ["c", "d", "a", "b"];
      async function payInTurn() {
        for (let order; (order = orders.shift());) await task.step({ name: "pay", id: order }, effect(order), order);
      }
      await Promise.all([payInTurn(), payInTurn()]);
      await park(task);
    });
    assert.deepEqual([end.error, effect.log], [undefined, ["a", "b", "c", "d"]]);
  });

  test("stops if it skips the first of two children of one target", async () => {
    const end = await new TaskModel().runTwice(async (task) => {
      if (task.attempt === 1) await task.call("pay", "a");
      await task.call("pay", "b");
      await park(task);
    });
    assert.deepEqual(stopOf(end), ["step_not_replayed", true]);
  });

  test("waits for a slow branch before it repeats a step that was interrupted without a record", async () => {
    const model = new TaskModel();
    const end = await model.runTwice((task) => {
      const isFirst = task.attempt === 1;
      const slow = task.step("slow", () => isFirst && once(task.signal, "abort"));
      const late = sleep(isFirst ? 0 : 1_200).then(() => task.step("late", () => {}));
      return Promise.all([slow, late.then(() => isFirst && model.attempt.interrupt("lost"))]);
    });
    assert.equal(end.action, "complete");
  });

  test("stops at a gap in the copy of an error only if the handler reads the gap", async () => {
    class Gateway {}
    async function endAfter(use) {
      const decline = () => {
        throw Object.assign(new Error("no"), { apiKey: "secret", gateway: new Gateway() });
      };
      return new TaskModel().runTwice(async (task) => {
        const error = await task.step("charge", decline).catch((error) => error);
        await park(task);
        await use(error, task);
      });
    }

    for (const use of [({ apiKey }) => apiKey, ({ gateway }) => gateway instanceof Gateway]) {
      assert.deepEqual(stopOf(await endAfter(use)), ["replay_diverged", true]);
    }
    const rethrowInStep = (error, task) => assert.rejects(task.step("log", () => Promise.reject(error)));
    for (const use of [
      ({ message }) => message,
      (error) => inspect(error),
      ({ gateway }) => inspect(gateway),
      rethrowInStep,
    ]) {
      assert.equal((await endAfter(use)).action, "complete");
    }
  });
});

describe("a step after a failure that is thrown again", { concurrency: true }, () => {
  const REFUNDS = {
    step: (task) => task.step("refund", () => {}),
    map: (task) => collect(task.map("refund", [1])),
    race: (task) => task.race({ refund: () => task.step("refund", () => {}) }),
  };
  const shipOrRefund = (task, effect, refund) =>
    task.step("ship", effect("ship")).catch((error) => refund(task).then(() => Promise.reject(error)));

  for (const [kind, refund] of Object.entries(REFUNDS)) {
    test(`stops the task (${kind})`, async () => {
      const model = new TaskModel();
      const { error, retry } = await model.run((task) => shipOrRefund(task, effects({ ship: 1 }), refund));
      assert.deepEqual([error.type, error.details.cause.message, retry], ["strict_stop", "ship is down", false]);
    });
  }

  test("allows the next try if it reverses nothing, also after the handler's own error", async () => {
    const notify = (task) => task.step({ name: "notify", reversesNothing: true }, () => {});
    const effect = effects({ ship: 1, check: 1 });
    assert.equal((await new TaskModel().runTwice((task) => shipOrRefund(task, effect, notify))).output, "ship");

    const end = await new TaskModel().runTwice(async (task) => {
      await Promise.try(effect("check")).catch((error) => notify(task).then(() => Promise.reject(error)));
      return task.step("ship", effect("ship"));
    });
    assert.equal(end.output, "ship");
  });

  test("stops the task inside a step that has retries", async () => {
    const [model, effect] = [new TaskModel(), effects({ ship: 1 })];
    const order = { name: "order", retries: 1, backoffMs: 0 };
    const end = await model.run((task) => task.step(order, () => shipOrRefund(task, effect, REFUNDS.step)));
    assert.deepEqual(
      [end.error.type, effect.log, model.record("refund").cleanup],
      ["strict_stop", ["ship failed"], true],
    );
  });
});

describe("the partial output of a caught failure", { concurrency: true }, () => {
  const failingStep = (task) =>
    task.step("draft", () => task.write("Half").then(() => Promise.reject(new Error("no"))));
  const FAILURES = {
    step: failingStep,
    "inner step": (task) => task.step("outer", () => failingStep(task)),
    race: (task) => task.race({ draft: () => failingStep(task) }),
    "streamed child": (task) => task.call("writer", "x", { stream: true }),
  };
  const FALLBACKS = {
    step: (task) => task.step("fallback", () => task.write("Whole")),
    write: (task) => void task.write("Whole"),
    return: () => {},
  };

  function modelWithFailingChild() {
    const model = new TaskModel();
    model.routes.children = () => [{ child: { id: "child", capability: "writer", status: "failed", error: {} } }];
    model.routes.events = async function* () {
      yield { event: "stream.joined", seq: 1 };
      yield { event: "stream.chunk", seq: 1, content: "Half" };
      yield { event: "stream.error", error: {} };
    };
    return model;
  }

  for (const [failure, fail] of Object.entries(FAILURES)) {
    for (const [fallback, goOn] of Object.entries(FALLBACKS)) {
      test(`of a ${failure} is taken back before a ${fallback}`, async () => {
        const model = modelWithFailingChild();
        const handler = async (task) => {
          await task.write("Hi. ");
          await fail(task).catch(() => goOn(task));
        };

        assert.equal((await model.run(handler)).sleep_ms, 0);
        assert.equal((await model.run(handler)).action, "complete");
        assert.deepEqual([model.text, model.warnings], [fallback === "return" ? "Hi. " : "Hi. Whole", []]);
      });
    }
  }

  for (const [fallback, goOn] of Object.entries(FALLBACKS)) {
    const expected = fallback === "return" ? "Hi. " : "Hi. Whole";

    test(`is taken back before a ${fallback} even if it was final`, async () => {
      const model = new TaskModel();
      const draft = (task) => task.step("intro", () => task.write("Intro")).then(() => Promise.reject(new Error("no")));
      const end = await model.runTwice(async (task) => {
        await task.step("greet", () => task.write("Hi. "));
        await task.step("draft", draft, task).catch(() => goOn(task));
      });
      assert.deepEqual([end.action, model.text], ["complete", expected]);
    });

    for (const canKeep of [true, false]) {
      test(`inside a step is taken back before a ${fallback}, ${canKeep ? "kept" : "in its slot"}`, async () => {
        const [model, effect] = [Object.assign(new TaskModel(), { canKeep }), effects()];
        const handler = async (task) => {
          await task.write("Hi. ");
          await task.step("tool", async () => {
            effect("tool")();
            await task.step("first", () => {});
            await failingStep(task).catch(() => goOn(task));
          });
        };

        if (!canKeep) assert.equal((await model.run(handler)).sleep_ms, 0);
        assert.equal((await model.run(handler)).action, "complete");
        assert.deepEqual([model.text, effect.log], [expected, ["tool"]]);
      });
    }
  }
});

test("a charge above the limit has the same code in a replay", async () => {
  const model = new TaskModel({ client_agent_id: "buyer", provider_agent_id: "seller", up_to: "1" });
  const end = await model.runTwice((task) =>
    task.charge(2).catch((error) => park(task).then(() => Promise.reject(error))),
  );
  assert.deepEqual([end.error.type, end.retry], ["invalid_amount", false]);
});
