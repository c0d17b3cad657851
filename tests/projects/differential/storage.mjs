// Cases that run inside an object. Each gets its `ctx` and the object.

import { each, eachWithMessage, nap, until, values } from "./common.mjs";

const fail = () => {
  throw new RangeError("no");
};

export default {
  "storage: values": ({ storage }) =>
    each(
      ...[...values(), undefined, () => 1, Symbol.for("s")].map(
        (value) => () => storage.put("k", value).then(() => storage.get("k")),
      ),
    ),

  async "storage: cycles and copies"({ storage }) {
    const value = { list: [] };
    await storage.put("k", Object.assign(value, { self: value, again: value.list }));
    value.list.push(1);
    const read = await storage.get("k");
    return [read.self === read, read.again === read.list, read.list];
  },

  async "storage: keys and ranges"({ storage }) {
    await storage.put({ b: 1, a: 2, "a/1": 3, "a/😀": 4, "a/\uffff": 5, "a\0": 6, "": 7, "a%": 8, skipped: undefined });
    const ranges = [
      {},
      { prefix: "a/" },
      { prefix: "a%" },
      { start: "a/", end: "b" },
      { startAfter: "a", limit: 2 },
      { reverse: true, limit: 2 },
      { start: "b", end: "a" },
      { limit: 0 },
      { start: "a", startAfter: "a" },
    ];
    return each(
      ...ranges.map((range) => () => storage.list(range)),
      () => storage.get(["b", "none", "a"]),
      () => storage.delete(["a", "none", "b"]),
      () => storage.delete("a"),
      () => storage.get("a"),
    );
  },

  "storage: what it refuses": ({ id, storage }) =>
    each(
      () => storage.put("k", id),
      () => storage.put("k", storage.sql.exec("SELECT 1")),
      () => storage.put(new Date(), 5),
      () => storage.put("k", 1),
      () => storage.sql.exec("ANALYZE").toArray(),
    ),

  async "storage: a reader waits for another's transaction"({ exports, storage }) {
    const reader = (await exports.Subject.getByName("source").fetch("http://any/endless")).body.getReader();
    const writing = reader
      .read()
      .then(() => reader.read())
      .then(() => storage.put("kept", 1));
    return each(
      () => storage.transaction(() => nap(300).then(fail)),
      () => writing,
      () => reader.cancel(),
      () => storage.list(),
    );
  },

  "storage: synchronous keys": ({ storage, storage: { kv } }) =>
    each(
      () => kv.get("a"),
      () => kv.put("a", [1]),
      () => storage.get("a"),
      () => [...kv.list()],
      () => kv.delete("a"),
      () => kv.delete("a"),
    ),

  "storage: transactions": ({ storage }) =>
    each(
      () => storage.transaction((own) => own.put("a", 1).then(() => own.get("a"))),
      () =>
        storage.transaction((own) =>
          own
            .put("b", 1)
            .then(() => nap(5))
            .then(fail),
        ),
      () => storage.transaction((own) => storage.put("c", 1).then(() => own.rollback())),
      () => storage.transaction((own) => [own.rollback(), own.put("d", 1)][1]),
      () => storage.transactionSync(() => [storage.kv.put("e", 1), fail()]),
      () =>
        storage.transactionSync(() => {
          storage.kv.put("f", 1);
          try {
            return storage.transactionSync(() => [storage.kv.put("g", 1), fail()]);
          } catch {
            return "outer";
          }
        }),
      () => storage.list(),
    ),

  "storage: deleteAll": ({ storage }) =>
    each(
      () => [storage.sql.exec("CREATE TABLE t (v)"), storage.put("a", 1), storage.setAlarm(Date.now() + 1e6)].length,
      () => storage.deleteAll(),
      () => storage.list(),
      () => storage.getAlarm(),
      () => storage.sql.exec("SELECT * FROM t"),
      () => storage.put("b", 1),
      () => storage.sync(),
      () => storage.list(),
    ),

  "sql: values"({ storage: { sql } }) {
    const bound = [
      5,
      1.5,
      2 ** 60,
      1234567890123456,
      1e300,
      NaN,
      true,
      null,
      undefined,
      "",
      "a\0b",
      "\ufeffa",
      "😀",
      new ArrayBuffer(0),
      new Float32Array([1]),
      new Uint8Array([1, 2]).subarray(1),
      {},
      [1, 2],
      new Date(0),
      5n,
    ];
    sql.exec("CREATE TABLE t (plain, text TEXT, whole INTEGER)");
    return each(
      ...bound.map(
        (value) => () =>
          sql.exec("INSERT INTO t VALUES (?1, ?1, ?1) RETURNING *, typeof(plain) a, typeof(whole) b", value).one(),
      ),
      () => sql.exec("SELECT ? / ? a, 5 / 2 b, 9007199254740993 c, x'00ff' d, 1e999 e LIMIT ?", 5, 2, 1).one(),
    );
  },

  "sql: statements and cursors"({ storage: { sql } }) {
    const written = sql.exec("CREATE TABLE t (v); INSERT INTO t VALUES (1), (2), (?);", 3);
    const cursor = sql.exec("SELECT v, v * 2 AS v FROM t");
    return each(
      () => written.toArray(),
      () => sql.exec("UPDATE t SET v = v WHERE v > 5").rowsWritten,
      () => [cursor.columnNames, cursor.next().value, [...cursor.raw()], cursor.next().done, cursor.rowsRead],
      () => sql.exec("SELECT 1 v; SELECT 2 v").one(),
      () => sql.exec("SELECT ?; SELECT 1", 1),
      () => sql.exec("BEGIN"),
      () => sql.exec("SAVEPOINT a"),
      () => sql.exec("ATTACH 'x' AS y"),
      () => sql.exec("CREATE TABLE _cf_x (v)"),
      () =>
        sql
          .exec(
            "CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('red fox'); SELECT a, '{\"b\":4}' ->> 'b' b, sqrt(4) c FROM f WHERE f MATCH 'fox'",
          )
          .one(),
      () => sql.exec("PRAGMA table_info(t)").toArray(),
      () => sql.databaseSize > 0,
      () => sql.exec('SELECT "text" v').one(),
      () => sql.exec("SELECT json_set('{}', ?, 1)", `$${".a".repeat(4_500)}`).one(),
      () => sql.exec("SELECT 'a' LIKE ?", "a%".repeat(9_000)).one(),
    );
  },

  "sql: errors"({ storage: { sql } }) {
    sql.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, other REFERENCES t); INSERT INTO t VALUES (1, 1), (2, 1)");
    const queries = [
      "SELECT * FROM none",
      "SELEC 1",
      "SELECT nope FROM t",
      "INSERT INTO t VALUES (1, 1)",
      "INSERT INTO t VALUES (3, 9)",
      "ALTER TABLE t ADD COLUMN other",
      "SELECT ?",
      "SELECT * FROM t",
      "SELECT 1 WHERE false",
    ];
    return eachWithMessage(...queries.map((query) => () => sql.exec(query).one()));
  },

  "alarms: set, read and delete": ({ storage }) =>
    each(
      () => storage.getAlarm(),
      () => storage.setAlarm(new Date(4e12)),
      () => storage.getAlarm(),
      () => storage.setAlarm(0),
      () => storage.setAlarm(NaN),
      () => storage.transaction((own) => own.setAlarm(5e12).then(fail)),
      () => storage.getAlarm(),
      () => storage.deleteAlarm(),
      () => storage.getAlarm(),
    ),

  async "alarms: the last time counts, and a handler sets the next"({ storage }, object) {
    const runs = [];
    object.onAlarm = async ({ retryCount, isRetry }) => {
      runs.push([retryCount, isRetry, await storage.getAlarm(), Date.now() >= at]);
      if (runs.length < 3) await storage.setAlarm(Date.now() + 20);
    };
    const at = Date.now() + 400;
    for (const time of [at - 350, at + 1e6, at]) await storage.setAlarm(time);
    await until(() => runs.length === 3).then(() => nap(300));
    return [runs, await storage.getAlarm()];
  },

  async "alarms: a handler that throws runs again"({ storage }, object) {
    const runs = [];
    object.onAlarm = ({ retryCount, isRetry }) => runs.push([retryCount, isRetry]) === 1 && fail();
    await storage.setAlarm(1);
    await until(() => runs.length === 2);
    return runs;
  },

  async "blockConcurrencyWhile: holds timers back, and nests"(ctx) {
    const order = [];
    const outside = nap(30).then(() => order.push("timer"));
    const first = ctx.blockConcurrencyWhile(async () =>
      order.push(await ctx.blockConcurrencyWhile(() => nap(100).then(() => "inner"))),
    );
    const second = ctx.blockConcurrencyWhile(async () => order.push("second"));
    order.push("caller");
    await Promise.all([outside, first, second]);
    return order.slice(0, 2);
  },

  "facets: own storage, abort and delete"(ctx) {
    const facet = (name) => ctx.facets.get(name, () => ({ class: ctx.exports.Part({ props: { name } }), id: name }));
    const old = facet("a");
    return each(
      () => old.add(),
      () => facet("a").add(),
      () => facet("ab").add(),
      () => facet("a").addBelow(),
      () => ctx.storage.list(),
      () => old.about(),
      () => ctx.facets.abort("a", new RangeError("off")),
      () => old.add(),
      () => facet("a").add(),
      () => facet("a").addBelow(),
      () => ctx.facets.delete("a"),
      () => facet("a").add(),
      () => facet("a").addBelow(),
      () => facet("ab").add(),
      () =>
        facet("a")
          .fetch("http://any/echo", { method: "POST", body: "hi" })
          .then((response) => response.text()),
    );
  },
};
