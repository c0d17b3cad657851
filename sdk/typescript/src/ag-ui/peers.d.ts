// Declares the parts of the optional peer dependencies that the adapters use, so that the library builds without them.
// This file is not published, so an application sees the peers' own types.

declare module "@ag-ui/client" {
  export interface BaseEvent {
    type: string;
  }
  export interface RunAgentInput {
    threadId: string;
    runId: string;
  }
  export class AbstractAgent {
    agentId?: string;
    runAgent(input: RunAgentInput, subscriber: { onEvent(given: { event: BaseEvent }): void }): Promise<unknown>;
    abortRun(): void;
  }
  export class HttpAgent extends AbstractAgent {
    abortController: AbortController;
    fetch: (url: string, init: RequestInit) => Promise<Response>;
    constructor(config: { url: string; threadId?: string; fetch?: HttpAgent["fetch"] });
  }
}

declare module "@assistant-ui/react-ag-ui" {
  export interface UseAgUiRuntimeOptions {
    agent: unknown;
    adapters?: Record<string, unknown>;
    isSendDisabled?: boolean;
    onCancel?: () => void;
    onError?: (error: Error) => void;
  }
  interface ExportedThread {
    messages: {
      parentId: string | null;
      message: { id: string; role: string; status?: { type: string }; content: readonly { type: string }[] };
    }[];
  }
  export interface AgUiAssistantRuntime {
    threads: { switchToThread(id: string): Promise<void>; switchToNewThread(): Promise<void> };
    thread: {
      export(): ExportedThread;
      import(exported: ExportedThread): void;
      getModelContext(): { tools?: Record<string, { execute?: unknown }> };
      getState(): { isRunning: boolean };
      subscribe(onChange: () => void): () => void;
      reset(): void;
      startRun(config: { parentId: string | null }): unknown;
      resumeRun(config: { parentId: string | null }): unknown;
    };
  }
  export function useAgUiRuntime(options: UseAgUiRuntimeOptions): AgUiAssistantRuntime;
}

declare module "rxjs" {
  export interface Subscriber<Value> {
    next(value: Value): void;
    error(error: unknown): void;
    complete(): void;
  }
  export class Observable<Value> {
    constructor(subscribe: (subscriber: Subscriber<Value>) => () => void);
  }
}
