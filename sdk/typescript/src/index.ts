// Agents with state: write a class, host it anywhere, connect with AgentClient and useAgent.

export { Agent, type AgentOptions, type AgentOptions as AgentStaticOptions } from "./agent.js";
export type { AgentContext } from "./agent-context.js";
export { callable, callable as unstable_callable, type CallableOptions, type CallableOptions as CallableMetadata } from "./callable.js";
export { StreamingResponse } from "./calls.js";
export { Connection, type ConnectionContext } from "./connection.js";
export { getCurrentAgent } from "./context.js";
export type { WSMessage } from "./encoding.js";
export type { Caller } from "./frames.js";
export { type Guard, host, Host, type HostOptions } from "./host.js";
export { Refused } from "./link.js";
export type { ChunkOptions, Task, TaskChunk } from "./marketplace.js";
export { AskError } from "./questions.js";
export { getAgentByName, type Namespace as AgentNamespace, routeAgentRequest, type Stub, type StubOptions } from "./remote.js";
export type { RetryOptions } from "./retry.js";
export type { QueueItem, Schedule, ScheduleCriteria, ScheduleOptions } from "./schedule.js";
export type { SqlCursor, SqlRow, SqlValue } from "./sql/cursor.js";
export { SqlError } from "./sql/database.js";
