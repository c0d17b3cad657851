// Workers, clients and agents with state for Muster.

export { Agent, type AgentOptions, type AgentOptions as AgentStaticOptions } from "./hosted/agent.js";
export type { AgentContext } from "./hosted/agent-context.js";
export {
  callable,
  callable as unstable_callable,
  type CallableOptions,
  type CallableOptions as CallableMetadata,
} from "./hosted/callable.js";
export { StreamingResponse } from "./hosted/calls.js";
export * from "./client/index.js";
export type { NegotiatedDeal } from "./client/tasks/targets.js";
export { Connection, type ConnectionContext } from "./hosted/connection.js";
export { getCurrentAgent } from "./hosted/context.js";
export type { WSMessage } from "./hosted/encoding.js";
export type { Caller } from "./hosted/frames.js";
export { host, Host, type HostOptions } from "./hosted/host.js";
export { Refused } from "./hosted/link.js";
export type { ChunkOptions, Task, TaskChunk } from "./hosted/marketplace.js";
export { AskError } from "./hosted/server-requests.js";
export {
  getAgentByName,
  type Namespace as AgentNamespace,
  type Stub,
  type StubOptions,
} from "./hosted/remote.js";
export { type Guard, routeAgentRequest } from "./hosted/routing.js";
export type { RetryOptions } from "./hosted/retry.js";
export type { QueueItem, Schedule, ScheduleCriteria, ScheduleOptions } from "./hosted/schedule.js";
export type { SqlCursor, SqlRow, SqlValue } from "./hosted/sql/cursor.js";
export { SqlError } from "./hosted/sql/database.js";
export type { PostOptions } from "./worker/operations/background.js";
export type { CallOptions, MapOptions, MapResult } from "./worker/operations/calls.js";
export type { Handler, HandlerOptions, TypedHandler } from "./worker/runtime/consumer.js";
export { Fatal, Interrupted, NoDeal, Retry, RetryLater, StrictStop, TimedOut } from "./worker/errors.js";
export type { TaskEvent } from "./worker/operations/events.js";
export type { CapabilityOptions } from "./worker/runtime/pricing.js";
export type { NegotiateOptions } from "./worker/deals/negotiations.js";
export type { MessageHandlerOptions, OfferInput } from "./worker/runtime/triggers.js";
export type { StepOptions } from "./worker/operations/steps.js";
export type { QuestionOptions, WorkerTask } from "./worker/task.js";
export type { VoteInput, VoteOptions } from "./worker/deals/votes.js";
export type { Cleanup, DeferOptions, TaskOutcome } from "./worker/operations/cleanups.js";
export type { Undoing } from "./worker/operations/undos.js";
export type { Middleware, MiddlewareCall } from "./worker/runtime/middleware.js";
export type { WorkerOptions } from "./worker/runtime/settings.js";
export type { StopReason } from "./worker/attempt/stop-reason.js";
export { Worker } from "./worker/worker.js";
