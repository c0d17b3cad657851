// The card of a background job, which shows the job's progress, questions and result.

import { type ChildProgress, type Part, type TaskStatus, type UserClient, useTask } from "muster-agents/react";
import { type ReactNode, useState } from "react";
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

interface CancelButtonProps {
  client: UserClient;
  turnId: string;
  cancel: () => Promise<unknown>;
}

/** An end user can cancel a job only after the turn that started the job has ended. */
function CancelButton({ client, turnId, cancel }: CancelButtonProps): ReactNode {
  const [hasTurnEnded, setHasTurnEnded] = useState(false);
  // The hook also reads the turn's descendants, so the button stops watching as soon as it can.
  const { task: turn, error } = useTask(client, hasTurnEnded ? null : turnId);
  if (!hasTurnEnded && turn && turn.status !== "pending" && turn.status !== "in_progress") setHasTurnEnded(true);
  // A job can outlive the record of its turn, so a turn that cannot be read does not hide the button.
  if (!hasTurnEnded && (turn || !error)) return null;
  return (
    <button className="plain" onClick={() => void cancel().catch(report)}>
      Cancel
    </button>
  );
}

interface JobProps {
  client: UserClient;
  id: string;
  title: string;
  /** The turn that started the job. An assistant message has the id of its turn. */
  turnId: string;
}

export function Job({ client, id, title, turnId }: JobProps): ReactNode {
  const { task, error, answer, cancel } = useTask(client, id);
  if (!task) return <section className="card job">{error?.message ?? title}</section>;
  const isOpen = task.status === "in_progress";
  const reply = (question: string, value: boolean) => () => void answer(question, value).catch(report);
  return (
    <section className="card job" aria-label={title}>
      <div className="row">
        <b>{title}</b>
        {task.children.length > 0 && isOpen && <CancelButton client={client} turnId={turnId} cancel={cancel} />}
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
