// Reads the variables that a function has captured, the library that defines it, and the `#private` fields of an object.
// JavaScript has no way to do that, but Node's inspector does.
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

type Request = (method: string, parameters?: object) => unknown;
type Selector = (properties: HiddenProperties) => HiddenProperty[] | undefined;

/** The inspector can exchange values with this module only through a global. */
const EXCHANGE_KEY = Symbol.for("muster-agents.scopes");
const EXCHANGE = `globalThis[Symbol.for("${EXCHANGE_KEY.description}")]`;
/** Matches the folder of an installed package, or Node's own modules. */
const LIBRARY_URL = /^node:|^.*node_modules\/(@[^/]+\/)?[^/]+/;

const urlsByScriptId = new Map<string, string>();
const libraries = new WeakMap<object, string | undefined>();
let isAvailable = true;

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

/** Returns `undefined` for a function of the application, and for any other value. */
export function libraryOf(code: unknown): string | undefined {
  if (typeof code !== "function") return undefined;
  if (!libraries.has(code)) libraries.set(code, LIBRARY_URL.exec(urlOf(code) ?? "")?.[0]);
  return libraries.get(code);
}

function urlOf(code: unknown): string | undefined {
  return inspecting(code, ({ internalProperties }, request, session) => {
    const location = internalProperties?.find(({ name }) => name === "[[FunctionLocation]]")?.value;
    const { scriptId = "" } = (location?.value ?? {}) as { scriptId?: string };
    if (scriptId && !urlsByScriptId.has(scriptId)) {
      // Only the debugger knows the scripts' URLs. It lists them all when it is enabled.
      session.on("Debugger.scriptParsed", ({ params }) => urlsByScriptId.set(params.scriptId, params.url));
      request("Debugger.enable");
    }
    return urlsByScriptId.get(scriptId);
  });
}

function readHidden(subject: unknown, select: Selector): Map<string, unknown> {
  const valuesByName = new Map<string, unknown>();
  inspecting(subject, (properties, request, _session, objectId) => {
    const selected = (select(properties) ?? []).filter(({ value }) => value);
    request("Runtime.callFunctionOn", {
      objectId,
      functionDeclaration: `function (...values) { ${EXCHANGE} = values; }`,
      // A remote object has the fields of an argument, and the inspector ignores its other fields.
      arguments: selected.map(({ value }) => value),
    });

    const values = Reflect.get(globalThis, EXCHANGE_KEY) as unknown[];
    for (const [index, { name }] of selected.entries()) {
      // A class and its parent may each have a private field with this name.
      let uniqueName = name;
      while (valuesByName.has(uniqueName)) uniqueName += "'";
      valuesByName.set(uniqueName, values[index]);
    }
  });
  return valuesByName;
}

/** Passes a value's hidden properties to `read`. Returns `undefined` if the runtime has no inspector. */
function inspecting<Result>(
  subject: unknown,
  read: (properties: HiddenProperties, request: Request, session: inspector.Session, objectId?: string) => Result,
): Result | undefined {
  if (!isAvailable) return undefined;
  let session: inspector.Session;
  try {
    // An `import` would keep the whole adapter from loading in a runtime that lacks the module.
    const { Session } = createRequire(process.execPath)("node:inspector") as typeof inspector;
    session = new Session();
    session.connect();
  } catch {
    isAvailable = false;
    return undefined;
  }

  // A session in the same thread responds at once.
  const request: Request = (method, parameters = {}) => {
    let response: unknown;
    session.post(method, parameters, (_error, result) => (response = result));
    return response;
  };

  Reflect.set(globalThis, EXCHANGE_KEY, subject);
  try {
    const evaluated = request("Runtime.evaluate", { expression: EXCHANGE }) as inspector.Runtime.EvaluateReturnType;
    const { objectId } = evaluated.result;
    const properties = request("Runtime.getProperties", { objectId, ownProperties: true }) as HiddenProperties;
    return read(properties, request, session, objectId);
  } finally {
    Reflect.deleteProperty(globalThis, EXCHANGE_KEY);
    session.disconnect();
  }
}
