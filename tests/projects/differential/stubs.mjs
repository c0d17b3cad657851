// Cases of stubs. Each gets the stub of a new object, and `env`.

import { exports, RpcTarget } from "cloudflare:workers";
import { each, eachWithMessage, nap, until, values } from "./common.mjs";

export class Counter extends RpcTarget {
  field = 0;

  add(amount) {
    return (this.field += amount);
  }

  get value() {
    return this.field;
  }

  [Symbol.dispose]() {
    this.isDisposed = true;
  }
}

const times = (count, work) => Promise.all(Array.from({ length: count }, (_, n) => work(n)));

export default {
  "stubs: values": (stub) =>
    each(...[...values(), undefined, Symbol.for("s"), new Headers({ a: "1" })].map((value) => () => stub.echo(value))),

  "stubs: ids"(_, { SUBJECT, BROKEN }) {
    const [named, unique] = [SUBJECT.idFromName("a"), SUBJECT.newUniqueId()];
    const again = (id) => SUBJECT.get(SUBJECT.idFromString(id.toString()));
    const odd = ["", "#1", "a\nb", "a/b?c%20", "ü".repeat(200)].map((name) => SUBJECT.idFromName(name));
    return each(
      () =>
        [named, unique].map((id) => [
          /^[0-9a-f]{64}$/.test(id),
          id.name,
          SUBJECT.get(id).name,
          again(id).id.equals(id),
          again(id).name,
        ]),
      ...[named, unique, ...odd].map((id) => async () => [
        await SUBJECT.get(id).add(),
        await again(id).add(),
        await SUBJECT.get(id).hasId(id.toString()),
      ]),
      () => named.equals(BROKEN.idFromName("a")),
      () => SUBJECT.idFromString("a"),
      () => BROKEN.idFromString(named.toString()),
      () => SUBJECT.get("a"),
    );
  },

  "stubs: what can be reached": (stub) =>
    each(
      () => stub.property,
      () => stub.field,
      () => stub.ctx.storage.list(),
      () => stub.none(),
      () => stub.alarm(),
      () => stub.echo({ a: [4] }).a,
      () => stub.echo(1).none(),
    ),

  async "stubs: calls keep their order, and no write is lost"(stub) {
    const post = () => stub.fetch("http://any/add", { method: "POST", body: "x" }).then((response) => response.json());
    return [await times(150, () => stub.add()), (await times(50, post)).sort()];
  },

  async "stubs: functions and targets"(stub) {
    const own = new Counter();
    const remote = await stub.counter();
    return each(
      () => stub.callBack((n) => n * 2),
      () => stub.use(own),
      () => until(() => own.isDisposed),
      () => stub.kept.add(1),
      () => remote.add(2),
      () => remote.value,
      () => remote.field,
      () => stub.counter().add(5),
      () => stub.use(remote.dup()),
      () => remote[Symbol.dispose](),
      () => remote.add(1),
      () => stub.callBack(() => stub.add()),
    );
  },

  async "stubs: streams, requests and responses"(stub) {
    const written = [];
    const response = await stub.echo(
      new Response("body", {
        status: 201,
        headers: [
          ["set-cookie", "a=1"],
          ["set-cookie", "b=2"],
        ],
      }),
    );
    const request = await stub.echo(new Request("http://any/p?q", { method: "PUT", body: "sent" }));
    await stub.fill(new WritableStream({ write: (chunk) => void written.push(...new Uint8Array(chunk)) }));
    const large = await stub
      .fetch("http://any/echo", { method: "POST", body: new Uint8Array(20_000_000) })
      .then((echoed) => echoed.arrayBuffer());
    const endless = (await stub.fetch("http://any/endless")).body.getReader();
    const { value } = await endless.read();
    await endless.cancel();
    return [
      response.status,
      response.headers.getSetCookie(),
      await response.text(),
      request.method,
      request.url,
      await request.text(),
      written,
      large.byteLength,
      value[0],
    ];
  },

  "stubs: a copied request is read while other events are blocked": async (stub) => [
    await (await stub.fetch("http://any/blocked", { method: "POST", body: "sent" })).text(),
  ],

  "stubs: entry points": () =>
    each(
      () => exports.Service.greet("a"),
      () => exports.Service({ props: { p: 1 } }).greet("b"),
      () => exports.Subject.getByName("by export").add(),
    ),

  async "errors: type, message and properties"(stub) {
    const caught = (call) => call.catch((error) => [error, error.code, error.remote, error.retryable]);
    return [
      await caught(stub.fail("TypeError")),
      await caught(stub.fail("Own")),
      await stub.fetch("http://any/fail").catch((error) => error),
      await each(() => stub.fetch("http://any/nothing")),
    ];
  },

  async "errors: a reset loses memory and keeps storage"({ id }, { SUBJECT, BROKEN }) {
    const fresh = () => SUBJECT.get(id);
    await fresh().add();
    const waiting = eachWithMessage(() => fresh().callBack(() => nap(2_000)));
    await until(async () => (await fresh().memory()).callbacks === 1);
    return eachWithMessage(
      () => fresh().reset(),
      () => waiting,
      () => fresh().memory(),
      () => fresh().add(),
      () => fresh().failBlocked(),
      () => fresh().add(),
      () => BROKEN.getByName("a").fetch("http://any"),
    );
  },
};
