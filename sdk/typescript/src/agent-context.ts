// `this.ctx` of an agent.

import type { Instance } from "./instance.js";
import { AgentId } from "./names.js";
import type { SqlBinding, SqlCursor, SqlRow } from "./sql/cursor.js";

export interface Storage {
  sql: {
    /** Of several statements, the first with parameters gets the bindings, and the first with columns gives the rows. */
    exec<Row = SqlRow>(query: string, ...bindings: SqlBinding[]): SqlCursor<Row>;
    /** In bytes. */
    readonly databaseSize: number;
  };
  /** Commits all queries of `work`, or none if it throws. */
  transactionSync<T>(work: () => T): T;
}

export class AgentContext {
  readonly id: AgentId;
  readonly #instance: Instance;
  #storage: Storage | undefined;

  /** @internal */
  constructor(instance: Instance) {
    this.#instance = instance;
    this.id = new AgentId(instance.name);
  }

  /** @internal */
  get instance(): Instance {
    return this.#instance;
  }

  get storage(): Storage {
    const instance = this.#instance;
    return (this.#storage ??= {
      sql: {
        exec: (query, ...bindings) => instance.database.exec(query, bindings),
        get databaseSize() {
          return instance.database.file.bytes;
        },
      },
      transactionSync: (work) => instance.database.transaction(work),
    });
  }

  /** Keeps the instance awake until `work` has settled. A rejection is logged. */
  waitUntil(work: Promise<unknown>): void {
    this.#instance.track(work).catch((error: unknown) => this.#instance.log(error));
  }
}
