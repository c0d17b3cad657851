// Hosts a project that was written for Cloudflare's Workers.
//
// Hosting means that this process connects to the Muster server and runs the project's Durable Objects. The server
// keeps each class's data under a name called the stored name. The stored name does not change if a migration renames
// the class.

import path from "node:path";
import { isAgentClass } from "../classes.js";
import { type DeclaredClass, Host } from "../host.js";
import { toKebabCase } from "../names.js";
import type { ObjectClass } from "../objects/actor.js";
import { behaviour } from "../objects/behaviour.js";
import { callFetch } from "../objects/endpoint.js";
import { installGlobals } from "../objects/globals.js";
import { instanceName, namedId } from "../objects/ids.js";
import { DurableObjectNamespace } from "../objects/namespace.js";
import { ObjectRun } from "../objects/object-run.js";
import { DurableObject, env } from "../objects/workers.js";
import { Assets } from "./assets.js";
import { addUserBindings, addVariables, reportMissing, warn } from "./bindings.js";
import { loadProject } from "./bundle.js";
import {
  checkClasses,
  deletedClasses,
  KV_NAMESPACES,
  kvClassOf,
  notExportedMessage,
  ownBindings,
  storedClasses,
} from "./classes.js";
import { type Config, hasBehaviour } from "./config.js";
import { addExports, entrypointOf, isSubclass, serviceOf } from "./exports.js";
import { deploymentKeysOf, identityOf } from "./identity.js";
import { KvNamespace, KvStore, type KvStub } from "./kv.js";
import type { Fetch } from "./server.js";

export interface ProjectOptions {
  environment?: string | undefined;
  bindings?: string | undefined;
  /** A prefix for the names under which Muster stores the project's classes. */
  prefix?: string | undefined;
  slots?: number | undefined;
  sleepAfterMs?: number | undefined;
  /** Whether anyone may reach the objects of a single file that has no default export to check requests. */
  isPublic?: boolean | undefined;
  /** The Wrangler configuration. Without one, each exported class is added to `env` under its own name. */
  configFile?: string | undefined;
}

const KV_STORED_NAME = toKebabCase(KV_NAMESPACES);

/** Returns a `fetch` function that never rejects. Errors are logged, and the client gets only a generic response. */
export function fetchOfExport(exported: unknown): Fetch {
  return (request) =>
    Promise.try(() => callFetch(entrypointOf(exported), request)).catch((error: unknown) => {
      if (!request.signal.aborted) console.error("%s %s:", request.method, new URL(request.url).pathname, error);
      return new Response("Internal Server Error", { status: 500 });
    });
}

export class Project {
  readonly #config: Config;
  readonly #options: ProjectOptions;
  /** `#storedNames` and `#namespaces` are keyed by the exported name of the class. */
  readonly #storedNames: Map<string, string>;
  readonly #namespaces = new Map<string, DurableObjectNamespace>();
  #module: Record<string, unknown> = {};
  #host: Host | undefined;

  constructor(config: Config, options: ProjectOptions) {
    this.#config = config;
    this.#options = options;
    this.#storedNames = storedClasses(config);
  }

  /** Starts the host. The returned `fetch` serves requests to the host's own port. */
  async start(): Promise<{ host: Host; fetch: Fetch }> {
    const config = this.#config;
    const { environment, bindings, slots, configFile } = this.#options;
    const bindsExports = configFile === undefined;
    const assets = new Assets(config);

    behaviour.deleteAllDeletesAlarm = hasBehaviour(
      config,
      "2026-02-24",
      "delete_all_deletes_alarm",
      "delete_all_preserves_alarm",
    );

    const usesStandardBinaryType = hasBehaviour(
      config,
      "2026-03-17",
      "websocket_standard_binary_type",
      "no_websocket_standard_binary_type",
    );

    behaviour.binaryType = usesStandardBinaryType ? "blob" : "arraybuffer";

    installGlobals();
    addVariables(config, environment);
    this.#addBindings(assets);
    await addUserBindings(config, bindings);
    reportMissing(config);

    this.#module = await loadProject(config);
    if (bindsExports) this.#bindExports();
    this.#checkExports();
    addExports(this.#module, this.#namespaces);

    const fetch = fetchOfExport(this.#module.default ?? (bindsExports && { fetch: this.#routeByPath }));
    const hostOptions = {
      ...(slots !== undefined && { slots }),
      entryPoint: path.resolve(config.folder, config.main),
      deletedClasses: deletedClasses(config).map((storedName) =>
        this.#prefixed(storedName === KV_STORED_NAME ? kvClassOf(config) : storedName),
      ),
    };
    this.#host = new Host({}, hostOptions, this.#declare(fetch));
    const site = fetchOfExport({
      fetch: (request: Request) => (assets.handles(request) ? assets.respond(request) : fetch(request)),
    });
    return { host: this.#host, fetch: site };
  }

  #prefixed(name: string): string {
    return this.#options.prefix ? `${toKebabCase(this.#options.prefix)}-${name}` : name;
  }

  #namespace(storedName: string): DurableObjectNamespace {
    return new DurableObjectNamespace(this.#prefixed(storedName), () => {
      if (!this.#host) {
        throw new Error(
          "A binding in `env` cannot be used while the module loads. Move the call from the top level of the " +
            "module into a handler, such as fetch().",
        );
      }
      return this.#host.tunnels;
    });
  }

  #addBindings(assets: Assets): void {
    const config = this.#config;
    for (const [name, storedName] of this.#storedNames) this.#namespaces.set(name, this.#namespace(storedName));
    for (const { name, class_name: className } of ownBindings(config)) env[name] = this.#namespaces.get(className);

    for (const { binding, id } of config.kv_namespaces ?? []) {
      env[binding] = new KvNamespace(this.#namespace(kvClassOf(config)).getByName(id || binding) as KvStub);
    }

    for (const { binding, service, entrypoint = "default", props } of config.services ?? []) {
      if (service === config.name) env[binding] = serviceOf(() => this.#module[entrypoint], props);
    }

    if (config.assets?.binding) {
      env[config.assets.binding] = {
        fetch: (input: Request | string, init?: RequestInit) =>
          Promise.try(() => assets.respond(new Request(input, init))),
      };
    }
  }

  #bindExports(): void {
    for (const name of Object.keys(this.#module).filter((key) => isSubclass(this.#module[key], DurableObject))) {
      this.#storedNames.set(name, toKebabCase(name));
      const namespace = this.#namespace(toKebabCase(name));
      env[name] = namespace;
      this.#namespaces.set(name, namespace);
    }
  }

  /** Routes `/agents/CLASS/NAME` for a single file that has no default export. */
  readonly #routeByPath = (request: Request): Response | Promise<Response> => {
    const [, root, className, name] = new URL(request.url).pathname.split("/");
    const [, namespace] = [...this.#namespaces].find(([exported]) => toKebabCase(exported) === className) ?? [];
    if (root !== "agents" || !name || !namespace) return new Response("Not found", { status: 404 });
    return (namespace.getByName(name) as { fetch: Fetch }).fetch(request);
  };

  #checkExports(): void {
    const { main, name, services = [] } = this.#config;
    checkClasses(this.#storedNames, (exported) => this.#classOf(exported));
    const handlers = this.#module.default as { email?: unknown; prototype?: { email?: unknown } } | undefined;
    if (handlers?.email ?? handlers?.prototype?.email) {
      warn("Muster receives no email, so the project's email() handler is never called");
    }

    // A service binding to a missing entry point causes only a warning. The project still works until it uses that
    // binding.
    for (const { service, entrypoint } of services) {
      if (service === name && entrypoint !== undefined && !(entrypoint in this.#module)) {
        console.error(`muster-agents: ${notExportedMessage(main, entrypoint, Object.keys(this.#module))}`);
      }
    }
  }

  #classOf(name: string): ObjectClass {
    const { main } = this.#config;
    const Class = this.#module[name];
    if (typeof Class !== "function") throw new Error(notExportedMessage(main, name, Object.keys(this.#module)));
    if (isAgentClass(Class)) {
      throw new Error(
        `${name} extends the \`Agent\` class of muster-agents, so it cannot be part of a Cloudflare project. To ` +
          `host this class, run: muster-agents ${main}`,
      );
    }

    return Class as ObjectClass;
  }

  #declare(fetch: Fetch): Map<string, DeclaredClass> {
    const config = this.#config;
    const { environment, prefix, sleepAfterMs, configFile, isPublic } = this.#options;
    const { byName, byLocation } = deploymentKeysOf(config, this.#options);
    // Clients reach the objects only through the default export, unless `#routeByPath` takes its place.
    const hasGate = configFile !== undefined || Boolean(this.#module.default);
    const access = hasGate || isPublic ? "anyone" : undefined;

    const declared = new Map<string, DeclaredClass>();
    const declare = (name: string, storedName: string, Class?: ObjectClass, fields?: object) => {
      const identity = identityOf(config, environment, storedName);
      declared.set(name, {
        // This describes the class to the server. `raw` turns off the server's automatic messages to clients.
        announcement: { class: name, raw: true, reset: true, access, ...identity, ...fields },
        start: (services, start) => new ObjectRun(services, { Class, fetch, sleepAfterMs }, start),
      });
    };

    // Clients use the binding's name in `/agents/…` URLs, so that name is declared too. It is transferred with its class.
    if (!prefix) {
      for (const { name, class_name: className } of ownBindings(config)) {
        declare(toKebabCase(name), this.#storedNames.get(className)!);
      }
    }
    for (const [name, storedName] of this.#storedNames) {
      declare(this.#prefixed(storedName), storedName, this.#classOf(name), { deployment_keys: [byName] });
    }

    if (config.kv_namespaces?.length) {
      const kvClass = this.#prefixed(kvClassOf(config));
      const namespaces = config.kv_namespaces.map(({ id, binding }) => instanceName(namedId(kvClass, id || binding)));
      // A renamed project gets another KV class, so only the project's location leads to the former one.
      const fields = { deployment_keys: [byName, byLocation], kv_namespaces: [...new Set(namespaces)] };
      declare(kvClass, KV_STORED_NAME, KvStore, fields);
    }
    return declared;
  }
}
