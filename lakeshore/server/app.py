"""`create_app`, which assembles the routes of a control plane into an ASGI application."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Router
from starlette.types import Receive, Scope, Send

from lakeshore.errors import DispatchError
from lakeshore.planes import protocol
from lakeshore.planes.contract import Plane
from lakeshore.planes.store.jobs import Store
from lakeshore.server import content, files, holders, producer, worker
from lakeshore.server.context import ADMINS, Call, ServerContext
from lakeshore.server.http import PROTOCOL, Refusal, in_json, refused
from lakeshore.server.middleware import MEDIA, PATIENCE, Metrics, Middleware
from lakeshore.server.openapi import TEXT, ApiRoute, Operation, document
from lakeshore.server.options import Options
from lakeshore.server.page.routes import Page
from lakeshore.server.space import SpaceRoutes
from lakeshore.server.tokens import EVERYWHERE

_CACHED_PATHS: Final = 1000


class App:
    """A control plane as an ASGI application.

    Attributes
    ----------
    context : ServerContext
        The state that the routes share. Call `context.drain()` before stopping, to complete waiting requests.
    """

    def __init__(self, engine: Store, options: Options) -> None:
        self.context = ServerContext(engine, options)
        self.metrics = Metrics(self.context)
        stored_files = files.FileRoutes(self.context)
        space = SpaceRoutes(self.context, stored_files)
        groups = [
            worker.WorkerRoutes(self.context),
            producer.ProducerRoutes(self.context),
            producer.WatchRoutes(self.context),
            content.ContentRoutes(self.context),
            holders.HolderRoutes(self.context),
            holders.SharingRoutes(self.context),
            stored_files,
            files.CodeRoutes(self.context),
            space,
            Page(self.context, space),
        ]
        self.routes = [route for group in groups for route in group.routes()]
        self.routes += probe_routes(self.context, self.metrics, self.routes)

        @contextlib.asynccontextmanager
        async def lifespan(_: object) -> AsyncIterator[None]:
            async with self.context.running():
                yield

        self._lifespan = Router(lifespan=lifespan)
        self._find_route = functools.lru_cache(maxsize=_CACHED_PATHS)(self._match)
        self.middleware = Middleware(self._answer, options, self.metrics)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request, or the application's lifespan events."""
        serve = self.middleware if scope["type"] == "http" else self._lifespan
        await serve(scope, receive, send)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Dispatch a request to the route that matches its path."""
        route, scope["path_params"] = self._find_route(scope["path"])
        if route is not None:
            await route.handle(scope, receive, send)
            return
        response = refused(Request(scope, receive), Refusal("not_found", protocol.NO_ROUTE))
        await response(scope, receive, send)

    def _match(self, path: str) -> tuple[ApiRoute | None, dict[str, str]]:
        """Return the route that matches a path, and the path parameters, still percent-encoded."""
        for route in self.routes:
            match = route.path_regex.match(path)
            if match is not None:
                return route, match.groupdict()
        return None, {}


def create_app(plane: Plane, options: Options | None = None) -> App:
    """Return an ASGI application that serves a store as a control plane.

    Parameters
    ----------
    plane : Plane
        A store (`Dispatch` or `PostgresDispatch`), which the caller must close. All of its namespaces are
        served. The store's own namespace is the default for workers that do not specify one.
    options : Options, optional
        The server's limits, and whether requests require a token (by default they do).

    Raises
    ------
    DispatchError
        If `plane` is not a store, for example an `HttpDispatch`.

    Examples
    --------
    >>> from lakeshore import Dispatch
    >>> from lakeshore.server import create_app
    >>> app = create_app(Dispatch(":memory:"))  # then: uvicorn.run(app)
    """
    if not isinstance(plane, Store):
        raise DispatchError(
            f"create_app: expected a store, got {plane!r}. Pass Dispatch(path) or PostgresDispatch(dsn)."
        )
    return App(plane, options or Options())


def probe_routes(context: ServerContext, metrics: Metrics, routes: list[ApiRoute]) -> list[ApiRoute]:
    """Return the routes that describe the server itself: health, metrics and the OpenAPI document."""

    async def healthz(request: Request) -> Response:
        return in_json({"ok": True})

    queries: list[asyncio.Future[object]] = []

    async def query() -> None:
        """Query the store. Concurrent probes share one query."""
        if not queries or queries[0].done():
            queries[:] = [asyncio.ensure_future(context.read(context.plane(context.ns).holder, "0"))]
        done, _ = await asyncio.wait(queries, timeout=PATIENCE)
        if not done:
            message = f"the store did not respond within {PATIENCE:g} s."
            raise Refusal("plane_unavailable", message, retry_after=1)
        await queries[0]

    async def readyz(request: Request) -> Response:
        if context.moved is not None:
            message = "the store is closed, because it was moved or a migration into it is in progress."
            raise Refusal(protocol.PLANE_MOVED, message)
        if context.draining:
            raise Refusal("plane_unavailable", "the server is shutting down.", retry_after=1)
        await query()
        metrics.start()
        return in_json({"ok": True})

    async def openapi(request: Request) -> Response:
        return in_json(document(routes, auth=context.options.auth))

    async def scrape(call: Call) -> Response:
        """Return metrics for Prometheus."""
        ns = None if call.token is None or call.token.ns == EVERYWHERE else call.token.ns
        return Response(await context.read(metrics.text, ns), headers=PROTOCOL, media_type=MEDIA)

    return [
        ApiRoute("/healthz", healthz, {"GET": Operation("Check that the server is running.", public=True)}),
        ApiRoute("/readyz", readyz, {"GET": Operation("Check that the store responds.", public=True)}),
        ApiRoute("/openapi.json", openapi, {"GET": Operation("Return this document.", public=True)}),
        context.route(protocol.Route("GET", "/metrics"), scrape, ADMINS, answers={"text/plain": TEXT}),
    ]
