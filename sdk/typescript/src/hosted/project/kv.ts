// Implements Cloudflare Workers KV. Each namespace is one Durable Object, so it has that object's size limit and is
// strongly consistent.

import type { DurableObjectState } from "../objects/state.js";
import { DurableObject } from "../objects/workers.js";

const KEY_BYTES_MAX = 512;
const LIST_MAX = 1_000;
const IS_LIVE = "(expiration IS NULL OR expiration > unixepoch())";

type ValueType = "text" | "json" | "arrayBuffer" | "stream";
type GetOptions = ValueType | { type?: ValueType };
type PutOptions = { expiration?: unknown; expirationTtl?: unknown; metadata?: unknown };
type Entry = { name: string; value: ArrayBuffer; metadata: string | null; expiration: number | null };

export class KvStore extends DurableObject {
  declare readonly ctx: DurableObjectState;

  constructor(ctx: DurableObjectState, env: object) {
    super(ctx, env);
    ctx.storage.sql.exec(`CREATE TABLE IF NOT EXISTS entries (name TEXT PRIMARY KEY, expiration INTEGER, metadata TEXT, value BLOB NOT NULL);
      CREATE INDEX IF NOT EXISTS expiring ON entries (expiration) WHERE expiration IS NOT NULL`);
  }

  read(name: string): Entry | undefined {
    return this.ctx.storage.sql.exec<Entry>(`SELECT * FROM entries WHERE name = ? AND ${IS_LIVE}`, name).next().value;
  }

  write({ name, expiration, metadata, value }: Entry): void {
    this.ctx.storage.sql.exec(
      "DELETE FROM entries WHERE expiration <= unixepoch(); INSERT OR REPLACE INTO entries VALUES (?, ?, ?, ?)",
      name,
      expiration,
      metadata,
      value,
    );
  }

  remove(name: string): void {
    this.ctx.storage.sql.exec("DELETE FROM entries WHERE name = ?", name);
  }

  list(prefix: string, after: string, limit: number): Omit<Entry, "value">[] {
    const range = "name >= ?1 AND name < (?1 || x'ff') AND name > ?2";
    return this.ctx.storage.sql
      .exec<Entry>(
        `SELECT name, expiration, metadata FROM entries WHERE ${range} AND ${IS_LIVE} ORDER BY name LIMIT ?3`,
        prefix,
        after,
        limit,
      )
      .toArray();
  }
}

export type KvStub = {
  [Name in "read" | "write" | "remove" | "list"]: (
    ...args: Parameters<KvStore[Name]>
  ) => Promise<ReturnType<KvStore[Name]>>;
};

function checkedKey(key: string): string {
  const name = String(key);
  if (name === "" || Buffer.byteLength(name) > KEY_BYTES_MAX) {
    throw new TypeError(`A KV key must have 1 to ${KEY_BYTES_MAX} bytes.`);
  }
  return name;
}

function expirationOf({ expiration, expirationTtl }: PutOptions): number | null {
  if (expiration === undefined && expirationTtl === undefined) return null;
  const seconds = Math.floor(Number(expirationTtl ?? expiration));
  if (!(seconds > 0 && Number.isFinite(seconds))) {
    throw new TypeError("A KV expiration must be a positive number of seconds.");
  }
  return expirationTtl === undefined ? seconds : Math.floor(Date.now() / 1_000) + seconds;
}

function valueOf(bytes: ArrayBuffer, options: GetOptions = "text"): unknown {
  const type = typeof options === "string" ? options : options.type;
  if (type === "arrayBuffer") return bytes;
  if (type === "stream") return new Response(bytes).body;
  const text = Buffer.from(bytes).toString();
  return type === "json" ? JSON.parse(text) : text;
}

export class KvNamespace {
  readonly #store: KvStub;

  constructor(store: KvStub) {
    this.#store = store;
  }

  get(keys: string | string[], options?: GetOptions): Promise<unknown> {
    return this.#read(keys, (entry) => (entry ? valueOf(entry.value, options) : null));
  }

  getWithMetadata(keys: string | string[], options?: GetOptions): Promise<unknown> {
    return this.#read(keys, (entry) => ({
      value: entry ? valueOf(entry.value, options) : null,
      metadata: JSON.parse(entry?.metadata ?? "null") as unknown,
      cacheStatus: null,
    }));
  }

  async #read(keys: string | string[], format: (entry: Entry | undefined) => unknown): Promise<unknown> {
    if (!Array.isArray(keys)) return format(await this.#store.read(checkedKey(keys)));
    return new Map(await Promise.all(keys.map(async (key) => [key, await this.#read(key, format)] as const)));
  }

  async put(key: string, content: string | ArrayBuffer | ReadableStream, options: PutOptions = {}): Promise<void> {
    const isBytes = content instanceof ArrayBuffer || ArrayBuffer.isView(content) || content instanceof ReadableStream;
    if (typeof content === "object" && !isBytes) throw new TypeError("KV put() takes a string, bytes or a stream.");
    const expiration = expirationOf(options);
    const value = await new Response(content).arrayBuffer();

    await this.#store.write({
      name: checkedKey(key),
      value,
      expiration,
      metadata: JSON.stringify(options.metadata) ?? null,
    });
  }

  async delete(key: string): Promise<void> {
    await this.#store.remove(checkedKey(key));
  }

  async list(options: { prefix?: string | null; cursor?: string | null; limit?: number } = {}): Promise<object> {
    const limit = Math.min(options.limit || LIST_MAX, LIST_MAX);
    const entries = await this.#store.list(
      options.prefix ?? "",
      Buffer.from(options.cursor ?? "", "base64url").toString(),
      limit + 1,
    );

    const keys = entries.slice(0, limit).map(({ name, expiration, metadata }) => ({
      name,
      ...(expiration && { expiration }),
      ...(metadata && { metadata: JSON.parse(metadata) as unknown }),
    }));

    const nextPage = entries.length > limit && { cursor: Buffer.from(keys.at(-1)!.name).toString("base64url") };
    return { keys, list_complete: !nextPage, ...nextPage, cacheStatus: null };
  }
}
