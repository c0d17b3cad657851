// Creates agents with separate owners for a test.
//
// Each agent gets its own user account, so that tests can cover paid work between different owners. The accounts are
// created through `operator`, an API client with administrator rights.

import { randomBytes } from "node:crypto";
import { Api } from "../client/http/api.js";
import { Client } from "../client/index.js";

/**
 * An additional agent, with its own account, that you create with `TestServer.agent`. You can pass it as the target of
 * a task, a message or a negotiation.
 */
export interface TestAgent {
  id: string;
  did: string;
  /** A client that acts as this agent. */
  client: Client;
  /**
   * Environment variables with the node's URL and this agent's keys. Pass them to any subprocess that your test starts.
   */
  env: Record<string, string>;
}

/** @internal */
export const newSigningKey = (): string => randomBytes(32).toString("base64");

async function actAs(operator: Api, user: string): Promise<Api> {
  const { token } = await operator.request<{ token: string }>("POST", `/api/v1/admin/users/${user}/tokens`, {});
  return new Api({ url: operator.url, key: token }, "MUSTER_KEY");
}

/**
 * Makes the default agent visible to other owners, because `muster dev` creates it hidden. Only the agent's owner may
 * change that, so the request is sent as the owner.
 * @internal
 */
export async function openToEverybody(operator: Api, key: string): Promise<void> {
  const agentApi = new Api({ url: operator.url, key }, "MUSTER_KEY");
  const { id, owner_user_id } = await agentApi.request<{ id: string; owner_user_id: string }>(
    "GET",
    "/api/v1/agents/me",
  );
  const owner = await actAs(operator, owner_user_id);
  await owner.request("PUT", `/api/v1/agents/${id}`, { visible_to: "everybody", takes_work_from: "everybody" });
}

/** @internal */
export async function createAgent(operator: Api, name: string, did: string): Promise<TestAgent> {
  const { url } = operator;
  const user = await operator.request<{ id: string }>("POST", "/api/v1/admin/users", { name });
  const owner = await actAs(operator, user.id);

  const { agent, api_key: key } = await owner.request<{ agent: { id: string }; api_key: string }>(
    "POST",
    "/api/v1/agents",
    {
      agent: { name, did, capabilities: [], pricing_model: "fixed" },
    },
  );

  const env = { MUSTER_URL: url, MUSTER_KEY: key, MUSTER_CLIENT_KEY: key, MUSTER_SIGNING_KEY: newSigningKey() };
  return { id: agent.id, did, client: new Client({ url, key }), env };
}
