"""The address and credentials of a control plane: its base URL, its token, and the token's file.

An unsafe or invalid URL or token is rejected here, before any request is sent.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import html
import ipaddress
import json
import logging
import os
import re
import ssl
import stat
import time
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Final
from urllib.parse import quote, quote_plus, urlsplit
from urllib.request import getproxies, proxy_bypass

from lakeshore.base import posix
from lakeshore.errors import DispatchError
from lakeshore.planes.address_error import AddressError
from lakeshore.planes.protocol import FORMER
from lakeshore.settings import read_secret

_LOGGERS: Final = (
    "httpx",
    "httpcore.connection",
    "httpcore.http11",
    "httpcore.http2",
    "httpcore.proxy",
    "httpcore.socks",
)
_BEARER: Final = re.compile(
    r"(?i)\b(bearer|basic)(\s+|%20|\+)(?!(?-i:TOKEN)(?![^\s\"'<>,;&().]))[^\s\"'<>,;&]+"
)
"""Matches a credential, but not the placeholder TOKEN in a server's advice."""

_MOST_FORMER: Final = 10
_REPLACED_WITHIN: Final = 600.0
"""The seconds that a worker waits for a new token after its token was rejected. Kubernetes updates a secret's
file within minutes: https://kubernetes.io/docs/concepts/configuration/secret/."""
_SHORT: Final = 8


@dataclass(frozen=True, slots=True)
class Address:
    """A validated base URL.

    Attributes
    ----------
    url : str
        The URL, without a trailing slash.
    loopback : bool
        Whether the host is this machine.
    secure : bool
        Whether the scheme is https.
    socket : Path or None
        The socket of a ``unix://PATH`` URL, which an agent gives to its workers.
    """

    url: str
    loopback: bool
    secure: bool
    socket: Path | None = None

    @classmethod
    def read(cls, base_url: object, *, insecure: bool = False) -> Address:
        """Validate a base URL.

        Raises
        ------
        AddressError
            If it is not an http or https URL, contains a user, password, query or fragment, or uses plain
            http to another machine without `insecure`. The message omits anything that may be a secret.
        """
        if not isinstance(base_url, str):
            raise _refused(f"expected a str, got {type(base_url).__name__}")
        base_url = base_url.strip()  # a URL that was read from a file ends in a newline
        if base_url.startswith("unix:///"):
            return cls(base_url, True, False, Path(base_url.removeprefix("unix://")))
        try:
            parts = urlsplit(base_url)
            port = parts.port
        except ValueError:
            raise _refused("the URL cannot be parsed. Expected https://HOST[:PORT][/PREFIX].") from None
        if "@" in parts.netloc:
            raise _refused(
                "the URL contains a user or password, which would be exposed to logs and proxies.",
                fix="Remove the credentials from the URL, and {pass_token}.",
            )
        if parts.query or parts.fragment or "?" in base_url or "#" in base_url:
            raise _refused("the URL contains a query or fragment. Expected https://HOST[:PORT][/PREFIX].")
        text = base_url[:100]
        if parts.scheme not in ("http", "https") or not parts.hostname or port == 0:
            raise _refused(
                f"expected https://HOST[:PORT][/PREFIX] (or http:// for this machine), got {text!r}."
                f"{_suggestion(base_url)}"
            )
        _check_host(text, parts.hostname)
        if not base_url.isascii() or re.search(r"[\x00-\x20\x7f\\\"<>^`{|}]|%(?![0-9A-Fa-f]{2})", base_url):
            raise _refused(
                f"{text!r} contains characters that are not allowed in a URL. Percent-encode them."
            )
        if any(part.replace("%2e", ".").replace("%2E", ".") in (".", "..") for part in parts.path.split("/")):
            raise _refused(f"the path of {text!r} contains '.' or '..' segments. Remove them.")
        loopback, secure = is_loopback(parts.hostname), parts.scheme == "https"
        if not (secure or loopback or insecure):
            raise _refused(
                f"{text!r} uses plain http, which would expose the token and every job to the network.",
                fix=(
                    "Use https:// instead. If you trust the network, you can allow plain http with "
                    "{insecure} or LAKESHORE_INSECURE=1."
                ),
            )
        return cls(f"{parts.scheme}://{parts.netloc.lower()}{parts.path.rstrip('/')}", loopback, secure)


def _refused(problem: str, fix: str = "") -> AddressError:
    return AddressError(problem, subject="base_url", fix=fix)


def _suggestion(text: str) -> str:
    """Suggest a corrected URL for one that is quoted or lacks a scheme. Otherwise return an empty string."""
    bare = text.strip("'\"")
    if bare == text and ("//" in text or not re.fullmatch(r"[\w.-]+(:\d+)?(/[\w./-]*)?", text)):
        return ""
    host = bare.partition("/")[0].rpartition(":")[0] or bare.partition("/")[0]
    if "//" not in bare:
        bare = f"{'http' if is_loopback(host) else 'https'}://{bare}"
    return f" Did you mean {bare[:100]}?"


def _check_host(text: str, host: str) -> None:
    """Raise `AddressError` if `host` is not a valid host name."""
    if not host.isascii():
        try:
            spelled = host.encode("idna").decode()
        except UnicodeError:
            raise _refused(f"the host name in {text!r} is not valid. Check its spelling.") from None
        raise _refused(f"the host name in {text!r} is not ASCII. Use its ASCII form, {spelled}.")
    labels = host.removesuffix(".").split(".")
    if ":" not in host and not (len(host) <= 253 and all(0 < len(label) < 64 for label in labels)):
        raise _refused(
            f"the host name in {text!r} is not valid: each dot-separated part must have 1 to 63 characters, "
            "and the whole name at most 253."
        )


def is_loopback(host: str) -> bool:
    """Return whether a host name or IP address refers to this machine's loopback interface."""
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return bool((mapped or address).is_loopback)


class Secret:
    """A token that is hidden from reprs, log records and messages.

    Parameters
    ----------
    token : str, path or None
        The token, or the path of a file that contains it, which `renew` reads again. Use None for a control
        plane without authentication.

    Raises
    ------
    AddressError
        If the token is not a valid header value. The message does not contain the token.
    """

    __slots__ = ("_former", "_pattern", "_refused_at", "_token", "source")

    def __init__(self, token: str | PurePath | None) -> None:
        self.source = token
        self._former: tuple[str, ...] = ()
        self._refused_at: float | None = None  # 0.0 means that the last response accepted the token
        self._read()

    def renew(self) -> None:
        """Reload the token if it comes from a file. If the file cannot be read, keep the current token."""
        if isinstance(self.source, PurePath):
            old = self._token
            with contextlib.suppress(AddressError):
                self._read()
            if old and old != self._token:
                self._former = (*self._former, hashlib.sha256(old.encode()).hexdigest())[-_MOST_FORMER:]

    def accepted(self) -> None:
        """Record that the control plane accepted the token."""
        self._refused_at = 0.0

    def may_be_replaced(self) -> bool:
        """Return whether a rejected token was valid before and its file may soon contain a new one."""
        if self._refused_at is None or not isinstance(self.source, PurePath):
            return False
        self._refused_at = self._refused_at or time.monotonic()
        return time.monotonic() < self._refused_at + _REPLACED_WITHIN

    def _read(self) -> None:
        token = self.source
        if isinstance(token, PurePath):
            try:
                token = read_secret(token, "token file")
            except ValueError as exc:
                raise AddressError(str(exc)) from None
        if token is not None and not isinstance(token, str):
            raise AddressError(f"expected a str or None, got {type(token).__name__}", subject="token")
        token = token.strip() if token else None
        if token and (n := len(re.findall(r"(?<!\S)lsk_", token))) > 1:
            raise AddressError(
                f"expected one token, got {n}. Remove the extra tokens from the token file or value, and "
                "keep only the one for this server.",
                subject="token",
            )
        if token and re.search(r"[^\x21-\x7e]", token):
            raise AddressError(
                "the token contains whitespace or another invalid character. Copy it again, on one line.",
                subject="token",
            )
        self._token = token or None
        self._pattern = None if self._token is None else _spellings(self._token)
        if self._pattern is not None:
            _redact_in_logs(self._pattern)

    def __repr__(self) -> str:
        return "Secret(***)" if self._token else "Secret(None)"

    def __reduce__(self) -> str:
        raise TypeError(
            "a token cannot be pickled, and neither can an HttpDispatch, which holds a token. Create the "
            "HttpDispatch in the process that uses it."
        )

    def headers(self) -> dict[str, str]:
        """Return the headers that carry the token and the hashes of the tokens that it replaced."""
        if not self._token:
            return {}
        former = {FORMER: ",".join(self._former)} if self._former else {}
        return {"Authorization": f"Bearer {self._token}", **former}

    def scrub(self, text: str) -> str:
        """Return `text` with the token redacted, including its escaped and encoded forms."""
        if self._pattern is not None:
            text = self._pattern.sub("***", text)
        return _BEARER.sub(r"\1 ***", text)


def _spellings(token: str) -> re.Pattern[str]:
    spelled = {
        token,
        quote(token, safe=""),
        quote_plus(token),
        html.escape(token),
        json.dumps(token)[1:-1],
        repr(token)[1:-1],
        base64.b64encode(token.encode()).decode().rstrip("="),
    }
    pattern = "|".join(re.escape(each) for each in sorted(spelled, key=len, reverse=True))
    if len(token) < _SHORT:  # redacting a short token inside other words would make the text unreadable
        pattern = f"(?<![A-Za-z0-9])(?:{pattern})(?![A-Za-z0-9])"
    return re.compile(pattern, re.IGNORECASE)


class _RedactingFilter(logging.Filter):
    """Redacts tokens from the HTTP library's log, which at DEBUG level shows headers that a server echoed."""

    def __init__(self) -> None:
        super().__init__()
        self.patterns: dict[str, re.Pattern[str]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        message = record.getMessage()
        clean = message
        for pattern in list(self.patterns.values()):
            clean = pattern.sub("***", clean)
        if clean != message:
            record.msg, record.args = clean, None
        return True


_FILTER: Final = _RedactingFilter()


def _redact_in_logs(pattern: re.Pattern[str]) -> None:
    _FILTER.patterns[pattern.pattern] = pattern
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_FILTER)


def token_file(home: Path, url: str) -> Path:
    """Return the path at which the control plane at `url` saves its token on its own machine."""
    return home / "tokens" / quote(Address.read(url, insecure=True).url, safe="")


def stored_token(home: Path, url: str) -> str | None:
    """Return the token that a control plane on this machine saved for this user, or None.

    Raises
    ------
    DispatchError
        If the file exists but belongs to another user, is accessible to other users, or is not valid.
    """
    path = token_file(home, url)
    try:
        fd = os.open(path, os.O_RDONLY | posix.NO_FOLLOW | posix.NO_BLOCK)
    except FileNotFoundError:
        return None
    except OSError as exc:
        raise DispatchError(
            f"token file {path} cannot be read ({exc.strerror}). Fix the file, or remove it."
        ) from exc
    with os.fdopen(fd, "rb") as file:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or not posix.is_private(found):
            raise DispatchError(
                f"token file {path} is not private: other users may be able to read or replace it. Check "
                "that it is a regular file that you own, and run chmod 600 on it."
            )
        text = file.read(4097)
    if len(text) > 4096 or not text.isascii():
        raise DispatchError(
            f"token file {path} does not contain a valid token. Write the token to it again, or remove it."
        )
    return text.decode().strip() or None


def keep_token(home: Path, url: str, token: str) -> Path:
    """Save a control plane's token for this user's local clients, and return the file, which has mode 0600.

    Raises
    ------
    OSError
        If the file cannot be written.
    """
    path = token_file(home, url)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    new = path.with_name(f".{os.getpid()}.new")
    new.unlink(missing_ok=True)
    fd = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | posix.NO_FOLLOW, 0o600)
    with os.fdopen(fd, "w") as file:
        if hasattr(os, "fchmod"):
            os.fchmod(fd, 0o600)  # regardless of the umask
        file.write(f"{token}\n")
    new.replace(path)
    return path


# Connection settings from the environment: the proxy for a host, and the trusted certificate authorities.
#
# Every error names its variable. The value of a proxy variable is never shown, as it may contain a password.

_AUTHORITIES: Final = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")
"""The variables that name a CA bundle. The first one that is set is used."""


class ConfigError(ValueError):
    """An environment variable has an unusable value. The message names the variable and the fix."""


def proxy_of(url: str) -> str | None:
    """Return the proxy for this URL, or None for a direct connection.

    ``NO_PROXY`` may list host names, ``.suffixes``, IP addresses (IPv6 with or without brackets), networks
    (``10.0.0.0/8``) and ``*``.
    """
    parts = urlsplit(url)
    proxies = getproxies()
    found = proxies.get(parts.scheme) or proxies.get("all") or ""
    if (
        not found.strip()
        or proxy_bypass(parts.netloc)
        or _is_among(parts.hostname or "", proxies.get("no", ""))
    ):
        return None
    found = found.strip()
    return found if "://" in found else f"http://{found}"


def _is_among(host: str, entries: str) -> bool:
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    for entry in entries.split(","):
        text = entry.strip()
        if text.startswith("["):
            text = text[1:].partition("]")[0]
        try:
            if address in ipaddress.ip_network(text, strict=False):
                return True
        except ValueError:
            continue  # a host name, not a network
    return False


def refused_proxy(url: str, exc: Exception) -> ConfigError:
    """Return the error for a proxy that the HTTP library rejected, naming the variable that set it."""
    scheme = urlsplit(url).scheme
    name = f"{scheme.upper()}_PROXY" if scheme in getproxies() else "ALL_PROXY"
    if isinstance(exc, ImportError):
        return ConfigError(
            f"{name} is a SOCKS proxy, which requires an extra package. Run: pip install 'httpx[socks]'"
        )
    return ConfigError(
        f"{name} is not a valid proxy URL ({type(exc).__name__}). "
        "Set it to http://HOST:PORT, or add this host to NO_PROXY"
    )


def certificates() -> ssl.SSLContext:
    """Return an SSL context that trusts the CAs named in the environment, or else the certifi bundle.

    Raises
    ------
    ConfigError
        If a variable does not name a certificate file.
    """
    import certifi

    env = os.environ
    name = next((name for name in _AUTHORITIES if env.get(name)), None)
    file, folder = (env[name] if name else None), env.get("SSL_CERT_DIR") or None
    if file is not None and name != _AUTHORITIES[0] and Path(file).is_dir():
        file, folder = None, file
    try:
        return ssl.create_default_context(cafile=file or (None if folder else certifi.where()), capath=folder)
    except OSError as exc:  # includes ssl.SSLError
        where = f"{name}={file!r}" if file else f"SSL_CERT_DIR={folder!r}"
        why = exc.strerror if exc.errno and not isinstance(exc, ssl.SSLError) else "no certificate found"
    raise ConfigError(
        f"cannot load certificates from {where} ({why}). Set that environment variable to the path of a CA "
        "bundle in PEM format, or unset the variable"
    )
