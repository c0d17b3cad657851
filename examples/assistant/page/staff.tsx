// The staff page, which shows pending approvals and the cost of each organisation.

import { type ReactNode, useEffect, useState } from "react";
import { fromBackend, report } from "./backend.ts";

interface Overview {
  questions: { task_id: string; id: string; external_client: string; prompt: string }[];
  usage: { at: string; value: string | null; amounts: { cost?: string; requests?: string } }[];
}

export function Staff(): ReactNode {
  const [overview, setOverview] = useState<Overview>({ questions: [], usage: [] });
  const [error, setError] = useState<Error>();
  const load = (): Promise<void> =>
    fromBackend<Overview>("/staff/overview")
      .then(setOverview)
      .then(() => setError(undefined), setError);
  useEffect(() => {
    void load();
    const timer = setInterval(load, 2_000);
    return () => clearInterval(timer);
  }, []);
  const decide = (task_id: string, id: string, value: boolean) => () =>
    fromBackend("/staff/answers", { method: "POST", body: JSON.stringify({ task_id, id, value }) }).then(load, report);
  return (
    <main className="staff">
      {error && <p role="alert">{error.message}</p>}
      <h2>Approvals</h2>
      {overview.questions.length === 0 && <div className="card">No requests are waiting for approval.</div>}
      {overview.questions.map(({ task_id, id, external_client, prompt }) => (
        <div key={`${task_id} ${id}`} className="card row question">
          <span>
            <b>{external_client}</b>: {prompt}
          </span>
          <button className="main" onClick={decide(task_id, id, true)}>
            Approve
          </button>
          <button onClick={decide(task_id, id, false)}>Deny</button>
        </div>
      ))}
      <h2>Cost by organisation</h2>
      <table>
        <thead>
          <tr>
            <th>Day</th>
            <th>Organisation</th>
            <th>Requests</th>
            <th>Cost (EUR)</th>
          </tr>
        </thead>
        <tbody>
          {overview.usage.map(({ at, value, amounts }) => (
            <tr key={`${at} ${value}`}>
              <td>{at.slice(0, 10)}</td>
              <td>{value}</td>
              <td>{amounts.requests}</td>
              <td>{Number(amounts.cost ?? 0).toFixed(2)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </main>
  );
}
