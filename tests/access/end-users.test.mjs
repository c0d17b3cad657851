// End users, with the app's own tokens and with an identity provider's. access.md has them on every route.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import jwt from "jsonwebtoken";
import {
  act,
  answers,
  appFor,
  approval,
  call,
  Chat,
  DAY_MS,
  delegate,
  follow,
  shout,
  textOf,
  write,
} from "../harness/conversations.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { credit, money } from "../harness/money.mjs";
import { IdentityProvider } from "./lib/oidc.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";

const inSeconds = (seconds) => Math.floor(Date.now() / 1_000) + seconds;
const statusOf = async ({ server }, token) => (await server.request("GET", "/api/v1/conversations", { token })).status;

describe("end users", () => {
  const world = onQueues();
  async function serving(settings, does) {
    const fleet = await world.fleet();
    const app = await appFor(fleet, settings);
    const ada = app.user("ada", { metadata: { plan: "pro" } });
    return { fleet, app, ada, chat: new Chat(fleet, "chat", ada), worker: await fleet.worker({ slots: 5, does }) };
  }

  test("two users with the same conversation name share nothing", async () => {
    const { fleet, app, chat } = await serving({}, shout);
    const [bob, agent] = [new Chat(fleet, "chat", app.user("bob")), new Chat(fleet)];
    const hers = await chat.exchange("hers", { key: "k" });
    await bob.exchange("his", { key: "k" });
    assert.deepEqual(
      [await chat.turns(), await bob.turns(), await agent.turns({ external_client: "ada" })].map((turns) =>
        turns.map(textOf),
      ),
      [["HERS"], ["HIS"], ["HERS"]],
    );
    assert.equal((await agent.ask("GET")).status, 404);
    assert.equal((await bob.ask("GET /turns?external_client=ada")).status, 403);
    for (const refused of [
      await bob.ask(`GET /turns?task_id=${hers.id}`),
      await bob.trySend("x", { previous_task_id: hers.id }),
      await bob.ask("PATCH", { head_task_id: hers.id }),
    ]) {
      assert.equal(refused.status, 422, refused.text);
    }
    await bob.ok("DELETE");
    assert.equal((await chat.turns()).length, 1);
  });

  test("the app sets a turn's terms and pays; the user sets only message and target", async () => {
    const { fleet, app, chat, worker } = await serving({ task: { price: "2" } });
    await credit(world.server, fleet.client, "3");
    for (const more of [
      { price: "0" },
      { priority: "urgent" },
      { external_client: "bob" },
      { capability: "other" },
      { provider_agent_id: worker.agent.id },
    ]) {
      assert.equal((await chat.trySend("a", more)).status, 403, JSON.stringify(more));
    }
    assert.equal((await new Chat(fleet, "chat", app.user("bob", { targets: ["other"] })).trySend("a")).status, 403);
    const text = { type: "text", text: "earlier" };
    await chat.send("a", {
      capability: undefined,
      context: [
        { role: "system", parts: [text] },
        { role: "assistant", parts: [text, call("c")] },
      ],
    });
    const { claims, external_client, input } = (await worker.next()).task;
    assert.deepEqual(
      [claims, external_client, input.context],
      [{ plan: "pro" }, "ada", [{ role: "assistant", parts: [text] }]],
    );
    assert.deepEqual((await money(world.server, fleet.client)).map(Number), [1, 2]);
    assert.equal(
      (await fleet.ask(fleet.client, "POST", { capability: "a", claims: { plan: "pro" } })).data?.claims,
      undefined,
    );
  });

  test("the app's key and its agent's key mint tokens, which open no channel", async () => {
    const { fleet, app, worker } = await serving();
    const mint = (bearer) => app.call("POST", "/tokens", { peerId: "ada", targets: ["*"] }, { bearer });
    for (const bearer of [app.key.bearer, fleet.client.key]) {
      const { token } = (await mint(bearer)).body;
      await new Chat(fleet, "chat", { token }).send("a");
      assert.deepEqual(jwt.decode(token).channels ?? [], []);
    }
    assert.equal((await mint(worker.agent.key)).status, 401);
  });

  test("a token without targets, an expired one and a forged one get 401", async () => {
    const { app, ada } = await serving();
    const tokens = [
      ada.token,
      app.token("ada"),
      app.user("ada", { exp: inSeconds(-60) }).token,
      app.token("ada", { targets: ["*"] }, { ...app.key, secret: "guess" }),
    ];
    assert.deepEqual(await Promise.all(tokens.map((token) => statusOf(world, token))), [200, 401, 401, 401]);
    await app.owned("PATCH", "", { end_users: null });
    assert.equal(await statusOf(world, ada.token), 401);
  });

  test("expiry and revocation close a user's streams, and never their turns", async () => {
    const { fleet, app, ada, chat, worker } = await serving();
    const turn = await chat.send("a");
    const open = ({ token }) =>
      Promise.all(
        [`/tasks/${turn.id}/stream`, "/conversations/chat/events"].map((path) =>
          follow(fleet, null, `${path}?token=${token}`),
        ),
      );
    const { ticket } = await fleet.ok(ada, `POST /${turn.id}/stream-tickets`);
    const readers = [
      ...(await open(app.user("ada", { exp: inSeconds(30) }))),
      ...(await open(ada)),
      await follow(fleet, null, `/tasks/${turn.id}/stream?ticket=${ticket}`),
    ];
    assert.deepEqual(
      readers.map(({ response }) => response.status),
      [200, 200, 200, 200, 200],
    );
    await world.advance(30_000);
    await becomes(() => readers.map(({ ended }) => ended), [true, true, false, false, false]);
    await app.revoke(app.key);
    await until("all are closed", () => readers.every(({ ended }) => ended));
    await act(worker, "complete", await worker.next());
  });

  test("a user gets a failure's type, and nowhere its details", async () => {
    const { fleet, ada, chat, worker } = await serving();
    const events = await chat.events();
    const turn = await chat.send("a", { key: "k" });
    const stream = await follow(fleet, ada, `/tasks/${turn.id}/stream`);
    await act(worker, "fail", await worker.next(), {
      retry: false,
      error: { type: "model_down", message: "secret", details: { key: "secret" } },
    });
    await until("both have heard", () => stream.ended && events.events.at(-1)?.data.status === "failed");
    for (const shown of [
      stream.events,
      events.events,
      await chat.turns(),
      await chat.send("a", { key: "k" }),
      await fleet.ok(ada, `GET /${turn.id}/history`),
    ]) {
      assert.match(JSON.stringify(shown), /^(?!.*secret).*model_down/);
    }
    for (const route of [`GET /${turn.id}/stream`, `POST /${turn.id}/cancel`])
      assert.doesNotMatch((await fleet.ask(ada, route)).text, /secret/);
  });

  test("a user reads a child's stream but cannot cancel it; stopping the turn does", async () => {
    const { fleet, app, ada, chat, worker } = await serving();
    await chat.send("a");
    const child = await delegate(worker, await worker.next());
    await write(worker, await worker.next(), "digging");
    const reader = await follow(fleet, ada, `/tasks/${child.id}/stream`);
    assert.equal((await fleet.ask(ada, `POST /${child.id}/cancel`)).status, 404);
    assert.equal((await fleet.ask(app.user("bob"), `GET /${child.id}/stream`)).status, 404);
    assert.equal((await fleet.ask(fleet.client, `GET /${child.id}/stream`)).status, 200);
    await chat.ok("POST /stop");
    await becomes(() => reader.names(), ["stream.joined", "stream.chunk", "stream.error"]);
  });

  test("a root's client sees a background child, and its user may cancel it, but nothing below it", async () => {
    const { fleet, app, ada, chat, worker } = await serving();
    await chat.send("a");
    const turn = await worker.next();
    const job = await delegate(worker, turn);
    await act(worker, "complete", turn);
    const running = await worker.next();
    const below = await delegate(worker, running);
    await act(worker, "release", running, { questions: [{ id: "pay", kind: "approval", to: "owner" }] });

    const neighbour = await fleet.agent();
    const ids = async (who, route) =>
      (await world.server.ok("GET", `/api/v1/${route}`, { key: who.key })).map(({ id }) => id);
    assert.deepEqual(await ids(fleet.client, "tasks"), [turn.task.id]);
    assert.deepEqual(await ids(fleet.client, "tasks?descendants=true"), [below.id, job.id, turn.task.id]);
    assert.deepEqual(await ids(fleet.client, "questions?external_client=ada"), ["pay"]);
    assert.deepEqual([await ids(neighbour, "tasks?descendants=true"), await ids(neighbour, "questions")], [[], []]);

    const status = async (...request) => (await fleet.ask(...request)).status;
    assert.deepEqual(
      [await status(fleet.client, `GET /${below.id}`), await status(neighbour, `GET /${job.id}`)],
      [200, 404],
    );
    assert.equal(await status(ada, `POST /${job.id}/answers`, answers("pay", true)), 403);
    assert.equal(await status(app.user("bob"), `POST /${job.id}/cancel`), 404);
    assert.deepEqual(
      [await status(ada, `POST /${below.id}/cancel`), await status(ada, `POST /${job.id}/cancel`)],
      [404, 200],
    );
    assert.deepEqual(await ids(fleet.client, "questions"), []);
    // These would act in the worker's name, and with its money.
    for (const route of [`POST /${job.id}/retry`, `POST /${job.id}/accept`, `DELETE /${job.id}`])
      assert.equal(await status(fleet.client, route), 403, route);
  });

  test("a message that is repeated under its key steers once", async () => {
    const { fleet, app, ada, chat } = await serving();
    const { id } = await chat.send("a");
    const steer = (who) =>
      fleet.ask(who, `POST /${id}/messages`, { content: "b" }, { headers: { "idempotency-key": "k" } });
    assert.deepEqual([(await steer(ada)).data, (await steer(app.user("bob"))).status], [(await steer(ada)).data, 404]);
  });

  test("unread steering messages become the user's turn if the user has sent any of them", async () => {
    for (const isRead of [false, true]) {
      const { fleet, ada, chat, worker } = await serving();
      const turn = await chat.send("a");
      const claim = await worker.next();
      const steer = (who, content) => fleet.ok(who, `POST /${turn.id}/messages`, { content });
      const { id } = await steer(ada, "user");
      await steer(fleet.client, "backend");
      await steer(fleet.client, "again");
      if (isRead) await write(worker, claim, { type: "message", id, text: "user" });
      await act(worker, "complete", claim);

      const { input, claims } = (await worker.next()).task;
      const expected = isRead ? ["backend\n\nagain", undefined] : ["user\n\nbackend\n\nagain", { plan: "pro" }];
      assert.deepEqual([input.text, claims], expected);
    }
  });

  test("each user has their own rate of turns", async () => {
    const { fleet, app, chat } = await serving({ turns_per_minute: 2 });
    for (const message of "ab") await chat.send(message);
    assert.equal((await chat.trySend("c")).status, 429);
    await new Chat(fleet, "chat", app.user("bob")).send("a");
  });

  test("wrong settings are refused by their field", async () => {
    const { fleet, app, worker } = await serving();
    for (const [field, more] of [
      ["agent_id", { agent_id: worker.agent.id }],
      ["targets", { targets: [""] }],
      ["task.tries_max", { task: { tries_max: 0 } }],
      ["jwks.url", { jwks: { url: `${world.server.url}/jwks`, issuer: "a", audience: "b" } }],
    ]) {
      const body = { end_users: { agent_id: fleet.client.id, targets: ["a"], ...more } };
      assertRefused(
        await world.server.request("PATCH", `/api/v1/apps/${app.id}`, { token: fleet.owner.token, body }),
        422,
        "VALIDATION_ERROR",
        { field: `end_users.${field}` },
      );
    }
  });

  test("a user answers a grandchild's question on the turn, but not one for the owner", async () => {
    const { fleet, ada, chat, worker } = await serving({ task: { deadline_ms: 100_000 } });
    const turn = await chat.send("a");
    let claim = await worker.next();
    for (const input of ["child", "grandchild"]) {
      await act(worker, "release", claim, {
        tasks: [(await delegate(worker, claim, { input, deadline_ms: 100_000 })).id],
      });
      claim = await worker.next();
    }
    await act(worker, "release", claim, { questions: [approval("user"), approval("staff", { to: "owner" })] });
    await world.advance(200_000);
    const [{ questions, parts }] = await chat.turns();
    assert.deepEqual(parts.at(-1).questions, questions);
    const answer = async (who, { id }) => (await fleet.ask(who, `POST /${turn.id}/answers`, answers(id, true))).status;
    assert.deepEqual(
      [await answer(ada, questions[0]), await answer(ada, questions[1]), await answer(fleet.owner, questions[1])],
      [200, 403, 200],
    );
    const again = await worker.next();
    const {
      turns: [own],
    } = await worker.push("task.history", { task_id: again.task.id });
    assert.deepEqual(
      own.parts.slice(-2).map(({ question }) => question),
      ["user", "staff"],
    );
    worker.on("/task.assigned", (next) => worker.say("complete", next));
    await act(worker, "complete", again);
    await fleet.reaches(turn, "completed");
  });
});

describe("an identity provider's tokens", () => {
  const world = onQueues(["webhooks.allow_private=127.0.0.1/32"]);
  async function federated(more) {
    const [fleet, provider] = [await world.fleet(), await IdentityProvider.start()];
    world.open.push(() => provider.close());
    const app = await appFor(fleet, { jwks: { ...provider.settings, ...more } });
    return { fleet, provider, app, status: (token) => statusOf(world, `${app.id}:${token}`) };
  }

  test("an app that opens every capability to the provider's users has a warning", async () => {
    const { app } = await federated();
    const { end_users, warnings } = await app.owned("GET", "");
    assert.equal(warnings, undefined);
    const updated = await app.owned("PATCH", "", { end_users: { ...end_users, targets: ["*"] } });
    assert.match(updated.warnings[0], /every user of the identity provider can call all your capabilities/);
  });

  test("a user who has signed in converses, and the worker gets the payload and the tags from it", async () => {
    const { fleet, provider, app } = await federated({ tags: { client: "aud", org: "absent" } });
    const [worker, token] = [await fleet.worker(), await provider.signIn("auth0|ada@example.com")];
    await new Chat(fleet, "chat", { token: `${app.id}:${token}` }).send("a");
    const { claims, external_client, tags } = (await worker.next()).task;
    assert.deepEqual([claims, external_client, tags], [jwt.decode(token), "auth0|ada@example.com", { client: "chat" }]);
  });

  test("another issuer or audience, a past expiry, HS256 and none get 401", async () => {
    const { provider, status } = await federated();
    const { kid: keyid, privateKey, publicKey } = provider.key;
    const payload = jwt.decode(await provider.signIn("ada"));
    const signed = (changes, algorithm = "RS256", key = privateKey) =>
      jwt.sign(JSON.stringify({ ...payload, ...changes }), key, { algorithm, keyid });
    assert.equal(await status(signed({ aud: ["api", "chat"] })), 200);
    assert.equal(await status(signed({ aud: undefined, azp: "chat" })), 200);
    assert.equal(await status(signed({ aud: undefined, client_id: "chat" }, "PS256")), 200);
    const refused = {
      audience: await provider.signIn("ada", "other"),
      "obtained for another audience": signed({ aud: "other", azp: "chat" }),
      issuer: signed({ iss: "https://other.example" }),
      expired: signed({ exp: inSeconds(-60) }),
      ...Object.fromEntries(
        ["iss", "aud", "exp", "sub"].map((claim) => [`no ${claim}`, signed({ [claim]: undefined })]),
      ),
      HS256: signed({}, "HS256", publicKey.export({ format: "jwk" }).n),
      none: signed({}, "none", null),
    };
    for (const [name, token] of Object.entries(refused)) assert.equal(await status(token), 401, name);
    assert.equal(provider.fetches, 1);
  });

  test("a new key works without a restart, and is looked for once a minute", async () => {
    const { provider, status } = await federated();
    assert.equal(await status(await provider.signIn("ada")), 200);
    provider.rotate("ES256");
    assert.equal(await status(await provider.signIn("ada")), 200);
    provider.rotate("EdDSA");
    const token = await provider.signIn("ada");
    assert.deepEqual([await status(token), provider.fetches], [401, 2]);
    await world.advance(61_000);
    assert.equal(await status(token), 200);
  });

  test("keys are used for a day while they cannot be fetched", async () => {
    const { provider, status } = await federated();
    const token = await provider.signIn("ada");
    assert.equal(await status(token), 200);
    provider.isDown = true;
    for (const expected of [200, 401]) {
      await world.advance(0.6 * DAY_MS);
      assert.equal(await status(token), expected);
    }
  });
});
