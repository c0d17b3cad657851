// `muster-agents/react`: hooks for an end user's chat, conversations and tasks. At run time it imports only React.

"use client";

export * from "../client/errors.js";
export type { ConversationView, Part, Question, TaskStatus } from "../client/values.js";
export { type ChatHelpers, type LiveChat, type NewMessage, useLiveChat } from "./chat.js";
export { type ChatAddress, type ChatOptions, type ChatSettings, chatOptions } from "./chat-options.js";
export { type Conversations, useConversations } from "./conversations.js";
export { inOneTab } from "./copilotkit-tool.js";
export { type FileUrl, useFileUrl } from "./file-url.js";
export type { LiveStatus } from "./live.js";
export type { ChildProgress, TaskProgress } from "./progress.js";
export { type LiveTask, useTask } from "./task.js";
export { type LiveTasks, type TasksOptions, useTasks } from "./tasks.js";
export { UserClient, type UserClientOptions } from "./user-client.js";
