// What the worker and the client of every library do as programs.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import net from "node:net";
import { pipeline } from "node:stream/promises";
import tls from "node:tls";
import { Client } from "muster-agents/client";
import { freePort, until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { failureOf, partsOf, textOf } from "./project.mjs";

export const PROCESS_CASES = {
  async "discovery reads all pages"(projects) {
    const project = await projects.fresh();
    await Promise.all(Array.from({ length: 101 }, () => project.server.agent({ capabilities: ["common"] })));
    assert.deepEqual(await project.caller([["discover", "common"]]), [Array(101).fill(false)]);
  },

  async "fast tokens are joined, long texts are split, and any character arrives"(projects) {
    const project = await projects.withWorker();
    const fast = await project.submit([["repeat", 20_000, [["write", "ab "]]]]);
    assert.equal(await textOf(fast), "ab ".repeat(20_000));
    assert.ok((await partsOf(fast, "text")).length < 10_000);
    const odd = 'a\u2028\u0085\r\n\ndata: \0"\\😀 ';
    assert.ok(
      (await textOf(await project.submit([["repeat", 12, [["write", odd.repeat(7_000)]]]]))) === odd.repeat(84_000),
    );
    assert.equal((await project.caller([["task", (await project.submit([["write", odd]])).id], ["text"]]))[1], odd);
  },

  async "large results pass, and what the server refuses fails only its own task"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker();
    assert.equal(
      (await (await project.submit([["step", "large", [["large", 2_000_000]]]])).result()).length,
      2_000_000,
    );
    for (const [script, message] of [
      [[["large", 10_000_000]], /bytes/],
      [[["step", "large", [["large", 10_000_000]]]], /bytes/],
      [
        [
          ["part", { type: "tool_result" }],
          ["pause", 600_000],
        ],
        /is missing/,
      ],
    ]) {
      assert.match((await failureOf(await project.submit(script))).message, message);
    }
    assert.doesNotMatch(worker.err, /reconnecting/);
  },

  async "an error has its type, message and traceback, and its try's text does not stay"(projects) {
    const project = await projects.withWorker();
    const { type, message, details } = (await failureOf(await project.submit([["throw", "broken"]], { tries_max: 1 })))
      .details.last_error;
    assert.deepEqual([type, message], ["Error", "broken"]);
    assert.match(details.traceback, /program\.py|script\.mjs|main\.rs/);
    const task = await project.submit([
      [
        "first",
        [
          ["write", "half"],
          ["retry", 0],
        ],
        [["value", "whole"]],
      ],
    ]);
    await task.result();
    assert.equal((await project.caller([["task", task.id], ["text"]]))[1], "whole");
  },

  async "workers that start together each add their capability, and may have over 100 slots"(projects) {
    const project = await projects.fresh();
    await Promise.all([project.worker({ slots: 120 }), project.worker({ capability: "other" })]);
    assert.equal(await (await project.submit([["call", "other", [["value", 1]]]])).result(), 1);
    const tasks = await Promise.all(
      Array.from({ length: 120 }, () =>
        project.submit([
          ["note", "began"],
          ["pause", 600_000],
        ]),
      ),
    );
    for (const task of tasks) await project.noted(task, "began");
  },

  async "SIGTERM under load finishes what it can and uses no try"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker({ drainMs: 5_000 });
    const long = await project.submit([
      ["step", "s", [["write", "a"]]],
      ["write", "b"],
      ["note", "began"],
      ["first", [["pause", 600_000]]],
    ]);
    await project.noted(long, "began");
    const tasks = await Promise.all(
      Array.from({ length: sized(30, 100) }, () =>
        project.submit([
          ["note", "began"],
          ["write", "a"],
          ["pause", 100],
          ["write", "b"],
        ]),
      ),
    );
    assert.equal(await worker.kill("SIGTERM"), 0, worker.err);
    await project.worker();
    for (const task of [long, ...tasks])
      assert.deepEqual([await textOf(task), (await project.record(task)).tries], ["ab", 0]);
    for (const task of tasks) assert.deepEqual(project.notes(task), ["began"]);
  },

  async "a wrong URL or key ends a worker with one sentence, and so does a revoked key"(projects) {
    const project = await projects.fresh();
    const wrong = [
      { MUSTER_URL: `http://127.0.0.1:${await freePort()}` },
      { MUSTER_URL: `${project.server.url}/elsewhere` },
      { MUSTER_URL: `${project.server.url}/console` },
      { MUSTER_URL: "http://not a host:x" },
      { MUSTER_KEY: `ap_${"x".repeat(43)}` },
      { MUSTER_KEY: "ap_…" },
      { MUSTER_KEY: project.owner.token },
    ];
    await Promise.all(
      wrong.map(async (env) => {
        const worker = project.startWorker({ env });
        assert.equal(await worker.ended, 1);
        assert.match(worker.err, new RegExp(`^.*${Object.keys(env)}.*\\.\n$`));
      }),
    );
    const worker = await project.worker();
    await project.server.ok("POST", "/api/v1/auth/rotate-key", { key: project.env.MUSTER_KEY });
    assert.equal(await worker.ended, 1);
    assert.match(worker.err, /MUSTER_KEY.*\.\n$/);
  },

  async "worker and caller speak TLS, and pass a proxy by on loopback"(projects) {
    const project = await projects.fresh();
    const {
      server: { port },
      home,
      t,
    } = project;
    const request = [
      "req",
      "-x509",
      "-newkey",
      "rsa:2048",
      "-nodes",
      "-subj",
      "/CN=localhost",
      "-keyout",
      "key.pem",
      "-out",
      "cert.pem",
    ];
    await project
      .start(["openssl", ...request, "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"])
      .succeeds();
    const [key, cert] = await Promise.all(["key.pem", "cert.pem"].map((name) => readFile(home.file(name))));
    const front = tls.createServer({ key, cert }, (near) =>
      pipeline(near, net.connect(port, "127.0.0.1"), near).catch(() => {}),
    );
    await once(front.listen(0, "127.0.0.1"), "listening");
    t.after(() => front.close());
    const trust = { SSL_CERT_FILE: "cert.pem", NODE_EXTRA_CA_CERTS: "cert.pem" };
    const env = {
      ...trust,
      MUSTER_URL: `https://127.0.0.1:${front.address().port}`,
      https_proxy: `http://127.0.0.1:${await freePort()}`,
    };
    await project.worker({ env });
    assert.equal(
      (await project.caller([["submit", "script", "", { options: [["write", "a"]] }], ["text"]], env))[1],
      "a",
    );
  },

  async "a .env is read as editors save it, if it is in UTF-8"(projects) {
    const project = await projects.fresh();
    const { MUSTER_URL, MUSTER_KEY } = project.env;
    const lines = `\ufeffexport MUSTER_URL = "${MUSTER_URL.slice(7)}/api/v1/"\r\nMUSTER_KEY=old\r\nMUSTER_KEY='${MUSTER_KEY}' # für uns\r\n# MUSTER_KEY=older`;
    await writeFile(project.home.file(".env"), lines);
    assert.deepEqual(await project.caller([["discover", "none"]]), [[]]);

    await writeFile(project.home.file(".env"), lines, "utf16le");
    const worker = project.startWorker();
    assert.notEqual(await worker.ended, 0);
    assert.match(worker.err, /save it as UTF-8/i);
  },

  async "a handler and its children run under the caller's trace"(projects) {
    const project = await projects.fresh();
    await project.worker({ traces: true });
    const trace = "0af7651916cd43dd8448eb211c80319c";
    const task = await project.submit([["trace"], ["call", "script", [["trace"]]]], {
      metadata: { traceparent: `00-${trace}-b7ad6b7169203331-01` },
    });
    assert.deepEqual(await task.result(), [trace, trace]);
  },

  async "a caller sets rules, tags tasks, and finds and cancels many"(projects) {
    const project = await projects.withWorker();
    const [tags, pause] = [{ org: "A & B, ü" }, "stop / now?"];
    const tagged = (n) => [["submit", "script", { n }, { tags, options: [["tag", "org"]] }]];
    const steps = [
      [["rule", "rate", { per: "org", use: { tasks: 9 }, every_ms: 1_500 }], 1_500],
      [["rule", pause, { match: tags, running: 0 }], null],
      [["rules"], ["rate", pause]],
      ...Array.from({ length: 3 }, (_, n) => tagged(n)),
      [
        ["tasks", { tags, created_after: "1h" }, 2],
        [2, 1],
      ],
      [
        ["bulk", "cancel", { tags }, true],
        [3, 0],
      ],
      [
        ["bulk", "cancel", { tags }, false],
        [3, 3],
      ],
      [["bulk", "cancel", { tags: { org: null } }, false], { error: "invalid_payload" }],
      tagged(0),
      ...[pause, pause, "rate"].map((name) => [["deleteRule", name], null]),
      [["result"], tags.org],
      [["taggedToken", "u42", "script", tags]],
    ];
    const results = await project.caller(steps.map(([instruction]) => instruction));
    assert.deepEqual(
      steps.map((step, n) => [step[0], results[n]].slice(0, step.length)),
      steps,
    );
    const page = new Client({ url: project.server.url, key: results.at(-1) });
    const turn = await page.submit("script", "Hi", { conversation: "tagged", options: [["tag", "org"]] });
    assert.equal(await turn.result(), tags.org);
  },

  async "a caller converses, answers, steers and cancels, and its errors have the server's codes"(projects) {
    const project = await projects.withWorker();
    const user = "ü 4/2&x=1";
    const turn = (options) => ["submit", "script", "Hi", { conversation: "c:1", user, options }];
    const once = ["submit", "script", "Hi", { key: "k", options: [["pause", 600_000]] }];
    const steps = [
      [["history", "c:1", user], []],
      [turn([["approve", "Pay?", "pay"], ["message"], ["write", "Paid."]])],
      [["question"], "Pay?"],
      [["answer", "pay", "maybe"], { error: "invalid_payload" }],
      [["answer", "pay", true], null],
      [["answer", "pay", false], { error: "already_answered" }],
      [["send", "quickly"], null],
      [["text"], "Paid."],
      [["result"], [true, "quickly"]],
      [
        ["history", "c:1", user],
        ["Hi", "Paid."],
      ],
      [turn([["pause", 600_000]])],
      [["stop", "c:1", user], null],
      [["text"], { error: "cancelled" }],
      [["delete", "c:1", user], null],
      [["history", "c:1", user], []],
      [once],
      [["cancel"], null],
      [once],
      [["result"], { error: "cancelled" }],
      [["task", "../agents"]],
      [["result"], { error: "not_found" }],
      [["discover", "script"], [true]],
      [["token", "u42", "script", { plan: "pro" }]],
    ];
    const results = await project.caller(steps.map(([instruction]) => instruction));
    assert.deepEqual(
      steps.map((step, n) => [step[0], results[n]].slice(0, step.length)),
      steps,
    );
    const page = new Client({ url: project.server.url, key: results.at(-1) });
    assert.deepEqual(await (await page.submit("script", "Hi", { conversation: "c", options: [["fields"]] })).result(), [
      "Hi",
      1,
      "u42",
      "pro",
    ]);
  },

  async "a restart is an event among the parts, and an error only where it takes text back"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker();
    const hang = ["first", [["pause", 600_000]]];
    const taken = await project.submit([["write", "a"], hang]);
    const kept = await project.submit([
      ["step", "s", [["write", "a"]]],
      ["part", { type: "reasoning", text: "Hm" }],
      hang,
      ["write", "b"],
    ]);
    const readers = [
      [taken, "text", "text"],
      [kept, "text"],
      [kept, "parts"],
    ].map(async ([{ id }, ...reads]) => {
      return (await project.caller([["task", id], ...reads.map((read) => [read])])).slice(1);
    });
    await until("all is read", () => project.notes(taken).length === 1 && project.notes(kept).length === 4);
    await worker.kill();
    await project.worker();
    assert.deepEqual(await Promise.all(readers), [
      [{ error: "restarted" }, "a"],
      ["ab"],
      [["text", "step", "reasoning", "restart", "reasoning", "text"]],
    ]);
  },
};
