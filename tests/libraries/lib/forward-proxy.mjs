// A proxy as HTTP_PROXY names one. It alone knows the host `muster.test`, which it finds on loopback.

import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import net from "node:net";
import { pipeline } from "node:stream/promises";

const LOGIN = `Basic ${Buffer.from("ada:p@ss word").toString("base64")}`;

export async function listen(t, server) {
  const sockets = new Set();
  server.on("connection", (socket) => sockets.add(socket));
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  return server.address().port;
}

/** It demands the credentials that its `url` has. With `{key, cert}` it speaks TLS. */
export async function forwardProxy(t, tls) {
  const server = tls ? https.createServer(tls) : http.createServer();
  const proxy = { requests: [], connections: 0, hangUp: () => server.closeIdleConnections() };
  server.on("connection", () => (proxy.connections += 1));
  server.on("request", (request, response) => {
    const { method, url, headers } = request;
    if (headers["proxy-authorization"] !== LOGIN) return response.writeHead(407).end(`No access to ${url}`);
    proxy.requests.push(`${method} ${url}`);
    const onward = http.request(url.replace("muster.test", "127.0.0.1"), { method, headers }, (answer) =>
      pipeline(answer, response.writeHead(answer.statusCode, answer.headers)).catch(() => {}),
    );
    request.pipe(onward.on("error", () => response.destroy()));
  });
  server.on("connect", ({ url, headers }, near) => {
    near.on("error", () => {});
    if (headers["proxy-authorization"] !== LOGIN) return near.end("HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
    proxy.requests.push(`CONNECT ${url}`);
    near.write("HTTP/1.1 200 OK\r\n\r\n");
    pipeline(near, net.connect(url.split(":")[1], "127.0.0.1"), near).catch(() => {});
  });
  proxy.address = `127.0.0.1:${await listen(t, server)}`;
  proxy.url = `${tls ? "https" : "http"}://ada:p%40ss%20word@${proxy.address}`;
  return proxy;
}
