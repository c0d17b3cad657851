// Finds the variables that a tool has captured, and the objects that outlive an attempt.

import { childrenIn, isClient, isData, isObject, isResource, type Members, membersOf, sizeOf } from "./members.js";
import { type CapturedScope, libraryOf, scopesOf } from "./scopes.js";

/** The most functions whose variables are compared for one tool, including the helpers in those variables. */
const TOOL_FUNCTIONS_MAX = 32;
/** The most functions and values that a search from the modules reads. */
const MODULE_FUNCTIONS_MAX = 200;
const MODULE_VALUES_MAX = 100_000;
const MODULE_SCOPES = ["Module", "Script"];

/** For each object or function, the only attempt that has seen it, or `null` if several have. */
const viewers = new WeakMap<object, symbol | null>();

const shapeOf = ({ description, object }: CapturedScope): string => [description, ...Object.keys(object)].join();
const valuesIn = (scopes: CapturedScope[]): unknown[] => scopes.flatMap(({ object }) => Object.values(object));

/** The searches of one attempt. */
export class Reach {
  readonly #token = Symbol();
  /** For each function that was inspected, how many of its innermost scopes may belong to the attempt. */
  readonly #scopeCounts = new Map<unknown, number>();
  readonly #outliving = new Map<boolean, Set<unknown>>();
  #handlerShapes: string[] | undefined;

  constructor(readonly handler: unknown) {}

  /** Whether another attempt has seen the value, which therefore outlives a replay. */
  isShared(value: unknown): boolean {
    if (!isObject(value) && typeof value !== "function") return false;
    const isOwn = !viewers.has(value) || viewers.get(value) === this.#token;
    viewers.set(value, isOwn ? this.#token : null);
    return !isOwn;
  }

  /** Makes `variablesOf` read the function, and the functions in its variables. */
  inspect(code: unknown): void {
    const functions = new Set([code]);
    for (const current of functions) {
      if (typeof current !== "function" || this.#scopeCounts.has(current) || this.isShared(current)) continue;
      this.#handlerShapes ??= this.handler ? scopesOf(this.handler).map(shapeOf) : [];
      const scopes = scopesOf(current);
      const outerIndex = scopes.findIndex(
        (scope) => MODULE_SCOPES.includes(scope.description) || this.#handlerShapes?.includes(shapeOf(scope)),
      );
      const ownScopes = outerIndex < 0 ? scopes : scopes.slice(0, outerIndex);
      this.#scopeCounts.set(current, ownScopes.length);

      for (const value of valuesIn(ownScopes)) {
        if (typeof value === "function" && functions.size < TOOL_FUNCTIONS_MAX) functions.add(value);
      }
    }
  }

  /** All functions in a scope share its variables, so the result may include some that this function never uses. */
  variablesOf(code: unknown): Members | undefined {
    const count = this.#scopeCounts.get(code);
    if (!count) return undefined;
    const outermostFirst = scopesOf(code).slice(0, count).reverse();
    return new Map(outermostFirst.flatMap(({ object }) => Object.entries(object)));
  }

  /**
   * Whether another attempt has seen one of the values, or a module or the handler's surroundings refer to one. A
   * module's collection proves less than its variable, because a handler may have added the value to it.
   */
  outlivesAttempt(values: unknown[], throughData: boolean): boolean {
    const objects = values.filter((value) => isObject(value) || typeof value === "function");
    if (objects.some((value) => this.isShared(value))) return true;

    const outliving = this.#outliving.get(throughData) ?? this.#searchModules(throughData);
    this.#outliving.set(throughData, outliving);
    return objects.some((value) => outliving.has(value));
  }

  /** Whether a path ends in the variables of a library's function, or in a library's client. */
  isInsideLibrary(values: unknown[]): boolean {
    const lastFunctionIndex = values.findLastIndex((value) => typeof value === "function");
    return values
      .slice(Math.max(lastFunctionIndex, 0))
      .some((value) =>
        typeof value === "function"
          ? this.#isLibrary(value)
          : isObject(value) && isClient(value) && this.#isLibrary(Reflect.getPrototypeOf(value)?.constructor),
      );
  }

  /** An application may be installed as a package itself. */
  #isLibrary(code: unknown): boolean {
    return ![undefined, libraryOf(this.handler)].includes(libraryOf(code));
  }

  #searchModules(throughData: boolean): Set<unknown> {
    const toolScopes = [...this.#scopeCounts].flatMap(([code, count]) => scopesOf(code).slice(count));
    const found = new Set([this.handler, ...valuesIn(toolScopes)]);
    let functionsLeft = MODULE_FUNCTIONS_MAX;
    let valuesLeft = MODULE_VALUES_MAX;

    for (const value of found) {
      let children: unknown[] = [];
      if (typeof value === "function" && functionsLeft > 0) {
        functionsLeft -= 1;
        if (!this.#isLibrary(value)) children = valuesIn(scopesOf(value));
      } else if (isObject(value) && !isResource(value) && (throughData || !isData(value))) {
        if (sizeOf(value) <= valuesLeft) children = [...childrenIn(membersOf(value)).values()];
        valuesLeft -= children.length;
      }
      for (const child of children) found.add(child);
    }
    return found;
  }
}
