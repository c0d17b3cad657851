// The official clients of MCP, which take half a second to load.

import {
  Client as NewClient,
  SSEClientTransport as NewSse,
  StreamableHTTPClientTransport as NewHttp,
} from "@modelcontextprotocol/client";
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { SSEClientTransport } from "@modelcontextprotocol/sdk/client/sse.js";
import { StreamableHTTPClientTransport } from "@modelcontextprotocol/sdk/client/streamableHttp.js";
import { LEGACY, MODERN, said } from "../../harness/mcp.mjs";

/** The clients as they come: which version they must end on, and whether they have a session that can be ended. */
export const CLIENTS = {
  "the sdk over Streamable HTTP": {
    Kind: Client,
    Transport: StreamableHTTPClientTransport,
    where: "/mcp",
    version: LEGACY,
    ends: true,
  },
  "the sdk over the older SSE": {
    Kind: Client,
    Transport: SSEClientTransport,
    where: "/mcp/sse",
    version: LEGACY,
    ends: false,
  },
  "the 2.x client over Streamable HTTP": {
    Kind: NewClient,
    Transport: NewHttp,
    where: "/mcp",
    version: LEGACY,
    ends: true,
  },
  "the 2.x client over the older SSE": {
    Kind: NewClient,
    Transport: NewSse,
    where: "/mcp/sse",
    version: LEGACY,
    ends: false,
  },
  "the 2.x client in auto mode": {
    Kind: NewClient,
    Transport: NewHttp,
    where: "/mcp",
    version: MODERN,
    ends: false,
    options: { versionNegotiation: { mode: "auto" } },
  },
};

/** One of them, connected, with the headers of all it sends. */
export async function connect(world, name, agent) {
  const { Kind, Transport, where, options } = CLIENTS[name];
  const client = new Kind({ name: "test", version: "1" }, options);
  const sent = [];
  const transport = new Transport(new URL(world.server.url + where), {
    requestInit: { headers: { "x-api-key": agent.key } },
    fetch: (url, init) => {
      sent.push({ method: init?.method ?? "GET", ...Object.fromEntries(new Headers(init?.headers)) });
      return fetch(url, init);
    },
  });
  await client.connect(transport);
  world.closers.push(() => client.close().catch(() => {}));
  const call = async (tool, args) => said(await client.callTool({ name: tool, arguments: args }));
  return { client, transport, sent, call };
}
