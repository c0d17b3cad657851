// Reads the variables that a function has captured, and the `#private` fields of an object. JavaScript has no way to do
// that, but Node's inspector does.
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

interface HiddenProperty {
  name: string;
  /** Absent for a getter or a setter. */
  value?: inspector.Runtime.RemoteObject;
}

/** The parts of the response to `Runtime.getProperties` that JavaScript cannot see. */
interface HiddenProperties {
  internalProperties?: HiddenProperty[];
  privateProperties?: HiddenProperty[];
}

interface Exchange {
  subject: unknown;
  values: unknown[];
}

type Selector = (properties: HiddenProperties) => HiddenProperty[] | undefined;

/** The inspector can exchange values with this module only through a global. */
const EXCHANGE_NAME = "muster-agents.scopes";
const EXCHANGE = `globalThis[Symbol.for("${EXCHANGE_NAME}")]`;

let isAvailable = true;

/** Whether an attempt to use the inspector has failed. */
export const lacksInspector = (): boolean => !isAvailable;

/** Returns the innermost scope first, and omits the global one. Returns none if the runtime has no inspector. */
export function scopesOf(code: unknown): CapturedScope[] {
  const selectScopes: Selector = ({ internalProperties }) =>
    internalProperties?.filter(({ name }) => name === "[[Scopes]]");
  const scopes = readHidden(code, selectScopes).get("[[Scopes]]") ?? [];
  return Array.from(scopes as CapturedScope[]).filter(({ description }) => description !== "Global");
}

/** Returns none if the runtime has no inspector. */
export const privateFieldsOf = (instance: object): Map<string, unknown> =>
  readHidden(instance, ({ privateProperties }) => privateProperties);

function readHidden(subject: unknown, select: Selector): Map<string, unknown> {
  const valuesByName = new Map<string, unknown>();
  if (!isAvailable) return valuesByName;
  const exchange: Exchange = { subject, values: [] };
  Reflect.set(globalThis, Symbol.for(EXCHANGE_NAME), exchange);

  try {
    for (const [index, name] of fillExchange(select).entries()) {
      // A class and its parent may each have a private field with this name.
      let uniqueName = name;
      while (valuesByName.has(uniqueName)) uniqueName += "'";
      valuesByName.set(uniqueName, exchange.values[index]);
    }
  } catch {
    isAvailable = false;
  } finally {
    Reflect.deleteProperty(globalThis, Symbol.for(EXCHANGE_NAME));
  }
  return valuesByName;
}

/** Puts the values of the selected properties into the exchange, and returns their names. */
function fillExchange(select: Selector): string[] {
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
    const evaluated = request("Runtime.evaluate", { expression: `${EXCHANGE}.subject` });
    const { objectId } = (evaluated as inspector.Runtime.EvaluateReturnType).result;
    const properties = request("Runtime.getProperties", { objectId, ownProperties: true }) as HiddenProperties;
    const selected = (select(properties) ?? []).filter(({ value }) => value);

    request("Runtime.callFunctionOn", {
      objectId,
      functionDeclaration: `function (...values) { ${EXCHANGE}.values = values; }`,
      // A remote object has the fields of an argument, and the inspector ignores its other fields.
      arguments: selected.map(({ value }) => value),
    });
    return selected.map(({ name }) => name);
  } finally {
    session.disconnect();
  }
}
