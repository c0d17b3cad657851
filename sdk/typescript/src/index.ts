// Workers, clients and agents with state for Muster.

export { Agent, type AgentOptions, type AgentOptions as AgentStaticOptions } from "./agent.js";
export type { AgentContext } from "./agent-context.js";
export {
  callable,
  callable as unstable_callable,
  type CallableOptions,
  type CallableOptions as CallableMetadata,
} from "./callable.js";
export { StreamingResponse } from "./calls.js";
export * from "./client/index.js";
export { Connection, type ConnectionContext } from "./connection.js";
export { getCurrentAgent } from "./context.js";
export type { WSMessage } from "./encoding.js";
export type { Caller } from "./frames.js";
export { type Guard, host, Host, type HostOptions } from "./host.js";
export { Refused } from "./link.js";
export type { ChunkOptions, Task, TaskChunk } from "./marketplace.js";
export { AskError } from "./questions.js";
export {
  getAgentByName,
  type Namespace as AgentNamespace,
  routeAgentRequest,
  type Stub,
  type StubOptions,
} from "./remote.js";
export type { RetryOptions } from "./retry.js";
export type { QueueItem, Schedule, ScheduleCriteria, ScheduleOptions } from "./schedule.js";
export type { SqlCursor, SqlRow, SqlValue } from "./sql/cursor.js";
export { SqlError } from "./sql/database.js";
export type { Handler } from "./worker/consumer.js";
export { Fatal, Interrupted, Retry } from "./worker/errors.js";
export type { QuestionOptions, WorkerTask } from "./worker/task.js";
export { Worker, type WorkerOptions } from "./worker/worker.js";
