// The card of a background job, which shows the job's progress, questions and result.

import { type ChildProgress, type Part, type TaskStatus, type UserClient, useTask } from "muster-agents/react";
import type { ReactNode } from "react";
import { report } from "./backend.ts";
import { FileLink } from "./file.tsx";

const STATES: Record<TaskStatus, string> = {
  pending: "Queued",
  in_progress: "In progress",
  completed: "Done",
  failed: "Failed",
  cancelled: "Cancelled",
};

function SubAgents({ tasks }: { tasks: ChildProgress[] }): ReactNode {
  const count = (status: TaskStatus): number => tasks.filter((task) => task.status === status).length;
  const [done, failed] = [count("completed"), count("failed")];
  return (
    <label>
      <progress max={tasks.length} value={done + failed} />
      {done} of {tasks.length} sub-agents done{failed > 0 && `, ${failed} failed`}
    </label>
  );
}

function PaymentLink({ part }: { part: Part }): ReactNode {
  if (part.type !== "data" || part.name !== "payment") return null;
  const { url, euros } = part.data as { url: string; euros: number };
  return (
    <a className="button main" href={url} target="_blank">
      Pay {euros} EUR
    </a>
  );
}

interface JobProps {
  client: UserClient;
  id: string;
  title: string;
  /** An end user can cancel a job only after the turn that started the job has ended. */
  hasTurnEnded: boolean;
}

export function Job({ client, id, title, hasTurnEnded }: JobProps): ReactNode {
  const { task, error, answer, cancel } = useTask(client, id);
  if (!task) return <section className="card job">{error?.message ?? title}</section>;
  const isOpen = task.status === "in_progress";
  const reply = (question: string, value: boolean) => () => void answer(question, value).catch(report);
  return (
    <section className="card job" aria-label={title}>
      <div className="row">
        <b>{title}</b>
        {task.children.length > 0 && isOpen && hasTurnEnded && (
          <button className="plain" onClick={() => void cancel().catch(report)}>
            Cancel
          </button>
        )}
        <span className={`status ${task.status}`}>{STATES[task.status]}</span>
      </div>
      {task.children.length > 0 && <SubAgents tasks={task.children} />}
      {isOpen && task.parts.map((part, index) => <PaymentLink key={index} part={part} />)}
      {task.result?.type === "file" && <FileLink client={client} url={task.result.url} name={task.result.name} />}
      {task.questions.map(({ id, prompt, to, extra }) => (
        <div key={id} className="row question">
          {to === "owner" ? (
            "Waiting for staff approval."
          ) : (
            <>
              <span>
                {extra?.budget
                  ? `This has cost ${extra.budget.total.cost} EUR. Spend ${extra.budget.more.cost} more?`
                  : prompt}
              </span>
              <button className="main" onClick={reply(id, true)}>
                Yes
              </button>
              <button onClick={reply(id, false)}>No</button>
            </>
          )}
        </div>
      ))}
      {task.failure && <div role="alert">{task.failure.message}</div>}
    </section>
  );
}
