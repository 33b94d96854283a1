"""The web page, which displays queues, jobs and workers, follows a running job, and compares jobs.

The server renders rows and plots. It reads the numbers in a job's values, but never unpickles anything. The
browser reads the same streams as any other client (see `static/page.js`) and displays them as text. The page
stores its token in the browser tab and sends it in a header. There are no cookies, so other sites cannot
forge requests.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final
from urllib.parse import quote, urlencode

import jinja2
from starlette.requests import Request
from starlette.responses import Response

from lakeshore.base.own_code import read_text
from lakeshore.base.text import (
    first_line,
    iso_timestamp,
    one_line,
    precise_duration,
    size,
    timestamp,
    visible,
)
from lakeshore.charts.numbers import cell_text
from lakeshore.charts.picture import STYLE
from lakeshore.charts.plot import script
from lakeshore.errors import LakeshoreError
from lakeshore.operations import actions
from lakeshore.operations.comparison import ROWS
from lakeshore.operations.ownership import typed_key
from lakeshore.planes import protocol
from lakeshore.planes.contract import check_id, check_name, check_state
from lakeshore.server import access
from lakeshore.server.context import EVERYONE, PRODUCERS, Call, Routes, ServerContext, serves
from lakeshore.server.fields import Check, Field, Fields, choice, invocation_id, name, text
from lakeshore.server.http import JSON, PROTOCOL, Refusal, in_json
from lakeshore.server.openapi import TEXT, ApiRoute, Operation, content_of, error_response
from lakeshore.server.page.views import ARRANGED, SEARCHED, comparison, job, jobs, overview
from lakeshore.server.space import SpaceRoutes
from lakeshore.server.tokens import EVERYWHERE
from lakeshore.states import State
from lakeshore.version import __version__
from lakeshore.wire.envelope import short_text

ASSETS: Final = {
    **dict.fromkeys(("page.css", "charts.css"), "text/css"),
    **dict.fromkeys(("page.js", "choice.js", "msgpack.js", "charts.js"), "text/javascript"),
}
"""The page's files with their media types."""
CODE_SECONDS: Final = 300.0
"""Seconds for which a code is valid."""
_MOST: Final = 1000


def _blank_or(check: Check) -> Check:
    """Return a check that also accepts a blank string, because a form submits its empty fields."""
    return lambda value, name: check(value, name) if value.strip() else value


def _check_ids(text: str, name: str) -> str:
    ids = text.split()
    if len(ids) > ROWS:
        raise ValueError(f"{name}: expected at most {ROWS} job ids, got {len(ids)}. Select fewer jobs.")
    return " ".join(check_id(id, f"{name}'s id") for id in ids)


_NAME_SCHEMA: Final = {
    "type": "string",
    "description": "At most 255 bytes of UTF-8 without control characters.",
    "format": "name-or-nothing",
    "maxLength": 255,
    "pattern": r"^[^\u0000-\u001f\u007f-\u009f]*$",
}
_ID_SCHEMA: Final = {"type": "string", "pattern": "^[A-Za-z0-9_-]{0,128}$"}
_IDS_SCHEMA: Final = {
    "type": "string",
    "description": "Job ids, separated by spaces.",
    "pattern": f"^([A-Za-z0-9_-]{{1,128}}( [A-Za-z0-9_-]{{1,128}}){{0,{ROWS - 1}}})?$",
}
_STATE_SCHEMA: Final = {"enum": [*(str(state) for state in State), ""]}
_NAME: Final = Field((str,), _NAME_SCHEMA, _blank_or(check_name), "")
_ID: Final = Field((str,), _ID_SCHEMA, _blank_or(lambda value, name: check_id(value, f"{name}'s id")), "")
VIEW: Final = Fields(
    ns=replace(_NAME, check=lambda value, _: value and check_name(value, "namespace")),
    find=_NAME,
    owner=_NAME,
    queue=_NAME,
    state=Field((str,), _STATE_SCHEMA, _blank_or(lambda value, _: check_state(value)), ""),
    tag=_NAME,
    arg=_NAME,
    since=_NAME,
    before=_ID,
    job=_ID,
    jobs=Field((str,), TEXT, default=""),
    compare=Field((str,), _IDS_SCHEMA, _check_ids, ""),
    sweep=_ID,
    runs=_ID,
    **dict.fromkeys(ARRANGED, Field((str,), TEXT, default="")),
)
QUEUE_CHANGE: Final = Fields(name=name(), do=choice(("pause", "resume")))
SCHEDULE_CHANGE: Final = Fields(name=name(), do=choice(actions.SCHEDULE_ACTIONS))
TAG_CHANGE: Final = Fields(job=invocation_id(), add=_NAME, remove=_NAME)
_HEADERS: Final = PROTOCOL | {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
        "base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
"""These headers prevent a browser from executing anything that a job or a client supplied."""


class Page(Routes):
    """The request handlers of one server's web page."""

    def __init__(self, context: ServerContext, space: SpaceRoutes) -> None:
        super().__init__(context)
        self._space = space
        self._codes = EntryCodes()

    def routes(self) -> list[ApiRoute]:
        """Return the routes, including those that need no token."""
        shell = Operation("The web page.", {"text/html": TEXT}, public=True)
        enter = Operation(
            "Exchange a one-time code for its token.",
            content_of(JSON, token=text()),
            public=True,
            responses={"401": error_response("The code has expired or was already used.")},
        )
        return [
            *super().routes(),
            ApiRoute("/", self.shell, {"GET": shell}),
            ApiRoute("/page/enter", self.enter, {"GET": enter}),
            *(
                ApiRoute(
                    f"/page/{name}",
                    partial(asset, name),
                    {"GET": Operation("A static file of the web page.", {media: TEXT}, public=True)},
                )
                for name, media in ASSETS.items()
            ),
        ]

    @serves(protocol.PAGE_CODE, answers=content_of(code=text()), rule=access.READS)
    async def issue_code(self, call: Call) -> dict[str, Any]:
        """Return a one-time code for a link that opens the page."""
        _, _, token = call.request.headers.get("authorization", "").partition(" ")
        return {"code": self._codes.issue(token.strip())}

    async def enter(self, request: Request) -> Response:
        """Exchange a one-time code, which is sent in place of a bearer token, for its token."""
        _, _, code = request.headers.get("authorization", "").partition(" ")
        token = self._codes.redeem(code.strip())
        if token is None:
            message = "this link has expired or was already used. To get a new link, run: lakeshore open"
            raise Refusal("unauthorized", message)
        return in_json({"token": token}, headers={"Cache-Control": "no-store"})

    async def shell(self, request: Request) -> Response:
        """Return the complete page. The content is included only if no token is required."""
        auth, content = self._context.options.auth, ""
        if not auth:
            try:
                ns, query = self._context.ns, VIEW.read_query(request.query_params)
                call = Call(request, None, ns, self._context.plane(ns), query=query)
                content = await self._render(call)
            except (Refusal, ValueError, LakeshoreError) as exc:
                content = template("problem.html").render(message=str(exc))
        text = template("shell.html").render(auth=auth, content=content, version=__version__, mark=mark())
        return html(text)

    @serves(protocol.Route("GET", "/page/view"), query=VIEW, answers={"text/html": TEXT}, rule=access.READS)
    async def view(self, call: Call) -> Response:
        """Return the dynamic part of the page, or 304 if the browser's copy is current."""
        text = await self._render(call)
        tag = f'"{hashlib.sha256(text.encode("utf-8", "backslashreplace")).hexdigest()[:32]}"'
        if call.request.headers.get("if-none-match") == tag:
            return Response(status_code=304, headers={**PROTOCOL, "ETag": tag})
        return html(text, ETag=tag)

    @serves(
        protocol.Route("POST", "/page/{ns}/queue"),
        PRODUCERS,
        query=QUEUE_CHANGE,
        rule=access.shared("pause or resume a queue"),
    )
    async def change_queue(self, call: Call) -> dict[str, Any]:
        """Pause or resume a queue."""
        queue, is_paused = call.query["name"], call.query["do"] == "pause"
        await self._context.write(actions.set_paused, call.plane, queue, is_paused)
        return {"ok": True}

    @serves(
        protocol.Route("POST", "/page/{ns}/schedule"),
        PRODUCERS,
        query=SCHEDULE_CHANGE,
        rule=access.own_schedule(lambda call: call.query["name"]),
    )
    async def change_schedule(self, call: Call) -> dict[str, Any]:
        """Run, pause, resume or remove a schedule."""
        plane, name, action = call.plane.whole, call.query["name"], call.query["do"]
        if action == "run":
            return {"ok": await self._context.write(actions.run_schedule, plane, name) is not None}
        return {"ok": await self._context.write(actions.change_schedule, plane, name, action)}

    @serves(
        protocol.Route("POST", "/page/{ns}/tag"),
        PRODUCERS,
        query=TAG_CHANGE,
        rule=access.own_job(lambda call: call.query["job"]),
    )
    async def change_tag(self, call: Call) -> dict[str, Any]:
        """Add a tag to a job, or remove one."""
        add, remove = ([text] if (text := call.query[verb].strip()) else [] for verb in ("add", "remove"))
        await self._context.write(actions.tag, call.plane, call.query["job"], add, remove)
        return {"ok": True}

    async def _render(self, call: Call) -> str:
        context, token, query = self._context, call.token, call.query
        ns = query["ns"] or call.ns
        context.allowed(token, ns, EVERYONE)
        sees_all = token is None or token.ns == EVERYWHERE
        namespaces = await context.read(context.namespaces) if sees_all else []
        plane = context.readable(ns, token)
        if query["job"]:
            name, content = "job.html", await context.read(job, plane, query["job"])
        elif query["compare"] or query["sweep"] or query["runs"]:
            name, content = "compare.html", await context.read(comparison, plane, query)
        elif any(query[name] for name in ("jobs", "before", *SEARCHED)):
            name, content = "jobs.html", await context.read(jobs, plane, query)
        else:
            space = await context.read(self._space.shown, ns)
            name, content = "overview.html", await context.read(overview, plane, space)
        is_producer = token is None or token.role in PRODUCERS
        return template(name).render(
            user=call.user,
            may_change=lambda owner: is_producer and access.may_change(token, owner),
            ns=ns,
            namespaces=sorted({ns, *namespaces}),
            states=[str(state) for state in State],
            query=query,
            link=partial(link, ns),
            **content,
        )


async def asset(name: str, request: Request) -> Response:
    """Return one of the page's static files."""
    headers = {**_HEADERS, "Cache-Control": "public, max-age=3600"}
    return Response(_read(name), headers=headers, media_type=ASSETS[name])


def html(text: str, **headers: str) -> Response:
    """Return an HTML response that is not cached."""
    data = text.encode("utf-8", "backslashreplace")
    return Response(
        data, headers={**_HEADERS, "Cache-Control": "no-store", **headers}, media_type="text/html"
    )


def link(ns: str, **names: str) -> str:
    """Return the relative URL of a view."""
    query = {"ns": ns, **{name: text for name, text in names.items() if text}}
    return "?" + urlencode(query, quote_via=quote, errors="replace")


@cache
def mark() -> str:
    """Return a hash of the static files. It is part of their URLs, so that browsers load new versions."""
    return hashlib.sha256(b"".join(_read(name) for name in ASSETS)).hexdigest()[:12]


@cache
def _read(name: str) -> bytes:
    if name == "charts.css":
        return STYLE.encode()
    if name == "charts.js":
        return script().encode()
    return read_text(__file__, "static", name).encode()


@cache
def _templates() -> jinja2.Environment:
    def load(name: str) -> str:
        return read_text(__file__, "templates", name)

    environment = jinja2.Environment(
        loader=jinja2.FunctionLoader(load),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters.update(
        timestamp=timestamp,
        iso_timestamp=iso_timestamp,
        one_line=one_line,
        first_line=first_line,
        visible=visible,
        size=size,
        typed_key=typed_key,
        duration=precise_duration,
        cell=cell_text,
        exact=lambda value: one_line(short_text(value), 300),
        quote=partial(quote, safe="", errors="replace"),
    )
    return environment


def template(name: str) -> jinja2.Template:
    """Return a template of the page, which escapes its values."""
    return _templates().get_template(name)


class EntryCodes:
    """The unredeemed one-time codes of one server."""

    def __init__(self) -> None:
        self._tokens: dict[str, tuple[float, str]] = {}

    def issue(self, token: str) -> str:
        """Return a new code that can be exchanged for `token`."""
        now = time.monotonic()
        valid = [(code, each) for code, each in self._tokens.items() if each[0] > now]
        self._tokens = dict(valid[-_MOST:])
        code = secrets.token_urlsafe(32)
        self._tokens[code] = (now + CODE_SECONDS, token)
        return code

    def redeem(self, code: str) -> str | None:
        """Invalidate a code and return its token. Return None if the code is unknown or expired."""
        until, token = self._tokens.pop(code, (0.0, None))
        return token if until > time.monotonic() else None
