// Where the tests have webhooks delivered.

import http from "node:http";
import { until } from "../../harness/server.mjs";

/** The setting that lets a node deliver to a `Receiver`. */
export const LOOPBACK = 'webhooks.allow_private=["127.0.0.0/8"]';

/** An HTTP server that notes what it is sent, and answers what it is told to. */
export class Receiver {
  requests = [];
  answer = () => 200;
  atOnce = 0;
  mostAtOnce = 0;

  static async start() {
    const receiver = new Receiver();
    receiver.http = http.createServer(async (request, response) => {
      receiver.mostAtOnce = Math.max(receiver.mostAtOnce, (receiver.atOnce += 1));
      const parts = [];
      for await (const part of request) parts.push(part);
      const raw = Buffer.concat(parts);
      const got = {
        at: Date.now(),
        method: request.method,
        path: request.url,
        headers: request.headers,
        raw,
        body: JSON.parse(raw),
      };
      receiver.requests.push(got);
      const answer = await receiver.answer(got, receiver.requests.length);
      receiver.atOnce -= 1;
      if (typeof answer === "number") response.writeHead(answer).end();
      else if (answer) response.writeHead(answer.status, answer.headers).end(answer.body);
      else request.socket.destroy();
    });
    await new Promise((resolve) => receiver.http.listen(0, "127.0.0.1", resolve));
    receiver.port = receiver.http.address().port;
    receiver.url = `http://127.0.0.1:${receiver.port}/hook`;
    return receiver;
  }

  events = () => this.requests.map(({ body }) => body.event);

  /** Waits for an event, and gives its request. */
  next = (event, fits = () => true) =>
    until(`${event} at the receiver, not ${this.events()}`, () =>
      this.requests.find((one) => one.body.event === event && fits(one)),
    );

  end() {
    this.http.closeAllConnections();
    return new Promise((resolve) => this.http.close(resolve));
  }
}
