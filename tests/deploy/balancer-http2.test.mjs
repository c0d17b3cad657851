// TLS at the load balancers of deploy/, by the lines that stand in their files as comments: browsers have HTTP/2 there, and so
// more event streams than six.

import assert from "node:assert/strict";
import http2 from "node:http2";
import { readFile, writeFile } from "node:fs/promises";
import { after, before, describe, test } from "node:test";
import { certificate, scratch } from "../harness/cli.mjs";
import { until } from "../harness/server.mjs";
import { range, ROOMY } from "../harness/streams.mjs";
import { BALANCERS, Fleet } from "./lib/balancers.mjs";

/** The file with its lines for TLS in the place of the one for plain HTTP. */
const SECURED = {
  haproxy:
    ({ pem }) =>
    (text) =>
      text
        .replace(/^ {4}bind "\$\{MUSTER_BIND-:4000\}"\n/m, "")
        .replace("# bind", "bind")
        .replace("/etc/haproxy/muster.pem", pem),
  nginx:
    ({ cert, key }) =>
    (text, port) =>
      text
        .replace(/^ {8}listen 127.*\n/m, "")
        .replace(/# (listen 443|ssl_)/g, "$1")
        .replace("listen 443", `listen 127.0.0.1:${port}`)
        .replace("/etc/nginx/muster.pem", cert)
        .replace("/etc/nginx/muster.key", key),
};

let fleet, files, made;
before(async () => {
  files = await scratch();
  made = await certificate(files.folder);
  const pem = files.file("both.pem");
  await writeFile(pem, `${await readFile(made.cert, "utf8")}${await readFile(made.key, "utf8")}`);
  made.pem = pem;
  fleet = await Fleet.start({
    set: ROOMY,
    async seed(server) {
      const [client, provider] = [await server.agent(), await server.agent()];
      return { client, provider, task: await server.task(client, provider) };
    },
  });
});
after(async () => {
  await fleet?.end();
  await files?.remove();
});

for (const [name, start] of Object.entries(BALANCERS)) {
  describe(`behind ${name}`, () => {
    test("a dozen event streams are open on one connection, and requests go on beside them", async () => {
      const balancer = await start(fleet.servers, {}, { ca: made.ca, change: SECURED[name](made) });
      const session = http2.connect(`https://localhost:${balancer.port}`, { ca: made.ca });
      try {
        const { client, provider, task } = fleet.seed;
        const ask = (target, headers = {}) => {
          const stream = session.request({ ":path": target, "x-api-key": client.key, ...headers });
          const answer = {
            text: "",
            status: new Promise((resolve, reject) =>
              stream.on("response", (head) => resolve(head[":status"])).on("error", reject),
            ),
          };
          stream.setEncoding("utf8").on("data", (text) => (answer.text += text));
          return answer;
        };
        const streams = range(1, 12).map(() => ask(`/api/v1/tasks/${task.id}/stream`, { accept: "text/event-stream" }));
        for (const stream of streams) assert.equal(await stream.status, 200);
        assert.equal(session.alpnProtocol, "h2");
        for (const server of fleet.servers) assert.equal((await server.emit(task, provider, `by ${name}`)).status, 202);
        for (const stream of streams) await until("the chunk", () => stream.text.includes(`by ${name}`));
        assert.equal(await ask(`/api/v1/tasks/${task.id}`).status, 200);
      } finally {
        session.destroy();
        await balancer.end();
      }
    });
  });
}
