// Reads agents' balances for the test kit, to find what a run has paid and to undo it.
//
// `held` is the money that an agent has in escrow. Amounts are in millionths ("micros"). `operator` is an API client
// with administrator rights.

import { toDecimal, toMicros } from "../client/agents/amounts.js";
import type { Api } from "../client/http/api.js";
import { randomKey } from "../client/values.js";

interface Row {
  account: { id: string; kind: string; name?: string | null };
  available: string;
  held: string;
}

/** The accounts of all agents, by their ids. */
export type Balances = Map<string, { name: string; available: bigint; held: bigint }>;

export class Ledger {
  readonly #operator: Api;

  constructor(operator: Api) {
    this.#operator = operator;
  }

  async read(): Promise<Balances> {
    const rows = await this.#operator.list<Row>("/api/v1/admin/ledger/balances");
    const balances: Balances = new Map();
    for (const { account, available, held } of rows.filter(({ account }) => account.kind === "agent")) {
      balances.set(account.id, {
        name: account.name ?? account.id,
        available: toMicros(available),
        held: toMicros(held),
      });
    }

    return balances;
  }

  /** Adds an amount to an agent's balance. A negative amount reduces the balance. */
  async adjust(agent_id: string, micros: bigint): Promise<void> {
    if (micros === 0n) return;
    const action = micros > 0n ? "credit" : "debit";
    const amount = toDecimal(micros > 0n ? micros : -micros);
    await this.#operator.request("POST", `/api/v1/admin/ledger/${action}`, {
      agent_id,
      amount,
      reference: randomKey(),
    });
  }

  /** Returns the change of each account that has changed. */
  async changesSince(before: Balances): Promise<Balances> {
    const after = await this.read();
    const changes: Balances = new Map();
    for (const [id, { name }] of new Map([...before, ...after])) {
      const changeOf = (field: "available" | "held"): bigint =>
        (after.get(id)?.[field] ?? 0n) - (before.get(id)?.[field] ?? 0n);
      if (changeOf("available") || changeOf("held")) {
        changes.set(id, { name, available: changeOf("available"), held: changeOf("held") });
      }
    }
    return changes;
  }

  async undo(changes: Balances): Promise<void> {
    for (const [id, { available }] of changes) await this.adjust(id, -available);
  }
}

export function describeChanges(changes: Balances): string {
  const lines = [...changes.values()].map(
    ({ name, available, held }) => `${name}: ${toDecimal(available)}${held ? ` and ${toDecimal(held)} in escrow` : ""}`,
  );
  return `{${lines.sort().join(", ")}}`;
}
