// The ways to reach a task without naming it in a path: lists, filters, files, topics, tools and protocol endpoints.
// Each returns whether the caller has reached the task, and the text of the response.

import { CAPABILITIES } from "./purchases.mjs";
import { Files } from "../../harness/files.mjs";
import { modern, said } from "../../harness/mcp.mjs";
import { Line } from "../../harness/queues.mjs";
import { credentialOf } from "../../harness/rest.mjs";

const REFUSALS = ["not_found", "forbidden", "unauthorized"];

const request = ({ server, who }, method, path, body) =>
  server.request(method, `/api/v1${path}`, { ...credentialOf(path.startsWith("/admin") ? who.owner : who), body });

/** The task is reached if its id is in the list. */
const list = (pathOf) => async (asking) => {
  const { text } = await request(asking, "GET", pathOf(asking));
  return { isReached: new RegExp(`"(task_)?id":"${asking.id}"`).test(text), text };
};

/** Like `list`, after the seller has given up on the task. */
const listOfFailures = (path) => async (asking) => {
  const failure = { attempt: 1, error: "no", exhausted: true };
  await request({ ...asking, who: asking.seller }, "PUT", `/tasks/${asking.id}/fail`, failure);
  return list(() => path)(asking);
};

/** Asks for a file that the seller has uploaded for the task. A file in use cannot be deleted, even by its owner. */
const file = (method, suffix, body) => async (asking) => {
  const { id } = await new Files(asking.server, asking.seller).upload("{}", { task_id: asking.id });
  const { status } = await request(asking, method, `/files/${id}${suffix}`, body);
  return { isReached: status < 300 || status === 409, text: "" };
};

const topic = (name, mount, credential) => async (asking) => {
  const line = await Line.open(asking.server, credential(asking.who), { topic: `${name}:${asking.id}`, mount });
  line.close();
  return { isReached: line.joined.reason === undefined, text: JSON.stringify([line.joined, line.heard]) };
};

const a2a = (method) => async (asking) => {
  const { server, who, id } = asking;
  const body = { jsonrpc: "2.0", id: 1, method, params: { id } };
  const { text } = await server.request("POST", "/a2a/code", { key: who.key, headers: { "a2a-version": "1.0" }, body });
  return { isReached: "result" in JSON.parse(text), text };
};

export const OTHER_WAYS = {
  "GET /tasks": list(() => "/tasks"),
  "GET /tasks?descendants": list(() => "/tasks?descendants=true"),
  "GET /admin/tasks": list(() => "/admin/tasks"),
  "GET /admin/search": list(({ id }) => `/admin/search?q=${id}`),
  "GET /questions": list(() => "/questions"),
  "GET /admin/failures": listOfFailures("/admin/failures"),
  "GET /tasks/dead-letters": listOfFailures("/tasks/dead-letters"),
  "POST /tasks": async (asking) => {
    const child = { parent_task_id: asking.id, capability: "unserved" };
    const { status, text } = await request(asking, "POST", "/tasks", child);
    return { isReached: status < 300, text };
  },
  "POST /tasks/bulk": async (asking) => {
    const action = { action: "cancel", capability: CAPABILITIES[asking.subject], dry_run: true };
    const { data, text } = await request(asking, "POST", "/tasks/bulk", action);
    return { isReached: data.matching > 0, text };
  },
  "POST /events": async (asking) => {
    const event = { name: "paid", tags: { capability: CAPABILITIES[asking.subject] } };
    const { data, text } = await request(asking, "POST", "/events", event);
    return { isReached: data.tasks > 0, text };
  },
  "GET /files/{id}": file("GET", ""),
  "GET /files/{id}/metadata": file("GET", "/metadata"),
  "GET /files/{id}/charset": file("GET", "/charset"),
  "POST /files/{id}/url": file("POST", "/url", {}),
  "DELETE /files/{id}": file("DELETE", ""),
  "task:{task_id} at /socket": topic("task", "/socket", (agent) => agent),
  "task_stream:{task_id} at /socket/agent": topic("task_stream", "/socket/agent", (agent) => agent),
  "task_stream:{task_id} at /socket/hirer": topic("task_stream", "/socket/hirer", ({ owner }) => ({
    key: owner.token,
  })),
  "GetTask of A2A": a2a("GetTask"),
  "CancelTask of A2A": a2a("CancelTask"),
  "GET /openai/v1/responses/{id}": async ({ server, who, id }) => {
    const { status, text } = await server.request("GET", `/openai/v1/responses/resp_${id}`, { token: who.key });
    return { isReached: status < 300, text };
  },
};

/** Calls a tool with these arguments, but for another task. Whoever is let in may be told that they do not fit it. */
export const tool = (name, args) => async (asking) => {
  const params = { name, arguments: { ...args, task_id: asking.id } };
  const result = said((await modern(asking.server, asking.who, "tools/call", params)).message);
  return { isReached: !(result.failed && REFUSALS.includes(result.reason)), text: JSON.stringify(result) };
};
