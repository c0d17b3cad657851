// One client's bad requests through the load balancers of deploy/, to real nodes: it is told what is wrong, and everybody
// else is served as ever, by all nodes.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { metric, range, ROOMY } from "../harness/streams.mjs";
import { BALANCERS, Fleet } from "./lib/balancers.mjs";
import { once } from "./lib/load.mjs";

const MIB = 2 ** 20;
const many = Object.fromEntries(range(1, 80).map((n) => [`x-header-${n}`, "x"]));

const BAD = [
  {
    what: "a body that is too large",
    status: [413],
    method: "POST",
    path: "/api/v1/tasks",
    body: "x".repeat(10 * MIB),
  },
  {
    what: "a body that is much too large",
    status: [413],
    method: "PUT",
    path: "/api/v1/tasks/x/complete",
    body: "x".repeat(15 * MIB),
  },
  { what: "a body that is no JSON", status: [400, 422], method: "POST", path: "/api/v1/tasks", body: "no JSON" },
  { what: "too many headers", status: [431], method: "GET", path: "/api/v1/agents", headers: many },
  {
    what: "too many headers of a POST",
    status: [431],
    method: "POST",
    path: "/api/v1/tasks",
    headers: many,
    body: "{}",
  },
  { what: "a path that is none", status: [404], method: "DELETE", path: "/api/v1/nothing" },
  { what: "an unknown method", status: [405], method: "PROPFIND", path: "/api/v1/agents" },
  {
    what: "a handshake without a key",
    status: [400, 403],
    method: "GET",
    path: "/socket/websocket?vsn=2.0.0",
    headers: { connection: "Upgrade", upgrade: "websocket" },
  },
];

for (const [name, start] of Object.entries(BALANCERS)) {
  describe(`behind ${name}`, () => {
    let fleet, balancer;
    before(async () => {
      fleet = await Fleet.start({ set: ROOMY, seed: (server) => server.agent() });
      balancer = await start(fleet.servers);
    });
    after(async () => {
      await balancer?.end();
      await fleet?.end();
    });

    for (const { what, status, method, path, headers = {}, body } of BAD) {
      test(`${what} is refused, and costs nobody else anything`, async () => {
        const credential = { "x-api-key": fleet.seed.key };
        for (const n of range(1, 9)) {
          const answer = await once(balancer, path, {
            method,
            headers: { ...credential, "content-type": "application/json", ...headers },
            body,
          }).catch((error) => ({ status: error.message }));
          assert.ok(status.includes(answer.status), `${n}: ${answer.status} ${answer.text?.slice(0, 200)}`);
        }
        const counted = () => Promise.all(fleet.servers.map((server) => metric(server, "muster_http_requests_total")));
        const before = await counted();
        const answers = await Promise.all(
          range(1, 30).map(() => once(balancer, "/api/v1/tasks", { headers: credential })),
        );
        assert.deepEqual(
          answers.filter((answer) => answer.status !== 200),
          [],
        );
        // Asking for the metrics is one of its own.
        (await counted()).forEach((count, at) => assert.ok(count - before[at] > 3, `node ${at + 1} is left out`));
      });
    }
  });
}
