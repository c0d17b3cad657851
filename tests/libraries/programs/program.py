"""The Python library under the table of cases. script.mjs says what the instructions mean."""

import asyncio
import dataclasses
import functools
import json
import logging
import os
import select
import sys
import time
from collections.abc import Awaitable, Callable
from datetime import datetime
from pathlib import Path

import httpx
from opentelemetry import trace

# The released libraries run this file too, so newer names are not imported.
import muster_agents
from muster_agents import Client, Fatal, MusterError, Retry, Worker

KEY = Path(os.environ["KEY_FILE"]).read_text if "KEY_FILE" in os.environ else None
RELEASE = os.environ.get("RELEASE", "old")


class Error(Exception):
    pass


class CardDeclinedError(Exception):
    def __init__(self, *, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class Card:
    class ExpiredError(Exception):
        pass


class SealedError(Exception):
    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.is_final = lambda: True


def define_local_error() -> type[Exception]:
    class LocalError(Exception):
        pass

    return LocalError


LocalError = define_local_error()


def decline(shape: str, message: str) -> None:
    match shape:
        case "class":
            raise CardDeclinedError(code="declined", message=message)
        case "nested":
            raise Card.ExpiredError(message)
        case "local":
            raise LocalError(message)
        case "response":
            request = httpx.Request("POST", "http://127.0.0.1/charges")
            response = httpx.Response(402, json={"codes": ["funds"]}, request=request)
            raise httpx.HTTPStatusError(message, request=request, response=response)
        case "cause":
            raise RuntimeError(message) from CardDeclinedError(code="refused", message="refused")
        case "validation":
            # Importing pydantic at the top would slow the start of every worker.
            import pydantic

            pydantic.TypeAdapter(dict[str, int]).validate_python({"total": message})
        case _:
            raise SealedError(message)


def matcher_of(shape: str) -> Callable[[Exception], bool]:
    """Returns the test by which a handler recognises an error of this shape."""
    if shape == "validation":
        from pydantic import ValidationError

        return lambda error: isinstance(error, ValidationError) and error.errors()[0]["loc"] == ("total",)

    return {
        "class": lambda error: isinstance(error, CardDeclinedError) and error.code == "declined",
        "nested": lambda error: isinstance(error, Card.ExpiredError),
        "local": lambda error: isinstance(error, LocalError),
        "response": lambda error: (
            isinstance(error, httpx.HTTPStatusError)
            and error.response.status_code == 402
            and "funds" in error.response.json()["codes"]
        ),
        "cause": lambda error: getattr(error.__cause__, "code", None) == "refused",
        "opaque": lambda error: callable(getattr(error, "is_final", None)),
    }[shape]


def note(task, what):
    # In one write, since threads take notes too.
    sys.stdout.write(json.dumps({"task": task.id, "note": what}) + "\n")


def in_seconds(options):
    return {
        name.removesuffix("Ms"): value / 1000 if name.endswith("Ms") else value
        for name, value in options.items()
    }


def step_of(given: dict) -> "muster_agents.Step":
    names = {"reversesNothing": "reverses_nothing"}
    options = {names.get(name, name): value for name, value in in_seconds(given).items()}
    return muster_agents.Step(options.pop("name"), **options)


def terms_of(given):
    names = {"timeZone": "timezone", "ifBusy": "if_busy"}
    terms = {names.get(name, name): value for name, value in in_seconds(given).items()}
    return {**terms, "at": datetime.fromisoformat(terms["at"])} if "at" in terms else terms


def is_first(name):
    mark = Path(f"once-{name}")
    return not mark.exists() and mark.touch() is None


def made(task, name, text):
    return f"{text} {task.attempt}", f"{name}-{task.attempt}.txt"


async def attachments(task, files):
    history = await task.history(files=files)
    urls = [part["url"] for message in history for part in message["parts"] if part["type"] == "file"]
    contents = [message["content"] for message in history.openai()]
    texts = [content if isinstance(content, str) else content[0]["text"] for content in contents]
    return {"urls": [[url[:300], len(url)] for url in urls], "texts": texts}


def report(task: "muster_agents.Task", kind: str, op: str, **fields: object) -> None:
    line = {"type": kind, "task": task.id, "attempt": task.attempt, "op": op, **fields}
    sys.stdout.write(json.dumps(line) + "\n")


async def pass_bad_value(task: "muster_agents.Task", id: str, place: str, kind: str) -> None:
    circular: list[object] = []
    circular.append(circular)
    value = {
        "circular": circular,
        "foreign": object(),
        "surrogate": "\ud800",
        "infinite": float("inf"),
        "deep": json.loads(f"{'[' * 300}0{']' * 300}"),
    }[kind]
    places = {
        "result": lambda: task.step(id, lambda: value),
        "input": lambda: task.call("script", {"options": [], "value": value}, id=id),
        "option": lambda: task.call("script", {"options": []}, id=id, metadata={"metadata": value}),
        "start": lambda: task.start("script", {"options": []}, id=id, metadata={"metadata": value}),
        "default": lambda: task.ask(id, default=value),
        "part": lambda: task.part({"type": "data", "name": id, "data": value}),
    }
    await places[place]()


async def hire(task: "muster_agents.Task", op: str, terms: dict, script: list) -> object:
    target = terms.get("to") or (await task.discover(terms["discover"]))[0]
    options = {name: terms[name] for name in ("capability", "price", "up_to") if name in terms}
    if "offer" in terms:
        report(task, "begun", op)
        try:
            deal = await task.negotiate(target, offer=terms["offer"], limit=terms["limit"], **options)
        except muster_agents.NoDeal:
            return report(task, "returned", op, value=None)
        report(task, "returned", op, value={"id": deal.agreement_id, "amount": deal.amount})
        target, options = deal, {}
    return await task.call(target, {"options": script}, stream=terms["stream"], **options)


def is_open(gate: str) -> bool:
    return Path(f"gate-{gate}").exists()


def work_until_stopped(task: "muster_agents.Task") -> None:
    note(task, "began")
    note(task, f"thread stopped {task.wait_for_stop()}")
    raise Error("stopped")


async def noting(label: str, call: "muster_agents.Call", next: Callable[[], Awaitable[object]]) -> object:
    subject = f"{call.kind} {call.name}"
    note(call.task, f"{label} enters {subject}")
    try:
        result = await next()
    except Exception as error:
        note(call.task, f"{label} caught {subject}: {error}")
        raise
    note(call.task, f"{label} leaves {subject}")
    return result


def work_until_open(task: "muster_agents.Task", op: str, gate: str) -> str:
    key = task.blocking().idempotency_key()
    value = os.urandom(8).hex()
    report(task, "effect", op, key=key, value=value)
    while not is_open(gate):
        # `time.sleep` fails under the libfaketime of generated scenarios.
        select.select([], [], [], 0.02)
    report(task, "landed", op, key=key, value=value)
    return value


async def run_map(task: "muster_agents.Task", inputs: list, limit: int, each: list) -> list:
    results = [None] * len(inputs)
    async for end in task.map("script", inputs, limit=limit):
        results[end.index] = str(end.error) if end.error else end.output
        await run(task, *each)
    return results


async def race_with_outside(task: "muster_agents.Task", outside_script: list, other_script: list) -> object:
    outside = asyncio.create_task(run(task, outside_script))

    async def late() -> None:
        await asyncio.shield(outside)
        await asyncio.Event().wait()

    return await task.race(late=late(), other=run(task, other_script))


def reference_of(task: "muster_agents.Task", name: str) -> object:
    references = {
        "id": lambda: task.id,
        "text": lambda: f"order {task.id} of today",
        "stable": lambda: task.work_id,
        "time": time.time,
        "date": lambda: time.strftime("%F", time.gmtime(time.time())),
        "release": lambda: RELEASE,
    }
    return references[name]()


async def run_given(_argument: object, task: "muster_agents.Task", script: list) -> object:
    return await run(task, script)


async def execute_varying(task: "muster_agents.Task", instruction: list) -> object:
    match instruction:
        case "byRelease", old, new:
            return await run(task, new if RELEASE == "new" else old)
        case "refer", how, reference, script:
            input = {"options": script, "reference": reference_of(task, reference)}
            if how == "map":
                return await run_map(task, [input], 1, [])
            result = await getattr(task, how)("script", input)
            return None if how == "defer" else result
        case "stepGiven", options, reference, script:
            return await task.step(step_of(options), run_given, reference_of(task, reference), task, script)
        case "writeWith", name, reference:
            word = f"{name}/{reference_of(task, reference)}"
            await task.write(f"{word} ")
            return word
        case _:
            raise Fatal(instruction)


async def execute_error_handling(task: "muster_agents.Task", instruction: list) -> object:
    match instruction:
        case "decline", shape, message:
            decline(shape, message)
        case "catchIf", shape, script, matched, otherwise:
            matches = matcher_of(shape)
            try:
                return await run(task, script)
            except Exception as error:
                if matches(error):
                    return await run(task, matched)
                if otherwise is None:
                    raise
                return await run(task, otherwise)
        case "always", script, after:
            try:
                return await run(task, script)
            finally:
                await run(task, after)
        case "codeOf", script:
            try:
                return await run(task, script)
            except Exception as error:
                return getattr(error, "code", None)
        case "approach", "send", did, _:
            await task.send(did, "note", "hello")
        case "approach", "negotiate", did, _:
            await task.negotiate(did, offer="1", capability="script")
        case "approach", how, did, script:
            await getattr(task, how)(did, {"options": script}, capability="script")
        case "slowStep", options, gate:
            return await task.step(step_of(options), work_until_open, task, options["name"], gate)
        case ["undoing"]:
            return {"key": task.undoing.key, "result": task.undoing.result}
        case _:
            return await execute_varying(task, instruction)


async def execute_long_running(task: "muster_agents.Task", instruction: list) -> object:
    match instruction:
        case "defer", script, *when:
            await task.defer("script", {"options": script}, when=next(filter(None, when), "always"))
        case "deferWhile", script, when, body:
            cleanup = await task.defer("script", {"options": script}, when=when or "always")
            await run(task, body)
            await cleanup.withdraw()
        case ["outcome"]:
            return task.outcome and list(dataclasses.astuple(task.outcome))
        case ["moved"]:
            return task.moved
        case "gate", name:
            while not is_open(name):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        case "blockUntil", name:
            while not is_open(name):
                time.sleep(0.02)  # noqa: ASYNC251
        case "onStop", script:
            try:
                return await run(task, script)
            finally:
                note(task, f"stopped {task.stop_reason or 'none'}")
        case "slowUnwind", script, name:
            try:
                return await run(task, script)
            finally:
                await run(task, [["note", "unwinding"], ["gate", name], ["note", "unwound"]])
        case "threadStep", name:
            await task.step(name, work_until_stopped, task)
        case ["exit"]:
            sys.exit(3)
        case _:
            return await execute_error_handling(task, instruction)


async def run(task, script=()):
    results = [await execute(task, instruction) for instruction in script]
    given = [result for result in results if result is not None]
    return given if len(given) > 1 else next(iter(given), None)


async def execute(task, instruction):
    match instruction:
        case "watch", op, script:
            report(task, "begun", op)
            try:
                report(task, "returned", op, value=await run(task, script))
            except Exception as error:
                report(task, "raised", op, value=str(error))
                raise
        case "effect", op:
            key, value = await task.idempotency_key(), os.urandom(8).hex()
            report(task, "effect", op, key=key, value=value)
            return value
        case "catch", script, fallback:
            try:
                return await run(task, script)
            except Exception:
                return await run(task, fallback)
        case "withFile", name, script:
            file = await task.upload(name, name)
            await run(task, script)
            return (await task.read(file)).decode()
        case "bad", id, place, kind:
            await pass_bad_value(task, id, place, kind)
        case "urlOf", name:
            return await task.url(name)
        case ["taskId"]:
            return task.id
        case "write", text:
            await task.write(text)
        case "part", part:
            await task.part(part)
        case "step", name, script:
            return await task.step(name, run, task, script)
        case "stepWith", options, script:
            return await task.step(step_of(options), run, task, script)
        case "closure", name, script:
            return await task.step(name, lambda: run(task, script))
        case "stepOf", name, script:
            return await task.step(name, run, task, script)
        case ["key"]:
            note(task, f"key {await task.idempotency_key()}")
        case "race", *branches:
            return list(await task.race(**{name: run(task, script) for name, script in branches}))
        case "raceWithOutside", outside_script, other_script:
            return await race_with_outside(task, outside_script, other_script)
        case "map", scripts, limit, *each:
            return await run_map(task, [{"options": script} for script in scripts], limit, each)
        case "approve", prompt, id:
            return await task.approve(prompt, id=id, to="owner")
        case "approve", prompt, id, ms:
            return await task.approve(prompt, id=id, to="owner", default=True, timeout=ms / 1000)
        case "confirm", prompt:
            return await task.approve(prompt)
        case "ask", prompt:
            return await task.ask(prompt)
        case "ask", prompt, default, ms:
            return await task.ask(prompt, default=default, timeout=ms / 1000)
        case "askFor", prompt, schema:
            return await task.ask(prompt, schema=schema)
        case "askWithin", prompt, ms:
            return await task.ask(prompt, timeout=ms / 1000)
        case "call", target, script:
            return await task.call(target, {"options": script})
        case "buy", agent, price:
            return await task.call(agent, {}, price=price)
        case "order", agent, price:
            await task.start(agent, {}, price=price)
        case "hire", op, terms, script:
            return await hire(task, op, terms, script)
        case "charge", amount:
            await task.charge(amount)
        case "send", agent, kind, payload:
            return await task.send(agent, kind, payload)
        case "publish", channel, data:
            await task.publish(channel, data)
        case "vote", team, question, {"options": options, "timeoutMs": ms}:
            try:
                return await task.vote(team, question, options, timeout=ms / 1000)
            except muster_agents.MusterError as error:
                if error.code != "vote_incomplete":
                    raise
                return None
        case "sleep", ms:
            await task.sleep(ms / 1000)
        case ["message"]:
            return await anext(task.messages())
        case ["pending"]:
            return [message async for message in task.messages(wait=False)]
        case "receive", name:
            return (await task.receive(name)).body
        case "receive", name, ms:
            return (await task.receive(name, timeout=ms / 1000)).body
        case "receive", name, ms, otherwise:
            event = await task.receive(name, timeout=ms / 1000, default=None)
            return event.body if event else otherwise
        case "query", name:
            return (await task.receive(name)).query
        case "callback", name:
            event = await task.receive(name)
            return [list(event.raw), event.headers["x-signature"], event.body]
        case "url", name:
            note(task, await task.url(name))
        case ["cause"]:
            by = task.scheduled_by
            return [task.is_instruction, task.text, by and by.name, bool(by and by.due_at.tzinfo)]
        case "start", script:
            return await task.start("script", {"options": script})
        case "post", text, script:
            await task.post(text, options=script)
        case "setTitle", title:
            await task.set_title(title)
        case "schedule", name, text, terms:
            return await task.schedule(name, "script", text, **terms_of(terms))
        case ["schedules"]:
            return [schedule["name"] for schedule in await task.schedules()]
        case "deleteSchedule", name:
            return await task.delete_schedule(name)
        case ["history"]:
            history = await task.history()
            lists = {"openai": history.openai(), "anthropic": history.anthropic(), "aiSdk": history.ai_sdk()}
            return {"texts": [message["text"] for message in history], **lists}
        case ["files"]:
            return task.files
        case "read", file:
            return (await task.read(file)).decode()
        case ["readAll"]:
            return [(await task.read(file)).decode() for file in task.files]
        case "file", name, text:
            return await task.file(*made(task, name, text))
        case "handOn", name, text:
            file = await task.upload(*made(task, name, text))
            return await task.call("script", {"deep": [file], "options": [["readAll"]]})
        case ["fileUrl"]:
            return await task.file_url(task.files[0])
        case "attachments", files:
            return await attachments(task, files)
        case ["state"]:
            return (await task.state()).get("n", 0)
        case "keep", n:
            task.keep({"n": n})
        case "recent", bound:
            history = await (
                task.history(after=bound) if isinstance(bound, str) else task.history(last=bound)
            )
            return [message["text"] for message in history]
        case ["place"]:
            return [task.conversation, task.metadata.get("org")]
        case "use", amounts:
            await task.use(**amounts)
        case "acquire", amounts:
            await task.acquire(**amounts)
        case "sorry", message:
            raise muster_agents.Fatal("private", user_message=message)
        case "tag", name:
            return task.tags.get(name)
        case ["users"]:
            named = task.client_user
            return named and [task.user, named.id, named.client]
        case ["fields"]:
            return [task.text, task.attempt, task.user, task.claims.get("plan")]
        case "all", *branches:
            running = [asyncio.create_task(run(task, branch)) for branch in branches]
            try:
                return await asyncio.gather(*running)
            finally:
                # As a task group does.
                for branch in running:
                    branch.cancel()
        case "first", first, *later:
            return await (run(task, first) if task.attempt == 1 else run(task, *later))
        case "try", script:
            try:
                return await run(task, script)
            except (Error, MusterError, TimeoutError) as error:
                return str(error)
        case "finally", script:
            try:
                return await run(task, script)
            finally:
                note(task, "unwound")
        case "rethrow", script, clean_up:
            try:
                return await run(task, script)
            except Exception:
                await run(task, clean_up)
                raise
        case "repeat", times, script:
            for _ in range(times):
                await run(task, script)
        case "throw", message:
            raise Error(message)
        case "fatal", message:
            raise Fatal(message)
        case "retry", ms:
            raise Retry(ms / 1000)
        case "later", ms:
            raise muster_agents.RetryLater(ms / 1000)
        case "once", name, script:
            return await run(task, script) if is_first(name) else None
        case "log", line:
            logging.getLogger("app").warning(line)
        case ["tagged"]:
            return ({1: "1970-01-01T00:00:00.000Z"},)
        case "deep", levels:
            return json.loads(f"{'[' * levels}0{']' * levels}")
        case "value", value:
            return value
        case "large", size:
            return "x" * size
        case "note", what:
            note(task, what)
        case "pause", ms:
            await asyncio.sleep(ms / 1000)
        case "block", ms:
            time.sleep(ms / 1000)  # noqa: ASYNC251
        case ["trace"]:
            return trace.format_trace_id(trace.get_current_span().get_span_context().trace_id)
        case _:
            return await execute_long_running(task, instruction)


class Caller:
    def __init__(self):
        self.muster = Client(key=KEY)
        self.task = None

    def read(self, items):
        for item in items:
            note(self.task, "read")
            yield item

    def request(self, instruction):
        match instruction:
            case "submit", target, input, fields:
                self.task = self.muster.submit(target, input, **fields)
                return self.task.id
            case "task", id:
                self.task = self.muster.task(id)
            case ["latest"]:
                self.task = self.task.latest()
                return self.task.id
            case ["existed"]:
                return self.task.existed
            case ["text"]:
                return "".join(self.read(self.task.text_stream()))
            case ["parts"]:
                return [part["type"] for part in self.read(self.task.parts())]
            case ["question"]:
                while not (questions := self.task.questions()):
                    time.sleep(0.05)
                return questions[0]["prompt"]
            case "retry", *first:
                self.task = self.task.retry(*first)
                return self.task.id
            case ["steps"]:
                return [f"{step['name']} {step['status']}" for step in self.task.steps()]
            case "history", name, user:
                return [message["text"] for message in self.muster.conversation(name, user).history()]
            case ("stop" | "delete") as method, name, user:
                getattr(self.muster.conversation(name, user), method)()
            case "discover", capability:
                return [agent["online"] for agent in self.muster.discover(capability)]
            case "token", user, target, claims:
                return self.muster.user_token(user, targets=[target], claims=claims)
            case "taggedToken", user, target, tags:
                return self.muster.user_token(user, targets=[target], tags=tags)
            case "tasks", filter, limit:
                return [task["input"].get("n") for task in self.muster.tasks(limit=limit, **filter)]
            case "openQuestions", filter:
                return self.muster.questions(**filter)
            case "rename", name, user, title:
                self.muster.conversation(name, user).rename(title)
            case "titles", user, search:
                return [conversation["title"] for conversation in self.muster.conversations(user, search)]
            case "event", name, body, key:
                self.task.notify(name, body, key=key)
            case "notify", tags, name, body, key:
                return self.muster.notify(tags, name, body, key=key)
            case "bulk", action, filter, dry_run:
                result = self.muster.bulk(action, dry_run=dry_run, **filter)
                return [result.matching, result.done]
            case "rule", name, rule:
                every = {"every": rule.pop("every_ms") / 1000} if "every_ms" in rule else {}
                return self.muster.rule(name, **rule, **every).get("every_ms")
            case "usage", query:
                return self.muster.usage(**query)
            case ["setBudget", budget]:
                return self.task.set_budget(budget)
            case ["treeUsage"]:
                return self.task.usage()["tree"]
            case ["rules"]:
                return [rule["name"] for rule in self.muster.rules()]
            case "deleteRule", name:
                self.muster.delete_rule(name)
            case "schedule", name, text, terms:
                return self.muster.schedule(name, "script", text, **terms_of(terms))
            case "schedules", user:
                return self.muster.schedules(user=user)
            case "onSchedule", action, name, user:
                return getattr(self.muster, f"{action}_schedule")(name, user=user)
            case "instruct", name, user, text, script:
                self.task = self.muster.conversation(name, user).instruct(text, options=script)
            case "upload", "path", path:
                return self.muster.upload(Path(path))
            case "upload", kind, path, name:
                with open(path, "rb") as stream:
                    return self.muster.upload(stream.read() if kind == "bytes" else stream, name)
            case "read", file:
                return self.muster.read(file).decode()
            case "download", file, path:
                self.muster.download(file, path)
            case "fileUrl", file:
                return self.muster.file_url(file)
            case "attach", text, files, fields:
                return self.muster.submit("script", text, files=files, **fields).result()
            case method, *values:
                return getattr(self.task, method)(*values)


settings = json.loads(sys.argv[1])
if isinstance(settings, list):
    caller = Caller()
    for instruction in settings:
        try:
            result = caller.request(instruction)
        except MusterError as error:
            result = {"error": error.code}
            if "SHOW_MESSAGES" in os.environ:
                result["message"] = str(error)
        print(json.dumps({"result": result}))
else:
    newer = {
        own: settings[name]
        for name, own in (("name", "name"), ("probePort", "probe_port"), ("strict", "strict"))
        if name in settings
    }
    worker = Worker(key=KEY, drain_timeout=settings["drainMs"] / 1000, **newer)
    for label in settings.get("middleware", ()):
        worker.middleware(functools.partial(noting, label))

    options = {
        name: settings[name]
        for name in ("slots", "version", "continues", "timeoutMs", "sticky", "stickyMs")
        if name in settings
    }

    @worker.task(settings["capability"], **in_seconds(options))
    async def handler(task):
        if undoing := getattr(task, "undoing", None):
            return await run(task, settings.get("undos", {}).get(undoing.step, ()))
        if "handlers" in settings and task.text:
            return await run(task, settings["handlers"].get(task.text, ()))
        return await run(task, task.options)

    if settings.get("probe"):
        worker.task("probe")(handler)

    if sells := settings.get("sells"):
        worker.task(sells.pop("capability"), slots=settings["slots"], **sells)(handler)
        for kind in ("note", "vote"):
            worker.on(kind, slots=settings["slots"])(handler)

    worker.run()
