// What a task's members do, in every library and in hosted agents. A worker with one slot parks at every wait.

import assert from "node:assert/strict";
import { promised } from "../../harness/exact-times.mjs";
import { until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { answer, collect, failureOf, partsOf, questionOf, textOf } from "./project.mjs";

const APPROVE = ["approve", "Refund 40 EUR?", "refund"];
const PAY = [
  "step",
  "pay",
  [
    ["note", "paid"],
    ["value", 40],
  ],
];
const HANG = ["pause", 600_000];

export const HANDLER_CASES = {
  async "a replay repeats no output, step, child, question or sleep"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const operations = [
      ["call", "script", [["value", { n: 1 }]]],
      PAY,
      APPROVE,
      ["sleep", 2_300],
      ["call", "script", [["write", "only text"]]],
      APPROVE,
    ];
    const task = await project.submit([
      ...operations.flatMap((operation, n) => [["write", `${n}`], operation]),
      ["write", "."],
    ]);
    const live = collect(task.textStream());
    for (const [id, value] of [
      ["refund", true],
      ["refund-2", false],
    ]) {
      assert.equal((await questionOf(task)).id, id);
      await project.parked(task);
      await task.answer(id, value);
    }
    assert.deepEqual(await task.result(), [{ n: 1 }, 40, true, "only text", false]);
    assert.deepEqual(
      [(await live).join(""), project.notes(task), (await project.children(task)).length],
      ["012345.", ["paid"], 2],
    );
    assert.deepEqual(await partsOf(task, "tool_call"), [], "a question for staff has no placeholder");
    const { attempt, tries } = await project.record(task);
    assert.ok(attempt >= 5 && tries === 0, `attempt ${attempt}, ${tries} tries`);
  },

  async "quick answers, children and sleeps need no replay, and an unanswered question takes its default"(projects) {
    const project = await projects.withWorker();
    // On a busy machine, not every answer is quick.
    await until("a task ends in its first attempt", async () => {
      const task = await project.submit([
        ["call", "script", [["value", 1]]],
        ["ask", "Name?"],
        ["sleep", 50],
        ["fields"],
      ]);
      await answer(task, { name: "Ü" });
      const [child, name, [, attempt]] = await task.result();
      assert.deepEqual([child, name], [1, { name: "Ü" }]);
      return attempt === 1;
    });
    assert.equal(await (await project.submit([["ask", "Size?", "M", 100]])).result(), "M");
  },

  async "many approvals wait on one slot, a further task is served, and another worker finishes all"(projects) {
    const project = await projects.fresh();
    const first = await project.worker({ slots: 1 });
    const tasks = await Promise.all(Array.from({ length: sized(6, 50) }, () => project.submit([APPROVE, PAY])));
    for (const task of tasks) await project.parked(task);
    assert.equal(
      await (await project.submit([["value", 51]])).result({ signal: AbortSignal.timeout(promised(1_000)) }),
      51,
    );
    await first.kill();
    await project.worker({ slots: 1 });
    await Promise.all(tasks.map((task) => task.answer("refund", true)));
    for (const task of tasks)
      assert.deepEqual([await task.result(), (await project.record(task)).tries], [[true, 40], 0]);
  },

  async "a replay that asks something else under the same id fails and says where"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const task = await project.submit([["first", [APPROVE], [["approve", "Refund 4000 EUR?", "refund"], PAY]]]);
    await project.parked(task);
    await answer(task, true);
    assert.match((await failureOf(task)).message, /question 'refund' differs/);
    assert.deepEqual(project.notes(task), []);
  },

  async "a replay that misses an open question withdraws it, and loses none of its own text"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const earlier = ["all", [APPROVE], [["receive", "go"]]];
    const task = await project.submit([
      [
        "first",
        [earlier],
        [
          ["write", "New."],
          ["ask", "Something new?"],
        ],
      ],
    ]);
    await project.parked(task);
    await task.notify("go");
    const prompts = async () => (await task.questions()).map(({ prompt }) => prompt).join();
    await until("only the new question is open", async () => (await prompts()) === "Something new?");
    await answer(task, "yes");
    assert.equal(await textOf(task), "New.");
  },

  async "parallel calls are known by their input, and not by their place"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const [a, b] = ["a", "b"].map((name) => [["call", "script", [["value", name]]]]);
    const task = await project.submit([
      ["first", [["all", a, b, a]], [["all", b, a, a]]],
      ["write", "end"],
    ]);
    assert.deepEqual(
      [await task.result(), await textOf(task), (await project.children(task)).length],
      [["b", "a", "a"], "end", 3],
    );
  },

  async "parallel steps write one after the other, and a write outside them is an error"(projects) {
    const project = await projects.withWorker();
    const step = (name, ms) => [
      "step",
      name,
      [
        ["write", `<${name}`],
        ["pause", ms],
        ["write", `${name}>`],
      ],
    ];
    assert.equal(await textOf(await project.submit([["all", [step("a", 400)], [step("b", 1)]]])), "<bb><aa>");
    assert.match(
      await textOf(await project.submit([["all", [step("a", 400)], [["pause", 100], step("b", 1)]]])),
      /^(<aa><bb>|<bb><aa>)$/,
    );
    const mixed = await project.submit([
      [
        "all",
        [APPROVE],
        [
          ["pause", 10],
          ["write", "x"],
        ],
      ],
    ]);
    assert.match((await failureOf(mixed)).message, /outside a step .* parallel/);
  },

  async "parking waits for other branches' steps and unwinds the handler, which cannot catch it and go on"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const slow = [
      "step",
      "slow",
      [
        ["pause", 500],
        ["note", "slow"],
      ],
    ];
    const task = await project.submit([["try", [["finally", [["all", [APPROVE], [slow]]]]]], PAY]);
    await project.parked(task);
    await project.noted(task, "unwound");
    assert.deepEqual(project.notes(task), ["slow", "unwound"]);
    await answer(task, true);
    assert.deepEqual(await task.result(), [[true, null], 40]);
  },

  async "a step may wait, and what it wrote before is not repeated"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const task = await project.submit([
      ["write", "a"],
      ["step", "tool", [["write", "b"], PAY, ["write", "c"], APPROVE, ["write", "d"]]],
      ["write", "e"],
    ]);
    await project.parked(task);
    await answer(task, true);
    assert.deepEqual([await textOf(task), project.notes(task)], ["abcde", ["paid"]]);
  },

  async "a step's error that was caught is replayed, and one that ended the try is tried again"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const caught = await project.submit([
      [
        "try",
        [
          [
            "step",
            "pay",
            [
              ["note", "tried"],
              ["throw", "declined"],
            ],
          ],
        ],
      ],
      PAY,
      APPROVE,
    ]);
    await project.parked(caught);
    await answer(caught, true);
    assert.deepEqual(
      [await caught.result(), project.notes(caught)],
      [
        ["declined", 40, true],
        ["tried", "paid"],
      ],
    );
    const flaky = ["step", "flaky", [["first", [["retry", 0]], [["value", "ok"]]]]];
    assert.deepEqual(await (await project.submit([["all", [flaky], [["step", "slow", [["pause", 200]]]]]])).result(), [
      "ok",
      null,
    ]);
  },

  async "operations that clean up after an error cost the next try none of its output"(projects) {
    const project = await projects.withWorker();
    const fails = ["first", [["retry", 0]]];
    const harmless = (...script) => ["stepWith", { name: "tell", reversesNothing: true }, script];
    for (const [script, cleanUp] of [
      [[["step", "s", [["write", "b"], fails]]], harmless()],
      [
        [
          ["step", "s", [fails]],
          ["write", "b"],
        ],
        harmless(["call", "script", []]),
      ],
      [[["step", "s", []], fails, ["write", "b"]], harmless()],
    ]) {
      assert.equal(
        await textOf(
          await project.submit([
            ["write", "a"],
            ["rethrow", script, [cleanUp]],
            ["write", "c"],
          ]),
        ),
        "abc",
      );
    }
    assert.equal(await textOf(await project.submit([["rethrow", [fails, ["write", "a"]], [harmless()]]])), "a");
  },

  async "a step that fails repeats neither its output nor the running step of another branch"(projects) {
    const project = await projects.withWorker();
    const flaky = [
      "step",
      "flaky",
      [
        ["write", "Hello "],
        ["pause", 400],
        ["first", [["retry", 0]]],
        ["write", "world"],
      ],
    ];
    const task = await project.submit([
      [
        "all",
        [flaky],
        [
          ["pause", 50],
          [
            "step",
            "pay",
            [
              ["note", "paid"],
              ["pause", 700],
            ],
          ],
        ],
      ],
    ]);
    assert.deepEqual([await textOf(task), project.notes(task)], ["Hello world", ["paid"]]);
  },

  async "parallel branches with steps of one name get their own results again"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const branch = (name, ms) => [
      ["step", "fetch", [["pause", ms]]],
      ["step", "sum", [["value", name]]],
    ];
    const task = await project.submit([["all", branch("a", 400), branch("b", 1), branch("c", 200)], APPROVE]);
    await project.parked(task);
    await answer(task, true);
    assert.deepEqual(await task.result(), [["a", "b", "c"], true]);
  },

  async "Fatal is not retried, Retry names its delay, and a child's error is raised in its parent"(projects) {
    const project = await projects.withWorker();
    const child = ["call", "script", [["fatal", "no such order"]]];
    assert.equal(await (await project.submit([["try", [child]]])).result(), "no such order");
    const parent = await project.submit([child]);
    const { code, message } = await failureOf(parent);
    assert.deepEqual([code, message, (await project.record(parent)).tries], ["Fatal", "no such order", 1]);
    const delayed = await project.submit([["first", [["retry", 3_000]]]]);
    await delayed.result();
    const { created_at, completed_at, tries } = await project.record(delayed);
    assert.ok(Date.parse(completed_at) - Date.parse(created_at) >= 3_000 && tries === 1);
  },

  async "cancelling reaches a handler"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([["finally", [["note", "began"], HANG]]]);
    await project.noted(task, "began");
    await task.cancel();
    await project.noted(task, "unwound", { ms: promised(1_000) });
  },

  async "steering messages come once, also to a replay, and an answer is none"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const task = await project.submit(
      [["note", "began"], ["message"], ["pending"], ["ask", "Name?"], APPROVE, ["pending"]],
      { conversation: "steered" },
    );
    await project.noted(task, "began");
    await task.send("one");
    await project.parked(task);
    await task.send("a name");
    await project.parked(task);
    await task.send("two");
    await task.send("two");
    await answer(task, true);
    assert.deepEqual(await task.result(), ["one", [], "a name", true, ["two", "two"]]);
    assert.deepEqual(
      (await partsOf(task, "message")).map(({ text }) => text),
      ["one", "two", "two"],
    );
    assert.equal((await project.client.conversation("steered").turns()).length, 1);
  },

  async "the history has all earlier turns, in the forms of three providers"(projects) {
    const project = await projects.withWorker();
    const call = [{ name: "find", arguments: '{"id"' }, { arguments: ":7}" }].map((piece) => [
      "part",
      { type: "tool_call", id: "c1", ...piece },
    ]);
    const result = ["part", { type: "tool_result", call: "c1", output: { late: true } }];
    await project.submit([["part", { type: "reasoning", text: "Hm" }], ...call, result, ["write", "Late."]], {
      conversation: "told",
    });
    const url = "data:image/png;base64,AAAA";
    const message = { parts: [{ type: "file", url, media_type: "image/png" }] };
    const turn = await project.client
      .conversation("told")
      .send(message, { options: [["step", "own", [["write", "own"]]], ["history"]] });
    const around = (asked, answered, file) => {
      return [
        { role: "user", content: "hello" },
        { role: "assistant", ...asked },
        answered,
        { role: "assistant", content: "Late." },
        { role: "user", content: [file] },
      ];
    };
    const names = { toolCallId: "c1", toolName: "find" };
    assert.deepEqual(await turn.result(), {
      texts: ["hello", "Late.", ""],
      openai: around(
        {
          content: "",
          tool_calls: [{ id: "c1", type: "function", function: { name: "find", arguments: '{"id":7}' } }],
        },
        { role: "tool", tool_call_id: "c1", content: '{"late":true}' },
        { type: "image_url", image_url: { url } },
      ),
      anthropic: around(
        { content: [{ type: "tool_use", id: "c1", name: "find", input: { id: 7 } }] },
        {
          role: "user",
          content: [{ type: "tool_result", tool_use_id: "c1", content: '{"late":true}', is_error: false }],
        },
        { type: "image", source: { type: "base64", media_type: "image/png", data: "AAAA" } },
      ),
      aiSdk: around(
        { content: [{ type: "tool-call", ...names, input: { id: 7 } }] },
        {
          role: "tool",
          content: [{ type: "tool-result", ...names, output: { type: "text", value: '{"late":true}' } }],
        },
        { type: "file", data: url, mediaType: "image/png" },
      ),
    });
    const numbers = Array.from({ length: 51 }, (_, n) => `${n}`);
    for (const number of numbers)
      await (await project.client.submit("script", number, { conversation: "long", options: [] })).result();
    assert.deepEqual((await (await project.submit([["history"]], { conversation: "long" })).result()).texts, [
      ...numbers,
      "hello",
    ]);
  },

  async "a turn gets what the last completed one has kept, and a part of the history"(projects) {
    const project = await projects.withWorker();
    const send = (text, options, more) =>
      project.client.submit("script", text, { conversation: "kept", options, ...more });
    const first = await send("a", [["state"], ["keep", 1], ["place"]], { metadata: { org: "acme" } });
    assert.deepEqual(await first.result(), [0, ["kept", "acme"]]);
    const failed = await send("b", [
      ["keep", 2],
      ["step", "s", [["keep", 3]]],
    ]);
    assert.match((await failureOf(failed)).message, /keep\(\) outside steps/);
    const parked = await send("c", [["keep", 4], APPROVE, ["state"], ["recent", first.id], ["recent", 1]]);
    await project.parked(parked);
    await answer(parked, true);
    assert.deepEqual(await parked.result(), [true, 1, ["b", "c"], ["b", "c"]]);
    assert.equal(await (await send("d", [["state"]])).result(), 4);
    assert.deepEqual(await (await project.submit([["keep", 5], ["state"], ["place"]])).result(), [0, [null, null]]);
  },

  async "turns that name their agent wait and keep their order too"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const [{ id }] = await project.client.discover("script");
    for (const fields of [{}, { conversation: "named" }]) {
      const task = await project.submit([["write", "a"], PAY, APPROVE, ["write", "b"]], {
        provider_agent_id: id,
        ...fields,
      });
      await project.parked(task);
      const next = await project.submit([["history"]], { provider_agent_id: id, ...fields });
      await answer(task, true);
      assert.deepEqual([await textOf(task), project.notes(task)], ["ab", ["paid"]]);
      assert.deepEqual((await next.result()).texts, fields.conversation ? ["hello", "ab", "hello"] : ["hello"]);
    }
  },
};
