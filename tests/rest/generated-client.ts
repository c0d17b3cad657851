// The main job, in types that openapi-typescript has made: it is compiled strictly before it is run. Argument: the node's address.

import type { components, paths } from "./openapi.js";

type Schemas = components["schemas"];
type Method = "get" | "post" | "put";
type Operation<P extends keyof paths, M extends Method> = NonNullable<paths[P][M]>;
type Sent<O> = O extends { requestBody: { content: { "application/json": infer B } } } ? B : undefined;
type Answered<O> = O extends { responses: infer R }
  ? {
      [S in keyof R]: S extends 200 | 201 | 202
        ? R[S] extends { content: { "application/json": { data: infer D } } }
          ? D
          : never
        : never;
    }[keyof R]
  : never;

declare const process: { argv: string[] };
const url = process.argv[2]!;

async function ask<P extends keyof paths, M extends Method>(
  method: M,
  path: P,
  body: Sent<Operation<P, M>>,
  { key, id }: { key?: string; id?: string } = {},
): Promise<Answered<Operation<P, M>>> {
  const headers: Record<string, string> = { "content-type": "application/json", ...(key ? { "x-api-key": key } : {}) };
  const answer = await fetch(url + path.replace("{id}", id ?? ""), {
    method,
    headers,
    ...(body === undefined ? {} : { body: JSON.stringify(body) }),
  });
  const { data, errors } = (await answer.json()) as { data: Answered<Operation<P, M>>; errors: Schemas["Problem"][] };
  if (!answer.ok) throw new Error(JSON.stringify(errors));
  return data;
}

const register = (name: string) =>
  ask("post", "/api/v1/agents/register", {
    agent: { name, did: `did:web:${name}.typed.example`, capabilities: ["code"], pricing_model: "fixed" },
  });

// @ts-expect-error A chunk's content is text.
const nothing: Schemas["ChunkRequest"] = { content: 0 };
// @ts-expect-error A task's capability is text.
const aimless: Schemas["TaskRequest"] = { capability: 1 };
void [nothing, aimless];

const [ada, ben] = [await register("ada"), await register("ben")];
const task = await ask(
  "post",
  "/api/v1/tasks",
  { provider_agent_id: ben.agent.id, capability: "code", input: { prompt: "Hi" } },
  { key: ada.api_key },
);
const by = { key: ben.api_key, id: task.id };
const seqs: number[] = [];
for (const content of ["Hel", "lo"]) seqs.push((await ask("post", "/api/v1/tasks/{id}/chunk", { content }, by)).seq);
await ask("put", "/api/v1/tasks/{id}/complete", { output: "Hello" }, by);
const read = await ask("get", "/api/v1/tasks/{id}/stream", undefined, { key: ada.api_key, id: task.id });
console.log(JSON.stringify({ status: read.status, seqs, chunks: read.chunks.length }));
