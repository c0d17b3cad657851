// Carries an OpenTelemetry trace from caller to handler in the task's metadata.
//
// This module reads the global object that @opentelemetry/api registers, instead of importing the package. An optional
// import would cause trouble for bundlers.

import { type Fields, isFields, type TaskView } from "../values.js";

interface Span {
  setStatus(status: { code: number; message: string }): void;
  end(): void;
}

interface OpenTelemetryGlobal {
  context?: { active(): unknown };
  propagation?: Record<"inject" | "extract", (context: unknown, carrier: Fields, accessor: object) => unknown>;
  trace?: {
    getTracer(name: string): {
      startActiveSpan<T>(name: string, options: object, parent: unknown, work: (span: Span) => T): T;
    };
  };
}

const KIND_CONSUMER = 4;
const STATUS_ERROR = 2;
const ACCESSOR = {
  keys: Object.keys,
  get: (carrier: Fields, name: string) => (typeof carrier[name] === "string" ? carrier[name] : undefined),
  set: (carrier: Fields, name: string, value: string) => (carrier[name] = value),
};

const openTelemetry = (): OpenTelemetryGlobal =>
  (Reflect.get(globalThis, Symbol.for("opentelemetry.js.api.1")) ?? {}) as OpenTelemetryGlobal;

export function withTrace(metadata: unknown): unknown {
  const { context, propagation } = openTelemetry();
  const carrier: Fields = {};
  if (context) propagation?.inject(context.active(), carrier, ACCESSOR);
  const { traceparent, tracestate } = carrier;
  const userMetadata = metadata ?? {};
  return traceparent && isFields(userMetadata) ? { traceparent, tracestate, ...userMetadata } : metadata;
}

export function inSpan(task: TaskView, ended: AbortSignal, handler: () => Promise<unknown>): Promise<unknown> {
  const { context, propagation, trace } = openTelemetry();
  if (!context || !trace || !propagation) return handler();
  const parent = propagation.extract(context.active(), isFields(task.metadata) ? task.metadata : {}, ACCESSOR);
  const options = { kind: KIND_CONSUMER, attributes: { "muster.task.id": task.id } };

  return trace
    .getTracer("muster-agents")
    .startActiveSpan(`process ${task.capability}`, options, parent, async (span) => {
      try {
        return await handler();
      } catch (error) {
        if (!ended.aborted) span.setStatus({ code: STATUS_ERROR, message: String(error) });
        throw error;
      } finally {
        span.end();
      }
    });
}
