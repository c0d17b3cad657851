// Runs the examples that use the libraries, each with its real framework. Workers are replaced while their tasks wait.

import assert from "node:assert/strict";
import { cp, readFile } from "node:fs/promises";
import { describe, test } from "node:test";
import { launchBrowser } from "../harness/browser.mjs";
import { inRepository } from "../harness/manual.mjs";
import { answer, onNode, partsOf, PYTHON, questionOf, textOf } from "./lib/project.mjs";

const source = (file) => readFile(inRepository(`examples/${file}`), "utf8");
const startPython = (project, file) => project.start([PYTHON, inRepository(`examples/${file}`)]).says(/Serving/);

/** Each call's name and outcome. */
async function toolsOf(task) {
  const results = await partsOf(task, "tool_result");
  const outcomes = (id) =>
    results.filter(({ call }) => call === id).map(({ output, error }) => output ?? error ?? "denied");
  return (await partsOf(task, "tool_call")).map(({ id, name }) => [name, ...outcomes(id)]);
}

describe("the examples", { timeout: 600_000, concurrency: 2 }, () => {
  const open = onNode();

  test("the chat is short, and has no plumbing", async () => {
    assert.ok((await source("chat/chat.py")).split("\n").length <= 60);
    assert.doesNotMatch(await source("chat/chat.py"), /frame|claim|attempt/i);
  });

  test("the chat asks its sub-agent once and pays once, through a reload and a new worker", async (t) => {
    const project = await open(t);
    const [first, browser] = await Promise.all([startPython(project, "chat/chat.py"), launchBrowser()]);
    t.after(() => browser.close());
    const page = await browser.newPage();
    await page.goto(/file:\S+/.exec(first.out)[0]);
    await page.getByLabel("Message").fill("<b>Refund</b> order 7");
    await page.keyboard.press("Enter");
    await page.getByText("Approve").waitFor();
    await first.kill();
    const second = await startPython(project, "chat/chat.py");
    await page.reload();
    await page.getByText("Approve").click();
    await page.getByText("Refunded 0 EUR.").waitFor();

    const conversation = project.client.conversation("support", { user: "visitor" });
    const turn = project.client.task((await conversation.turns())[0].id);
    assert.deepEqual(await toolsOf(turn), [
      ["look_up", "success (no tool calls)"],
      ["refund", "Refunded 0 EUR."],
    ]);
    assert.deepEqual([(await project.children(turn)).length, (first.out + second.out).match(/Paying/g).length], [1, 1]);
    // The fake model repeats the results in its history.
    assert.match(await textOf(await conversation.send("Thanks")), /Refunded 0 EUR/);
    await page.reload();
    await page.getByText("Refunded 0 EUR.").nth(1).waitFor();
    assert.deepEqual(await page.locator(".user").allTextContents(), ["<b>Refund</b> order 7", "Thanks"]);
  });

  test("pydantic-ai: a system prompt, a tool that asks for a retry, a denied one and a typed output", async (t) => {
    const project = await open(t);
    const worker = await project.startFile(
      "worker.py",
      `
from pydantic_ai import Agent, ModelRetry
from muster_agents import Worker
from muster_agents.pydantic_ai import run

agent = Agent("test", system_prompt="Be kind.", output_type=list[int])

@agent.tool
def flaky(context):
    print(context.messages[0].parts[0].content)
    if context.retry == 0:
        raise ModelRetry("again")
    return "fine"

@agent.tool_plain(requires_approval=True)
def pay():
    print("paid")

worker = Worker()

@worker.task("script", slots=1)
async def handler(task):
    return await run(task, agent)

worker.run()`,
    );
    await worker.says(/Serving/);
    const task = await project.submit();
    await project.parked(task);
    await answer(task, false);
    assert.deepEqual([await task.result(), worker.out], [[0], "Be kind.\nBe kind.\n"]);
    assert.deepEqual(await toolsOf(task), [
      ["flaky", "again"],
      ["pay", "denied"],
      ["flaky", "fine"],
    ]);
  });

  test("LangGraph's interrupts become questions", async (t) => {
    const project = await open(t);
    const first = await startPython(project, "langgraph/graph.py");
    const task = await project.client.submit("mail", "Where is my parcel?");
    await answer(task, "a@example.com");
    const { kind, prompt } = await questionOf(task);
    assert.deepEqual([kind, prompt], ["approval", "Send this to a@example.com?"]);
    await first.kill();
    await answer(task, true);
    await startPython(project, "langgraph/graph.py");
    assert.equal(await textOf(task), "Dear customer, your parcel is on its way.\nSent to a@example.com.");
  });

  test("LangGraph: tool calls become parts, and a node that has run is not repeated when a later one fails", async (t) => {
    const project = await open(t);
    const worker = await project.startFile(
      "worker.py",
      `
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from muster_agents import Retry, Worker
from muster_agents.langgraph import run

def pay(euros: int):
    "Pays."
    print("paid")
    return euros

def decide(state):
    return {"messages": AIMessage("", tool_calls=[{"id": f"c{len(state['messages'])}", "name": "pay", "args": {"euros": 4}}])}

def finish(state, config):
    if config["configurable"]["fails"]:
        raise Retry(0)

graph = StateGraph(MessagesState).add_sequence([decide, ToolNode([pay]), finish]).add_edge(START, "decide").compile()
worker = Worker()

@worker.task("script")
async def handler(task):
    return len((await run(task, graph, config={"configurable": {"fails": task.attempt == 1}}))["messages"])

worker.run()`,
    );
    for (const messages of [3, 6]) {
      const task = await project.submit(null, { conversation: "c" });
      assert.deepEqual([await task.result(), await toolsOf(task)], [messages, [["pay", "4"]]]);
    }
    assert.equal(worker.out, "paid\npaid\n");
  });

  test("the OpenAI Agents SDK's tool calls become parts", async (t) => {
    const project = await open(t);
    const first = await startPython(project, "openai-agents/travel.py");
    const task = await project.client.submit("travel", "A weekend", { conversation: "c" });
    await questionOf(task);
    await first.kill();
    await answer(task, true);
    const second = await startPython(project, "openai-agents/travel.py");
    assert.equal(await textOf(task), "It is sunny in Lisbon. Your trip to Lisbon is booked.");
    assert.deepEqual(await toolsOf(task), [
      ["weather", "It is sunny in Lisbon."],
      ["book", "Your trip to Lisbon is booked."],
    ]);
    const denied = await project.client.conversation("c").send("Another");
    await answer(denied, false);
    assert.deepEqual([(await toolsOf(denied))[1], second.out], [["book", "denied"], "Booking Lisbon\n"]);
  });

  test("the planner gives its specialists child tasks", async (t) => {
    const project = await open(t);
    await cp(inRepository("examples/planner"), project.home.folder, { recursive: true });
    await project.startFile("planner.mjs", await source("planner/planner.mjs"));
    const task = await project.client.submit("plan", "tides");
    assert.match(
      await textOf(task),
      /^Researching 3 questions\.\nReport: Notes on the history of tides\..*risks of tides\.\nReviewed 19 words\.$/,
    );
    const specialists = (await project.children(task)).map(({ capability }) => capability);
    assert.deepEqual(specialists.sort(), ["researcher", "researcher", "researcher", "reviewer", "writer"]);
  });
});
