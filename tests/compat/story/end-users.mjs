// Two end users of an app, whose conversations have the same name. The backend signed one token, and the node the other.

import assert from "node:assert/strict";
import { answers, appFor, approval, Chat, textOf } from "../../harness/conversations.mjs";
import { DAY_MS } from "../../harness/time.mjs";
import { Parties } from "./parties.mjs";

const NAME = "help";
const PLAN = { plan: "pro" };

async function issueToken(server, bearer, peerId) {
  const body = { peerId, targets: ["support"], expiresInSec: 3_600 };
  const issued = await server.request("POST", "/v1/tokens", { token: bearer, body });
  assert.ok(issued.body.token, issued.text);
  return { token: issued.body.token };
}

export async function fillEndUsers(server) {
  const parties = await Parties.make(server, "support");
  const app = await appFor(parties, { task: { deadline_ms: DAY_MS }, turns_per_minute: 100 });
  const exp = Math.floor((Date.now() + DAY_MS) / 1_000);
  const signed = app.user("user-1", { exp, metadata: PLAN });
  const issued = await issueToken(server, app.key.bearer, "user-2");
  const revokedKey = await app.makeKey({ type: "secret" });
  const revoked = { token: app.token("user-1", { exp, targets: ["support"] }, revokedKey) };
  await app.revoke(revokedKey);

  const chat = new Chat(parties, NAME, signed);
  const answered = await parties.respond(await chat.send("Where is my order?"), "On its way.");
  const asking = await chat.send("Refund it.");
  const questions = [approval("sure"), approval("staff", { to: "owner" })];
  await parties.end(await parties.claim(asking), "release", { questions });
  const failed = await new Chat(parties, NAME, issued).send("Hello?");
  const error = { type: "QuotaError", message: "not for end users" };
  await parties.end(await parties.claim(failed), "fail", { error, retry: false });

  const ofEach = ["/conversations", `/conversations/${NAME}/turns`, `/ai-sdk/support/${NAME}/messages`];
  return {
    who: { signedUser: signed, issuedUser: issued, site: parties.kept.client, siteOwner: parties.kept.owner },
    asked: [
      ...ofEach.flatMap((path) => [
        ["signedUser", path],
        ["issuedUser", path],
      ]),
      ["signedUser", `/tasks/${answered.id}/stream?after=0`],
      ["site", `/conversations/${NAME}/turns?external_client=user-2`],
      ["site", `/tasks/${asking.id}`],
      ["siteOwner", `/apps/${app.id}`],
    ],
    unfinished: { parties: parties.kept, bearer: app.key.bearer, signed, issued, revoked, asking: asking.id },
  };
}

export async function continueEndUsers(server, { bearer, signed, issued, revoked, asking, ...unfinished }) {
  const parties = Parties.on(server, unfinished.parties);
  const answer = async (who, question) =>
    (await parties.ask(who, `POST /${asking}/answers`, answers(question, true))).status;
  assert.equal(await answer(revoked, "sure"), 401, "the token's key stays revoked");
  assert.equal(await answer(issued, "sure"), 404, "the task is another user's");
  assert.equal(await answer(signed, "staff"), 403, "the question is the owner's");
  assert.equal(await answer(signed, "sure"), 200);
  assert.equal(await answer(parties.client, "staff"), 200);

  const claim = await parties.claim({ id: asking });
  assert.equal(claim.task.external_client, "user-1");
  assert.deepEqual(claim.task.claims, PLAN);
  await parties.write(claim, "Refunded.");
  await parties.end(claim, "complete");

  const chat = new Chat(parties, NAME, await issueToken(server, bearer, "user-1"));
  await parties.respond(await chat.send("Thanks."), "Welcome.");
  const texts = (await chat.turns()).map(textOf);
  assert.deepEqual(texts, ["On its way.", "Refunded.", "Welcome."], "a new token reaches what its user owns");
}
