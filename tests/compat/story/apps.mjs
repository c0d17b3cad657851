// An app at /v1: keys, a bound agent, history, a durable group and questions to people.

import assert from "node:assert/strict";
import { App, Peer } from "../../harness/realtime.mjs";
import { DAY_MS } from "../../harness/time.mjs";

const GROUP = { group: "crew", slots: 5 };

export async function fillApps(server) {
  const app = await App.make(server, { limits: { connections_max: 500 } });
  const page = await app.makeKey({
    type: "publishable",
    channel_patterns: ["**"],
    actions: ["publish", "subscribe", "presence"],
  });
  const revoked = await app.makeKey({ type: "secret" });
  await app.revoke(revoked);
  await app.owned("PATCH", "", { agents: [(await server.agent({ owner: app.owner })).id] });
  await app.namespace("runs/", { history_messages: 100, history_ms: DAY_MS });
  await app.namespace("jobs", { groups: true });
  const post = async (path, body) => {
    const answer = await app.call("POST", path, body);
    assert.ok(answer.status < 300, JSON.stringify(answer.body));
    return answer.body;
  };

  for (const n of [1, 2, 3])
    await post("/channels/runs%2F1/publish", { data: { n, text: "é😀" }, idempotencyKey: `key-${n}` });
  const member = await app.peer("member");
  await member.join("jobs", GROUP);
  await member.close();
  for (const data of ["first job", "second job"]) await post("/channels/jobs/publish", { data });

  const question = {
    to: "ada",
    from: "agent",
    question: { text: "Pay 10?" },
    options: ["yes", "no"],
    deadline_ms: DAY_MS,
  };
  const [open, answered] = [
    await post("/interventions", { ...question, idempotencyKey: "pay" }),
    await post("/interventions", question),
  ];
  const ada = await app.peer("ada");
  await ada.ask({ type: "intervention_reply", id: answered.id, answer: "yes" });
  await ada.close();

  const ofOwner = ["/apps", `/apps/${app.id}`, `/apps/${app.id}/keys`, `/apps/${app.id}/namespaces`];
  const ofBackend = [
    "/v1/channels/runs%2F1/history",
    "/v1/interventions?to=ada",
    `/v1/interventions/${open.id}`,
    `/v1/interventions/${answered.id}`,
  ];
  return {
    who: { appOwner: { id: app.owner.id, key: app.owner.token }, backend: { id: app.key.id, key: app.key.bearer } },
    asked: [...ofOwner.map((path) => ["appOwner", path]), ...ofBackend.map((path) => ["backend", path])],
    unfinished: { page: page.id, revoked: revoked.bearer, question, open: open.id },
  };
}

export async function continueApps(server, { backend }, { page, revoked, question, open }) {
  const post = (path, body, token = backend.key) => server.request("POST", `/v1${path}`, { token, body });
  const connect = async (query) => {
    const peer = new Peer(`${server.ws}/v1?${query}`);
    await peer.next("welcome");
    return peer;
  };
  assert.equal((await post("/tokens", { peerId: "ada" }, revoked)).status, 401);
  await (await connect(`key=${page}`)).close();

  const publish = async (idempotencyKey) =>
    (await post("/channels/runs%2F1/publish", { data: 4, idempotencyKey })).body.seq;
  assert.equal(await publish("key-2"), 2, "a repeated key names the stored message");
  assert.equal(await publish("key-4"), 4);
  assert.equal((await post("/interventions", { ...question, idempotencyKey: "pay" })).body.id, open);

  const ada = await connect(`token=${(await post("/tokens", { peerId: "ada" })).body.token}`);
  assert.equal((await ada.next("intervention")).id, open);
  assert.equal((await ada.ask({ type: "intervention_reply", id: open, answer: "no" })).type, "ack");
  assert.equal((await ada.ask({ type: "subscribe", channel: "runs/1", since: 2 })).recovered, true);
  assert.deepEqual([(await ada.next("message")).seq, (await ada.next("message")).seq], [3, 4]);
  await ada.ask({ type: "subscribe", channel: "jobs", ...GROUP });
  assert.deepEqual([(await ada.next("message")).data, (await ada.next("message")).data].sort(), [
    "first job",
    "second job",
  ]);
  await ada.close();
}
