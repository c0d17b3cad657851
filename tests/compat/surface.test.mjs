// That the comparison of releases finds what is taken away, and lets come what is new.

import assert from "node:assert/strict";
import { test } from "node:test";
import { differences, withFixedTokens } from "./differences.mjs";
import { lost, matchBreaks } from "./surface.mjs";

const text = { type: "string" };
const answer = (schema) => ({ content: { "application/json": { schema } } });
const document = {
  paths: {
    "/tasks": {
      post: {
        parameters: [{ name: "X-Agent-ID" }],
        requestBody: answer({ $ref: "#/components/schemas/Request" }),
        responses: {
          201: answer({
            type: "object",
            properties: {
              id: text,
              parts: { type: "array", items: { type: "object", properties: { n: { type: "integer" } } } },
            },
          }),
          404: answer({}),
        },
      },
    },
  },
  components: {
    schemas: {
      Request: {
        type: "object",
        required: ["capability"],
        properties: {
          capability: text,
          kind: { type: "string", enum: ["a", "b"] },
          parent: { $ref: "#/components/schemas/Request" },
        },
      },
    },
  },
};
const topics = {
  channels: {
    task: {
      address: "task:{id}",
      "x-join": { type: "object", properties: { after: { type: "integer" } } },
      messages: {
        "receive.say": {
          payload: { type: "object", properties: { content: text } },
          "x-reply": { type: "object", properties: { seq: { type: "integer" } } },
        },
        "send.said": { payload: { type: "object", properties: { content: text } } },
      },
    },
  },
};
const then = () => ({
  "openapi.json": structuredClone(document),
  "asyncapi.json": structuredClone(topics),
  "errors.json": [{ reason: "not_found", rest_code: "NOT_FOUND", http_status: 404, retryable: false }],
  "config.toml": '[http]\nlisten = "127.0.0.1:4000"\n',
  "cli.txt":
    "Usage: muster <COMMAND>\n== serve\nUsage: muster serve [OPTIONS]\n\nOptions:\n      --config <CONFIG>  A file [env: MUSTER_CONFIG=]\n  -h, --help  Print help\n",
  "metrics.txt": '# HELP muster_x X.\n# TYPE muster_x counter\nmuster_x_total{kind="a"} 1\n',
  "tools.json": [
    { name: "get_task", inputSchema: { type: "object", required: ["task_id"], properties: { task_id: text } } },
  ],
  "python.txt": "Task\nTask.ask\nTask.ask(timeout)\n",
  "typescript.txt": "Agent\nAgent.setState\n",
  "rust.txt": "Host\nHost::run\n",
});

const written = (surface) =>
  Object.fromEntries(
    Object.entries(surface).map(([name, value]) => [name, typeof value === "string" ? value : JSON.stringify(value)]),
  );
/** What is found missing after a change. */
function after(change) {
  const now = then();
  change(now);
  return lost(written(then()), written(now));
}
const post = (now) => now["openapi.json"].paths["/tasks"].post;
const fields = (now) => now["openapi.json"].components.schemas.Request;
const replace = (name, from, to) => (now) => (now[name] = now[name].replace(from, to));

const CHANGES = {
  "POST /tasks is gone": (now) => delete now["openapi.json"].paths["/tasks"],
  "POST /tasks takes no X-Agent-ID any more": (now) => (post(now).parameters = []),
  "POST /tasks needs page now": (now) => post(now).parameters.push({ name: "page", required: true }),
  "POST /tasks takes no parent any more": (now) => delete fields(now).properties.parent,
  "POST /tasks needs kind now": (now) => fields(now).required.push("kind"),
  'POST /tasks kind takes no "b" any more': (now) => fields(now).properties.kind.enum.pop(),
  "POST /tasks capability was string, and is object": (now) => (fields(now).properties.capability = { type: "object" }),
  "POST /tasks has no parts[].n any more": (now) =>
    delete post(now).responses[201].content["application/json"].schema.properties.parts.items.properties.n,
  "POST /tasks answers 201 no more": (now) => delete post(now).responses[201],
  "topic task:{id} is gone": (now) => delete now["asyncapi.json"].channels.task,
  "task:{id} takes no after any more": (now) => delete now["asyncapi.json"].channels.task["x-join"].properties.after,
  "task:{id} send.said is gone": (now) => delete now["asyncapi.json"].channels.task.messages["send.said"],
  "task:{id} receive.say: the reply has no seq any more": (now) =>
    delete now["asyncapi.json"].channels.task.messages["receive.say"]["x-reply"].properties.seq,
  "error not_found: http_status was 404, and is 410": (now) => (now["errors.json"][0].http_status = 410),
  "error not_found is gone": (now) => now["errors.json"].pop(),
  "setting http.listen is gone": replace("config.toml", "listen", "address"),
  "command serve is gone": replace("cli.txt", "== serve", "== run"),
  "command serve takes no --config any more": replace("cli.txt", "--config", "--file"),
  "command serve takes no MUSTER_CONFIG any more": replace("cli.txt", "MUSTER_CONFIG", "MUSTER_FILE"),
  "command serve needs <NAME> now": replace("cli.txt", "serve [OPTIONS]", "serve [OPTIONS] <NAME>"),
  "metric muster_x is gone": replace("metrics.txt", /muster_x/g, "muster_y"),
  "metric muster_x was a counter, and is a gauge": replace("metrics.txt", "counter", "gauge"),
  "metric muster_x has no kind any more": replace("metrics.txt", "kind", "sort"),
  "the Python library has no Task.ask(timeout) any more": replace("python.txt", "timeout", "within"),
  "the TypeScript library has no Agent.setState any more": replace("typescript.txt", "setState", "store"),
  "the Rust library has no Host::run any more": replace("rust.txt", "run", "running"),
  "tool get_task is gone": (now) => now["tools.json"].pop(),
  "tool get_task needs why now": (now) =>
    now["tools.json"][0].inputSchema.required.push("why") && (now["tools.json"][0].inputSchema.properties.why = text),
};

for (const [finding, change] of Object.entries(CHANGES))
  test(`found: ${finding}`, () => assert.deepEqual(after(change), [finding]));

test("what is new breaks nothing", () => {
  const more = (now) => {
    now["openapi.json"].paths["/agents"] = { get: { responses: {} } };
    fields(now).properties.price = text;
    fields(now).properties.kind.enum.push("c");
    post(now).responses[201].content["application/json"].schema.properties.price = text;
    now["errors.json"].push({ reason: "other" });
    now["config.toml"] += "[log]\nlevel = 'info'\n";
    now["cli.txt"] += "== backup\nUsage: muster backup <FILE>\n";
  };
  assert.deepEqual(after(more), []);
});

test("a break covers only the findings that it spells out, and is stale without one", () => {
  const findings = ["GET /tasks/{id} has no a[].b any more", "command run is gone", "command run all is gone"];
  const patterns = ["* /tasks/{id} has no a[].b any more", "command run is gone", "command r.n all is gone", "command"];
  assert.deepEqual(matchBreaks(findings, patterns), {
    unlisted: ["command run all is gone"],
    stale: ["command r.n all is gone", "command"],
  });
});

test("answers are compared field by field", () => {
  const was = { id: 1, gone: null, list: [{ a: 1 }], online: true };
  assert.deepEqual(differences(was, { id: 1, list: [{ a: 1, b: 2 }], online: false, more: 1 }, "/x"), []);
  assert.deepEqual(differences(was, { id: 2, list: [], online: true }, "/x"), [
    "/x.id: 1 is now 2",
    "/x.list: 1 entries are now 0",
  ]);
  assert.deepEqual(differences(was, { list: [{ a: 1 }] }, "/x"), ["/x.id is gone", "/x.online is gone"]);
});

test("the end of a period may move, and whom a question is to may not", () => {
  assert.deepEqual(differences({ to: "Monday" }, { to: "Friday" }, "/analytics/agents"), []);
  assert.deepEqual(differences({ to: "owner" }, { to: "client" }, "/tasks"), ['/tasks.to: "owner" is now "client"']);
});

test("fixed tokens hide ids and times, but not which ids are equal", () => {
  const [task, other] = [crypto.randomUUID(), crypto.randomUUID()];
  const events = [{ id: task, thread: "chat-1", at: new Date(), created: 17 }, `${other}-2`, `call-${task}`];
  assert.deepEqual(withFixedTokens(events, "chat-1"), [
    { id: "<id 1>", thread: "<conversation>", at: "<time>", created: "<seconds>" },
    "<id 2>-2",
    "call-<id 1>",
  ]);
});
