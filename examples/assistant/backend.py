"""Serves the pages, signs users in, and sets the limits. The chat itself talks to Muster directly."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from zoneinfo import available_timezones

import uvicorn
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

import prompts
from muster_agents import AsyncClient, MusterError

ORG_OF_USER = {"acme-1": "acme", "acme-2": "acme", "globex-1": "globex"}
PORT = int(os.environ.get("PORT", 3000))
TIME_ZONES = available_timezones()

muster = AsyncClient()


def signed_in_user(request: Request) -> str:
    """Replace this with your sign-in. Here, anybody may be any user."""
    user = request.query_params.get("user", "")
    if user not in ORG_OF_USER:
        raise HTTPException(401, "There is no such user.")
    return user


def require_staff(request: Request) -> None:
    """Replace this with your sign-in too. The example only rejects cross-site requests."""
    if request.headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
        raise HTTPException(403)


@asynccontextmanager
async def set_rules(_app: Starlette) -> AsyncIterator[None]:
    # The first two rules apply only to sub-agents, so that they never delay a payment.
    studies = {"capability": "study"}
    await muster.rule("jobs", match=studies, per="org", running=3)
    await muster.rule("daily-cost", match=studies, per="org", use={"cost": "20.00"}, every="day", then="fail")
    await muster.rule("turns", per="org", fair=True)
    await muster.rule("provider", use={"requests": int(os.environ.get("MODEL_RPM", 600))}, every=60)
    print(f"Open http://127.0.0.1:{PORT}", flush=True)
    yield


async def session(request: Request) -> Response:
    user, zone = signed_in_user(request), request.query_params.get("time_zone", "")
    zone = zone if zone in TIME_ZONES else "UTC"
    # Jobs, reminders and reports inherit these tags.
    tags = {"org": ORG_OF_USER[user], "time_zone": zone}
    # Declaring the schedule again has no effect unless the user's time zone has changed.
    await muster.schedule(
        "digest",
        "assistant",
        prompts.DIGEST,
        cron="0 8 * * *",
        time_zone=zone,
        user=user,
        conversation="digest",
        tags=tags,
    )
    token = await muster.user_token(user, ["assistant"], tags=tags)
    return JSONResponse({"url": muster.url, "token": token, "users": list(ORG_OF_USER)})


async def overview(request: Request) -> Response:
    require_staff(request)
    usage = await muster.usage(per="org", every="day")
    return JSONResponse({"questions": await muster.questions(), "usage": usage})


async def decide(request: Request) -> Response:
    require_staff(request)
    answer = await request.json()
    await muster.task(answer["task_id"]).answer(answer["id"], answer["value"])
    return JSONResponse({})


async def show_refusal(_request: Request, error: Exception) -> Response:
    return Response(str(error), 502, media_type="text/plain")


app = Starlette(
    routes=[
        Route("/session", session),
        Route("/staff/overview", overview),
        Route("/staff/answers", decide, methods=["POST"]),
        Mount("/", StaticFiles(directory=Path(__file__).with_name("public"), html=True)),
    ],
    exception_handlers={MusterError: show_refusal},
    lifespan=set_rules,
)

if __name__ == "__main__":
    uvicorn.run(app, port=PORT, log_level="warning")
