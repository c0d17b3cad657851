// Reads the variables that a function has captured. JavaScript has no way to do that, but Node's inspector does.
//
// The session stays inside this thread, and opens no port.

import type * as inspector from "node:inspector";
import { createRequire } from "node:module";

export interface CapturedScope {
  /** Such as `Block`, `Module`, or `Closure (name)` for the variables of the function `name`. */
  description: string;
  /** A copy of the scope's variables. */
  object: Record<string, unknown>;
}

/** The inspector can exchange values with this module only through a global. */
const EXCHANGE_NAME = "muster-agents.scopes";
const EXCHANGE = `globalThis[Symbol.for("${EXCHANGE_NAME}")]`;

let isAvailable = true;

/** Returns the innermost scope first, and omits the global one. Returns none if the runtime has no inspector. */
export function scopesOf(code: unknown): CapturedScope[] {
  if (!isAvailable) return [];
  const exchange: { code: unknown; scopes: CapturedScope[] } = { code, scopes: [] };
  Reflect.set(globalThis, Symbol.for(EXCHANGE_NAME), exchange);

  try {
    fillExchange();
    return Array.from(exchange.scopes).filter(({ description }) => description !== "Global");
  } catch {
    isAvailable = false;
    return [];
  } finally {
    Reflect.deleteProperty(globalThis, Symbol.for(EXCHANGE_NAME));
  }
}

function fillExchange(): void {
  // An `import` would keep the whole adapter from loading in a runtime that lacks the module.
  const { Session } = createRequire(process.execPath)("node:inspector") as typeof inspector;
  const session = new Session();
  session.connect();

  // A session in the same thread responds at once.
  function request(method: string, parameters: object): unknown {
    let response: unknown;
    session.post(method, parameters, (_error, result) => (response = result));
    return response;
  }

  try {
    const evaluated = request("Runtime.evaluate", { expression: `${EXCHANGE}.code` });
    const { objectId } = (evaluated as inspector.Runtime.EvaluateReturnType).result;
    const properties = request("Runtime.getProperties", { objectId, ownProperties: true });
    const { internalProperties } = properties as inspector.Runtime.GetPropertiesReturnType;
    const scopes = internalProperties?.find(({ name }) => name === "[[Scopes]]")?.value;
    if (!scopes) return;

    const functionDeclaration = `function () { ${EXCHANGE}.scopes = this; }`;
    request("Runtime.callFunctionOn", { objectId: scopes.objectId, functionDeclaration });
  } finally {
    session.disconnect();
  }
}
