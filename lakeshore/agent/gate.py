"""The agent's TLS port, through which other machines of a cluster reach its socket.

Each agent creates its own certificate and token, and publishes them with its addresses in its private owner
directory. A client trusts only that certificate. It then sends one line with the token and an action. The
agent confirms the line, and for ``connect`` copies all further bytes to and from its socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import hmac
import ipaddress
import os
import secrets
import socket
import ssl
import threading
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Final

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lakeshore import settings
from lakeshore.agent.bridge import ACCEPTED, CONNECT, GREETING_SECONDS, GateAddress, splice
from lakeshore.agent.layout import Layout, save_json
from lakeshore.agent.ownership import Owner
from lakeshore.errors import DispatchError


def open_gate(layout: Layout, owner: Owner, signals: Mapping[str, int]) -> None:
    """Listen on a port until this process exits. `signals` are the other actions, with the signal of each.

    Raises
    ------
    DispatchError
        If the port is unavailable.
    """
    address = serve_gate(layout.socket, port=settings.agent_port(), signals=signals)
    save_json(owner.folder / GateAddress.FILE, asdict(address))


def serve_gate(target: Path, *, port: int, signals: Mapping[str, int]) -> GateAddress:
    """Admit other machines to a socket in a private directory, and return the address that they need."""
    token = secrets.token_urlsafe(32)
    context, certificate = _identity(target.with_name("gate.pem"))
    listener = _listen(port)

    async def admit(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            line = await asyncio.wait_for(reader.readline(), GREETING_SECONDS)
            given, _, action = line.rstrip(b"\n").partition(b" ")
            if not hmac.compare_digest(given, token.encode()):
                return
            if action.decode() == CONNECT:
                inner = await asyncio.open_unix_connection(target)
                writer.write(ACCEPTED)
                await splice((reader, writer), inner)
            elif (number := signals.get(action.decode())) is not None:
                writer.write(ACCEPTED)
                await writer.drain()
                os.kill(os.getpid(), number)

    async def serve() -> None:
        server = await asyncio.start_server(
            admit,
            sock=listener,
            ssl=context,
            ssl_handshake_timeout=GREETING_SECONDS,
            backlog=socket.SOMAXCONN,
        )
        await server.serve_forever()

    threading.Thread(target=asyncio.run, args=(serve(),), name="lakeshore-gate", daemon=True).start()
    return GateAddress(_own_addresses(listener.family), listener.getsockname()[1], certificate, token)


def _listen(port: int) -> socket.socket:
    is_dual = socket.has_dualstack_ipv6()
    try:
        listener = socket.create_server(
            ("", port), family=socket.AF_INET6 if is_dual else socket.AF_INET, dualstack_ipv6=is_dual
        )
    except OSError as error:
        raise DispatchError(
            f"cannot listen on port {port} for the compute nodes ({error.strerror}). Set "
            "LAKESHORE_AGENT_PORT on the cluster to a free port, or unset it"
        ) from None
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    return listener


def _own_addresses(family: int) -> list[str]:
    """Return this machine's IP addresses. Compute nodes often cannot reach the one that its name has."""
    found = [
        ipaddress.ip_address(each.address)
        for interface in psutil.net_if_addrs().values()
        for each in interface
        if each.family in (socket.AF_INET, family)
    ]
    return [*(str(each) for each in found if not (each.is_link_local or each.is_loopback)), "127.0.0.1"]


_FOREVER: Final = (datetime.datetime(2000, 1, 1), datetime.datetime(9999, 12, 31))
"""The certificate's validity. Its key exists only in the memory of one process, and clocks may differ."""


def _identity(file: Path) -> tuple[ssl.SSLContext, str]:
    """Create a self-signed certificate, and return a server context for it and its text."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "lakeshore agent")])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *_FOREVER)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        file.write_bytes(secret + certificate)  # `ssl` only reads keys from files
        context.load_cert_chain(file)
    finally:
        file.unlink(missing_ok=True)
    return context, certificate.decode()
