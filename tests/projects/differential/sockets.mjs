// Cases of WebSockets. Each gets the stub of a new object.

import { each, until } from "./common.mjs";

const UPGRADE = { headers: { upgrade: "websocket" } };

async function open(stub, path) {
  const { webSocket: socket } = await stub.fetch(`http://any/${path}`, UPGRADE);
  const heard = [];
  socket.accept();
  socket.addEventListener("message", ({ data }) => heard.push(data instanceof Blob ? `Blob ${data.size}` : data));
  socket.addEventListener("close", ({ code, reason, wasClean }) =>
    heard.push([code, reason, wasClean, socket.readyState]),
  );
  const hears = (count) => until(() => heard.length >= count).then(() => heard);
  return { socket, hears };
}

export default {
  async "sockets: messages, tags and attachments"(stub) {
    const [a, b] = [await open(stub, "hibernating?tag=x&tag=y"), await open(stub, "hibernating?tag=y")];
    for (const message of ["hi", "null", new Uint8Array([1, 2]), ""]) a.socket.send(message);
    b.socket.send("ping");
    const seen = [
      [...(await a.hears(5))],
      [...(await b.hears(2))],
      await stub.sockets(),
      await stub.sockets("x"),
      await stub.sockets("none"),
    ];
    for (const { socket } of [a, b]) socket.close(1000);
    return seen;
  },

  async "sockets: either side closes"(stub) {
    const [a, b] = [await open(stub, "hibernating"), await open(stub, "hibernating")];
    a.socket.close(4001, "bye");
    await until(async () => (await stub.memory()).closes.length === 1);
    const { closes } = await stub.memory();
    b.socket.send("close");
    return [closes, await b.hears(2), await each(() => a.socket.send("late"))];
  },

  async "sockets: with listeners"(stub) {
    const { socket, hears } = await open(stub, "listening");
    socket.send("one");
    await hears(1);
    socket.close(4002, "done");
    return hears(2);
  },

  async "sockets: refusals and misuse"(stub) {
    const [client, server] = Object.values(new WebSocketPair());
    const refused = await stub.fetch("http://any/refuse", UPGRADE);
    return each(
      () => [refused.status, refused.webSocket],
      () => refused.text(),
      () => server.send("early"),
      () => [server.readyState, WebSocket.READY_STATE_OPEN, server.deserializeAttachment()],
      () => new Response(null, { webSocket: client }),
      () => new Response(null, { status: 101 }),
      () => server.accept(),
      () => server.close(1005),
      () => server.close(1000, "x".repeat(200)),
    );
  },
};
