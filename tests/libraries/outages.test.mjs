// The cases that take their time, for all three libraries at once: nodes that go away, and handlers that block.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { Server, sleep } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { Project, textOf } from "./lib/project.mjs";

const inEachLanguage = (t, server, work) => {
  return Promise.all(
    ["python", "typescript", "rust"].map(async (language) => work(await Project.open(t, server, language))),
  );
};

/** At both sizes the answer and the tasks take about as long. */
const [WORDS, WORD_MS] = sized([75, 100], [300, 25]);
const [TASKS, CHILD_MS] = sized([10, 700], [25, 200]);

/** One caller reads a long answer and another submits task after task, while `disturb` runs. */
async function losesNothing(t, server, disturb) {
  const words = Array.from({ length: WORDS }, (_, n) => `${n} `);
  const long = words.flatMap((word) => [
    ["write", word],
    ["pause", WORD_MS],
  ]);
  const short = [
    ["step", "s", [["note", "ran"]]],
    [
      "call",
      "script",
      [
        ["pause", CHILD_MS],
        ["value", 1],
      ],
    ],
  ];
  const checks = await inEachLanguage(t, server, async (project) => {
    await project.worker();
    const task = await project.submit([["note", "began"], ...long, ["message"]]);
    const reader = project.caller([["task", task.id], ["text"]]);
    const submitter = project.caller(
      Array.from({ length: TASKS }, () => [["submit", "script", "", { options: short }], ["result"]]).flat(),
    );
    await project.noted(task, "read");
    return async () => {
      await task.send("end");
      assert.equal((await reader)[1], words.join(""), project.language);
      assert.equal(project.notes(task).filter((note) => note === "began").length, 1);
      for (const [n, result] of (await submitter).entries()) {
        assert.deepEqual(n % 2 ? result : project.notes({ id: result }), n % 2 ? 1 : ["ran"], project.language);
      }
      assert.equal((await project.get("/tasks?limit=100")).length, TASKS + 1);
    };
  });
  await disturb();
  await Promise.all(checks.map((check) => check()));
}

describe("the libraries", { concurrency: true, timeout: 300_000 }, () => {
  test("a node that is killed and restarted loses and repeats nothing", async (t) => {
    const server = await Server.start();
    t.after(() => server.end());
    await losesNothing(t, server, async () => {
      for (let round = 0; round < 2; round += 1) {
        await server.kill();
        await server.startAgain();
        await sleep(2_000);
      }
    });
  });

  describe("behind a balancer", () => {
    const world = onCluster();

    test("a rolling restart of three nodes loses and repeats nothing", (t) => {
      return losesNothing(t, world.front, async () => {
        for (const node of world.nodes) {
          await node.stop();
          await world.cluster.restart(node.name);
          await world.cluster.seen();
          await sleep(1_000);
        }
      });
    });
  });

  test("TypeScript: a task that is assigned during a short block runs once afterwards, and uses no try", async (t) => {
    const server = await Server.start({ set: ["queue.grace_ms=60000"] });
    t.after(() => server.end());
    const project = await Project.open(t, server, "typescript");
    await project.worker();
    // The server closes the silent socket before this block ends.
    const blocking = await project.submit(
      [
        ["note", "began"],
        ["block", 8_000],
        ["write", "a"],
      ],
      { tries_max: 1 },
    );
    await project.noted(blocking, "began");
    const unread = await project.submit(
      [
        ["note", "ran"],
        ["write", "b"],
      ],
      { tries_max: 1 },
    );
    assert.deepEqual([await textOf(blocking), await textOf(unread), project.notes(unread)], ["a", "b", ["ran"]]);
  });

  test("a handler that blocks or is silent keeps its claim", async (t) => {
    // Longer than the socket's idle timeout and the grace after it.
    const ms = sized(25_000, 110_000);
    const server = await Server.start({
      set: sized(["limits.socket_idle_timeout_ms=10000", "limits.longpoll_window_ms=1000"], []),
    });
    t.after(() => server.end());
    const survives = (instruction) => async (project) => {
      await project.worker();
      const task = await project.submit(
        [
          ["write", "a"],
          [instruction, ms],
          ["write", "b"],
        ],
        { quiet_ms: 10_000, tries_max: 1 },
      );
      assert.equal(await textOf(task), "ab");
    };
    await Promise.all(["block", "pause"].map((instruction) => inEachLanguage(t, server, survives(instruction))));
  });
});
