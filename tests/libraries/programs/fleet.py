"""The worker and the client that the top of ../lib/fleet-cases.mjs describes."""

import asyncio
import dataclasses
import functools
import json
import os
import sys
import time

from muster_agents import Client, Fatal, NoDeal, Worker

FACTS = ("input", "text", "options", "client", "price", "up_to", "sender", "message_id")


def say(**line):
    print(json.dumps(line), flush=True)


def failure(error):
    return {"error": str(error), "no_deal": isinstance(error, NoDeal)}


def listed(agents):
    return [{"id": agent["id"], "capability": agent["capability"]} for agent in agents]


async def target_of(task, target):
    match target:
        case ["discover", capability, filters]:
            return (await task.discover(capability, **filters))[0]
        case ["negotiate", seller, terms]:
            return await task.negotiate(await target_of(task, seller), **terms)
    return target


async def run(task, script):
    result = None
    for instruction in script:
        result = await follow(task, instruction)
    return result


async def follow(task, instruction):
    match instruction:
        case ["value", value]:
            return value
        case ["list", *instructions]:
            return [await follow(task, inner) for inner in instructions]
        case ["all", *scripts]:
            return await asyncio.gather(*(run(task, script) for script in scripts))
        case ["try", script]:
            try:
                return await run(task, script)
            except Exception as error:
                return failure(error)
        case ["step", name, script]:
            return await task.step(name, run, task, script)
        case ["note", note]:
            say(task=task.id, note=note)
        case ["facts"]:
            facts = {name: getattr(task, name) for name in FACTS}
            facts |= {"text": task.text or None, "options": task.options or None}
            say(task=task.id, note=facts)
            return facts
        case ["pick", field, scripts]:
            return await run(task, scripts[str(task.input[field])])
        case ["gate", name]:
            while not os.access(name, os.F_OK):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        case ["fatal", text]:
            raise Fatal(text)
        case ["write" | "part" | "publish" | "send_to_peer" | "charge" as method, *arguments]:
            await getattr(task, method)(*arguments)
        case ["peers", channel]:
            return await task.peers(channel)
        case ["reply"]:
            reply = {"got": task.input["data"], "sender": task.sender, "metadata": task.peer_metadata}
            await task.send_to_peer(task.peer, reply)
        case ["approve", prompt, to]:
            return await task.approve(prompt, to=to)
        case ["refund", id, *more]:
            amount, key = [*more, None, None][:2]
            return (await task.refund(id, amount, key=key))["amount"]
        case ["dispute" | "withdraw_dispute" as method, *arguments]:
            return (await getattr(task, method)(*arguments))["status"]
        case ["accept", id]:
            await task.accept(id)
        case ["receive", name]:
            return (await task.receive(name)).body
        case ["discover", capability, filters]:
            return listed(await task.discover(capability, **filters))
        case ["negotiate", *_]:
            return dataclasses.asdict(await target_of(task, instruction))
        case ["call", target, input, *options]:
            return await task.call(await target_of(task, target), input, **dict(*options))
        case ["map", agent, input, capability]:
            [result] = [result async for result in task.map(agent, [input], capability=capability)]
            return result.output
        case ["send", target, type, payload]:
            return await task.send(await target_of(task, target), type, payload)
        case ["vote", team, question, options, seconds]:
            return await task.vote(team, question, options, timeout=seconds)
        case _:
            raise Fatal(f"unknown instruction: {instruction}")


async def handle(script, task):
    if script is None:
        script = task.input.get("script", []) if isinstance(task.input, dict) else []
    return await run(task, script)


def serve(handlers):
    worker = Worker(drain_timeout=1)
    for options in handlers:
        if "unregister" in options:
            worker.unregister(options["unregister"])
            continue
        handler = functools.partial(handle, options.pop("script", None))
        kind = "on" if "on" in options else "task"
        getattr(worker, kind)(options.pop(kind), **options)(handler)
    worker.run()


def subscribe(client, channel, gate=None, **options):
    with client.subscribe(channel, **options) as subscription:
        say(subscribed=channel)
        while gate and not os.access(gate, os.F_OK):
            time.sleep(0.02)
        for event in subscription:
            say(event={"from" if name == "sender" else name: value for name, value in event.items()})


def obey(client, command):
    def found(target):
        return target if isinstance(target, str) else client.discover(target[1], **target[2])[0]

    match command:
        case ["discover", capability, filters]:
            return listed(client.discover(capability, **filters))
        case ["run", target, input, *options]:
            return client.submit(found(target), input, **dict(*options)).result()
        case ["send", target, type, payload, *key]:
            return client.send(found(target), type, payload, key=key[0] if key else None)
        case ["balance" | "analytics" as method]:
            return getattr(client, method)()
        case ["quote", capability]:
            agent = client.discover(capability)[0]
            return [agent["price"], agent["pricing"], len(agent["prices"])]
        case ["deal_status" | "withdraw_deal" | "benchmarks" as method, argument]:
            return getattr(client, method)(argument)
        case ["refund", id, *more]:
            amount, key = [*more, None, None][:2]
            return client.refund(id, amount, key=key)["amount"]
        case ["dispute" | "withdraw_dispute" as method, *arguments]:
            return getattr(client, method)(*arguments)["status"]
        case ["accept", id]:
            client.accept(id)
        case ["disputed_tasks"]:
            return [task["id"] for task in client.disputed_tasks()]
        case ["team", name, members]:
            return client.create_team(name, members)["id"]
        case ["publish", channel, data]:
            return client.publish(channel, data)["seq"]
        case ["send_to_peer" | "peers" as method, *arguments]:
            return getattr(client, method)(*arguments)
        case ["subscribe", channel, options]:
            subscribe(client, channel, **options)
        case ["watch", capability]:
            for change in client.watch_agents(capability):
                say(watched=change["type"], id=change["agent"]["id"], price=change["agent"]["price"])
        case _:
            raise SystemExit(f"unknown command: {command}")


def main(given):
    if isinstance(given, dict):
        return serve(given["handlers"])
    with Client() as client:
        for command in given:
            try:
                say(result=obey(client, command))
            except Exception as error:
                say(result=failure(error))


main(json.loads(sys.argv[1]))
