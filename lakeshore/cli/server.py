"""``lakeshore serve``, which runs a control plane for a store, and ``lakeshore token``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from typer import Argument, Option

from lakeshore import settings
from lakeshore.base.text import parse_age, parse_duration, parse_size, timestamp
from lakeshore.cli import output
from lakeshore.cli.options import (
    Json,
    StoreAddress,
    StoreFile,
    find_store,
    open_store,
    read_address,
    read_value,
)
from lakeshore.errors import PlaneUnavailable
from lakeshore.settings import read_secret

if TYPE_CHECKING:
    from lakeshore.server.tokens import Tokens


def serve(
    host: Annotated[str, Option(help="The address to listen on.")] = "127.0.0.1",
    port: Annotated[int, Option(min=0, max=65535, help="The port to listen on; 0 picks a free port.")] = 8080,
    store: Annotated[
        str | None,
        Option(
            metavar="STORE",
            help="A SQLite file or a PostgreSQL URL (default: the SQLite file in LAKESHORE_HOME).",
        ),
    ] = None,
    store_file: StoreFile = None,
    no_auth: Annotated[
        bool, Option("--no-auth", help="Do not require tokens. Only allowed on a loopback address.")
    ] = False,
    admin_token_file: Annotated[
        Path | None, Option(metavar="FILE", help="Read the admin token from FILE instead of creating one.")
    ] = None,
    insecure: Annotated[
        bool, Option("--insecure", help="Allow plain HTTP on a non-loopback address.")
    ] = False,
    ssl_certfile: Annotated[Path | None, Option(metavar="FILE", help="The TLS certificate (PEM).")] = None,
    ssl_keyfile: Annotated[Path | None, Option(metavar="FILE", help="The TLS private key (PEM).")] = None,
    allow_host: Annotated[
        list[str] | None,
        Option(
            metavar="NAME",
            help="An additional host name to accept in the Host header. This option can be repeated.",
        ),
    ] = None,
    legacy_lease: Annotated[
        str,
        Option(
            "--legacy-lease",
            metavar="S",
            help="How long a worker of dreamlake-lakeshore can run a job before the server assumes that the "
            "worker has died. Those workers do not send heartbeats.",
        ),
    ] = "6h",
    max_body: Annotated[str, Option(metavar="BYTES", help="Maximum size of a request body.")] = "64M",
    max_content: Annotated[
        str, Option(metavar="BYTES", help="Maximum size of a single job, result or checkpoint.")
    ] = "64G",
    storage: Annotated[
        str | None,
        Option(
            metavar="PLACE",
            help="Where to store uploaded files and code: a directory or an s3:// URL (default: a directory "
            "in LAKESHORE_HOME).",
        ),
    ] = None,
    max_streams: Annotated[int, Option(min=1, help="Maximum number of open streams per token.")] = 1000,
    max_connections: Annotated[int, Option(min=1, help="Maximum number of open connections.")] = 10_000,
    log: Annotated[
        str, Option(metavar="FORMAT", help="Format of the access log on stderr: text, json or off.")
    ] = "text",
) -> None:
    """Serve a store to other machines over HTTP.

    Several servers can share a store. To share a SQLite file, they must run on the same machine. The exit
    code is 0 after Ctrl-C or SIGTERM, 2 for an invalid option, and 3 if the port or the store is unavailable.
    """
    from lakeshore.planes.http.access import is_loopback
    from lakeshore.server.tokens import EVERYWHERE, Tokens, first_token

    environment = settings.read()
    is_local = is_loopback(host)
    is_secure = ssl_certfile is not None
    if no_auth and not is_local:
        raise typer.BadParameter(
            f"--no-auth: anyone who can reach {host} could run code on your workers. Remove --no-auth, or "
            "listen on a loopback address."
        )
    if not (is_local or is_secure or insecure):
        raise typer.BadParameter(
            f"--host {host}: plain HTTP would expose tokens and jobs to the network. Pass --ssl-certfile "
            "and --ssl-keyfile to use HTTPS. If a proxy terminates TLS or the network is trusted, you can "
            "pass --insecure instead."
        )
    if ssl_keyfile is not None and not is_secure:
        raise typer.BadParameter("--ssl-keyfile requires --ssl-certfile.")
    for option, file in (("--ssl-certfile", ssl_certfile), ("--ssl-keyfile", ssl_keyfile)):
        if file is not None and not file.is_file():
            raise typer.BadParameter(f"{option} {str(file)!r}: file not found.")
    if no_auth and admin_token_file is not None:
        raise typer.BadParameter("--admin-token-file cannot be combined with --no-auth. Remove one of them.")
    if log not in ("text", "json", "off"):
        raise typer.BadParameter(f"--log: expected text, json or off, got {log!r}.")
    from lakeshore.server import Options, create_app, middleware, run  # other commands do not need starlette

    options = Options(
        auth=not no_auth,
        body_limit=read_value(parse_size, max_body, "--max-body"),
        content_limit=read_value(parse_size, max_content, "--max-content"),
        field_lease=read_value(parse_duration, legacy_lease, "--legacy-lease"),
        streams=max_streams,
        connections=max_connections,
        hosts=(host, *(allow_host or ())),
        storage=storage,
    )
    admin = None if admin_token_file is None else read_secret(admin_token_file, "--admin-token-file")
    with (
        closing(run.listen(host, port)) as sock,
        closing(open_store(read_address(store, store_file), environment)) as plane,
    ):
        url = run.url_of(sock, "127.0.0.1" if host in ("0.0.0.0", "::") else host, secure=is_secure)  # noqa: S104 - compared
        lines = [f"lakeshore is serving {plane!r} at {url}"]
        if admin is not None:
            Tokens(plane).declare(admin, ns=EVERYWHERE, role="admin", name="--admin-token-file")
        elif options.auth:
            token = first_token(plane, environment.home, url)
            if token.text is not None:
                lines.append(f"admin token (shown only once): {token.text}")
            if is_local:
                lines.append(f"your programs on this machine use the admin token in {token.file}")
        if options.auth and not is_local:
            lines.append(
                "other machines need LAKESHORE_CLIENT_TOKEN; create one with: lakeshore token create "
                "--user NAME"
            )
        lines += [f"to connect: export LAKESHORE_URL={url}", "ready; press Ctrl-C to stop"]
        middleware.set_up(log)  # type: ignore[arg-type]
        server = run.server_of(
            create_app(plane, options),
            certfile=str(ssl_certfile) if ssl_certfile else None,
            keyfile=str(ssl_keyfile) if ssl_keyfile else None,
            ready=lambda: typer.echo("\n".join(lines)),
        )
        server.run(sockets=[sock])


# ``lakeshore token`` works directly on the store of a control plane.

token_app = typer.Typer(
    help="Create, list and revoke the tokens of a control plane.", no_args_is_help=True, rich_markup_mode=None
)


@token_app.command("create")
def create_token(
    user: Annotated[
        str | None,
        Option(metavar="NAME", help="Create a personal token, whose jobs and schedules this user owns."),
    ] = None,
    namespace: Annotated[
        str | None, Option(metavar="NS", help="The token's namespace (default: LAKESHORE_NAMESPACE).")
    ] = None,
    role: Annotated[
        str | None,
        Option(help="The token's role: producer, worker or admin. With --user, the default is producer."),
    ] = None,
    expires: Annotated[
        str | None, Option(metavar="AGE", help="Lifetime, such as 30d, 12h or 90m (default: no expiry).")
    ] = None,
    name: Annotated[str, Option(help="A label that describes the token's purpose.")] = "",
    token_file: Annotated[
        Path | None, Option(metavar="FILE", help="Register the token in FILE instead of generating one.")
    ] = None,
    store: StoreAddress = None,
    store_file: StoreFile = None,
    json: Json = False,
) -> None:
    """Create a token and print it.

    The token is shown only once. Use the namespace '*' for an admin token that is valid in all namespaces.
    """
    from lakeshore.server.tokens import check_personal  # loads the HTTP client

    if user is None and role is None:
        raise typer.BadParameter(
            "specify whom the token is for. For a person, pass --user NAME. For a service, pass --role "
            "producer: such a token has no owner, can change all jobs, and can run code on all workers."
        )
    role = role or "producer"
    if user is not None:
        check_personal(user, role)  # before a new store is created
    seconds = None if expires is None else read_value(parse_age, expires, "--expires")
    if seconds == 0:
        raise typer.BadParameter(f"--expires: expected a positive duration such as 30d, got {expires!r}.")
    if seconds is not None and token_file is not None:
        raise typer.BadParameter(
            "--expires cannot be combined with --token-file. Remove --expires, and revoke the token when "
            "you no longer need it."
        )
    text = None if token_file is None else read_secret(token_file, "--token-file")
    ns, secret = namespace or settings.read().namespace, None
    with _open_tokens(store, store_file, make=True) as tokens:
        if text is not None:
            token = tokens.declare(text, ns=ns, role=role, name=name, user=user)
        else:
            secret, token = tokens.create(ns=ns, role=role, expires=seconds, name=name, user=user)
    data = {"token": secret, "id": token.id, "namespace": token.ns, "role": token.role, "user": user}
    holder = f"{token.role} without an owner" if user is None else f"{token.role} {user}"
    description = f"{holder} in {token.ns!r}, id {token.id}"
    line = secret or f"{description}: registered from {token_file}"
    output.answer({**data, "expires_at": token.expires_at}, line, json=json)
    if secret is not None and not json:
        until = "" if token.expires_at is None else f", valid until {timestamp(token.expires_at)}"
        typer.echo(f"Created a token ({description}{until}). It will not be shown again.", err=True)


@token_app.command("list")
def list_tokens(store: StoreAddress = None, store_file: StoreFile = None, json: Json = False) -> None:
    """List the tokens, newest first, without their secrets."""
    with _open_tokens(store, store_file) as tokens:
        rows = [
            {
                "id": token.id,
                "namespace": token.ns,
                "role": token.role,
                "state": "revoked" if token.revoked else "live" if token.live else "expired",
                "created_at": token.created_at,
                "expires_at": token.expires_at,
                "last_used_at": token.last_used_at,
                "name": token.name,
                "user": token.user,
            }
            for token in tokens.list()
        ]
    output.answer(rows, output.print_tokens, json=json)


@token_app.command("revoke")
def revoke_token(
    id: Annotated[str, Argument(metavar="ID", help="The token's id, or a unique prefix of it.")],
    store: StoreAddress = None,
    store_file: StoreFile = None,
    json: Json = False,
) -> None:
    """Revoke a token permanently.

    Servers reject the token within one second.
    """
    with _open_tokens(store, store_file) as tokens:
        token = tokens.revoke(id)
    output.answer({"id": token.id, "revoked": True}, f"{token.id}: revoked", json=json)


@contextmanager
def _open_tokens(address: str | None, file: Path | None, *, make: bool = False) -> Iterator[Tokens]:
    """Open the tokens of the selected store. With `make`, create the SQLite file if it is missing."""
    from lakeshore.server.tokens import Tokens  # loads the HTTP client

    place = find_store("token", address, file)
    if isinstance(place, Path) and not place.exists():
        if not make:
            raise PlaneUnavailable(
                f"SQLite file {str(place)!r} not found. Specify the store of the control plane with --store "
                "PATH or --store postgresql://…"
            )
        typer.echo(f"creating a new store: {place}", err=True)
    with closing(open_store(str(place), settings.read())) as plane:
        yield Tokens(plane)
