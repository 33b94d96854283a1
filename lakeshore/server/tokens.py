"""The tokens of a control plane. Each token has a role, a namespace and an optional expiry.

A token is a job row in the store's reserved namespace: the id is the token's SHA-256, the envelope holds its
attributes, and `cancel` revokes it. All servers of a store therefore share the same tokens, and backups
include them. The secret itself is never stored.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from lakeshore.base.caching import remember
from lakeshore.errors import DispatchError
from lakeshore.planes import protocol
from lakeshore.planes.contract import check_name
from lakeshore.planes.http.access import keep_token, stored_token, token_file
from lakeshore.planes.owners import check_user
from lakeshore.planes.store.jobs import Store
from lakeshore.server.namespaces import SystemStore
from lakeshore.states import State

ROLES: Final = ("producer", "worker", "admin")
EVERYWHERE: Final = "*"
"""The namespace of a token that is valid in all of them."""
PREFIX: Final = "lsk_"
"""The prefix of every token, which lets secret scanners find tokens in commits and logs."""
_CHOSEN: Final = re.compile(rf"{PREFIX}[A-Za-z0-9_-]{{32,200}}")
_QUEUE: Final = "tokens"
_TRUST_SECONDS: Final = 1.0
"""How long a token is cached, and thus the longest time until a revoked token is rejected."""
_USED_SECONDS: Final = 60.0
"""How often the use of a token is stored."""
_CACHED: Final = 10_000
_LIST_LIMIT: Final = 100_000


@dataclass(frozen=True, slots=True)
class Token:
    """A stored token: its SHA-256 in hexadecimal, its role, and its namespace or `EVERYWHERE`.

    `name` describes its purpose. Times are Unix seconds. `former` holds the SHA-256 digests of the tokens
    that this one replaced, as presented by the caller. A personal token has a `user`, who owns its jobs.
    """

    digest: str
    ns: str
    role: str
    name: str = ""
    created_at: float = 0.0
    expires_at: float | None = None
    last_used_at: float | None = None
    revoked: bool = False
    former: tuple[str, ...] = ()
    user: str | None = None
    is_lent: bool = False
    """Whether it is for the user of this process, who can read the whole store anyway."""

    @property
    def id(self) -> str:
        """A short id for display and logs, which reveals nothing about the secret."""
        return self.digest[:12]

    @property
    def is_member(self) -> bool:
        """Whether the token may change only what its user owns."""
        return self.user is not None and self.role != "admin"

    @property
    def holder(self) -> str:
        """Who uses the token, as other users read it."""
        return self.user or f"the {self.role} token {self.name[:50] or self.id}"

    @property
    def live(self) -> bool:
        """Whether the token is neither revoked nor expired."""
        return not self.revoked and (self.expires_at is None or time.time() < self.expires_at)


class Tokens:
    """The tokens in a store."""

    def __init__(self, engine: Store) -> None:
        self._rows = SystemStore(engine)
        self._cache: dict[str, tuple[float, Token]] = {}
        self._used: dict[str, float] = {}
        self._lent: dict[str, Token] = {}

    def create(
        self, *, ns: str, role: str, expires: float | None = None, name: str = "", user: str | None = None
    ) -> tuple[str, Token]:
        """Create a token, and return its secret and its stored record. The secret cannot be read again.

        Parameters
        ----------
        ns : str
            The namespace in which the token is valid, or `EVERYWHERE` for an admin of all namespaces.
        role : {"producer", "worker", "admin"}
            The token's role.
        expires : float, optional
            Seconds until the token expires.
        user : str, optional
            Makes a personal token, whose jobs and schedules this user owns.

        Raises
        ------
        ValueError
            If an argument is invalid.
        """
        text = PREFIX + secrets.token_urlsafe(32)
        now = time.time()
        token = Token(
            digest(text), ns, role, name, now, None if expires is None else now + expires, user=user
        )
        self._add(token)
        return text, token

    def lend(self, *, ns: str, role: str) -> str:
        """Create an in-memory token that is valid until this process exits."""
        text = PREFIX + secrets.token_urlsafe(32)
        self._lent[digest(text)] = Token(digest(text), ns, role, is_lent=True)
        return text

    def declare(self, text: str, *, ns: str, role: str, name: str = "", user: str | None = None) -> Token:
        """Register an externally generated token, such as a deployment secret. This is idempotent.

        Parameters
        ----------
        text : str
            The token: ``lsk_`` followed by 32 to 200 of ``A-Z a-z 0-9 _ -``, so that it cannot be guessed.
        ns, role, name, user : str
            As for `create`. The token never expires, but it can be revoked.

        Raises
        ------
        ValueError
            If an argument is invalid. The message never contains any part of the token.
        DispatchError
            If the token was revoked, or is already stored with another namespace, role or user.
        """
        if not _CHOSEN.fullmatch(text):
            raise ValueError(
                f"token: expected {PREFIX} followed by 32 to 200 characters from A-Z a-z 0-9 _ -. To "
                f"generate one, run: echo {PREFIX}$(openssl rand -hex 32)"
            )
        new = Token(digest(text), ns, role, name, user=user)
        stored = self._read(new.digest)
        if stored is None:
            self._add(new)
            stored = self._read(new.digest) or new
        if not stored.live:
            raise DispatchError(f"token {stored.id} was revoked or has expired. Use a new token.")
        if (stored.ns, stored.role) != (ns, role):
            raise DispatchError(
                f"a token has one role and one namespace. Token {stored.id} is already registered as "
                f"{stored.role} in {stored.ns!r}, so it cannot be registered as {role} in {ns!r}. "
                "Use a different token."
            )
        if stored.user != user:
            whose = "without a user" if stored.user is None else f"for the user {stored.user}"
            raise DispatchError(f"token {stored.id} is already registered {whose}, so use a different token.")
        return stored

    def _add(self, token: Token) -> None:
        """Check a new token, and insert its row."""
        if token.role not in ROLES:
            raise ValueError(f"role: expected one of {', '.join(ROLES)}, got {token.role!r}")
        if token.ns != EVERYWHERE:
            check_name(token.ns, "namespace")
        elif token.role != "admin":
            raise ValueError(
                f"the namespace {token.ns!r} means all namespaces, and only an admin token can use it. "
                f"Specify one namespace for a {token.role} token."
            )
        if token.name:
            check_name(token.name, "name")
        fields = {"ns": token.ns, "role": token.role, "name": token.name, "expires_at": token.expires_at}
        if token.user is not None:
            fields["user"] = check_personal(token.user, token.role)
        self._rows.submit(_QUEUE, protocol.pack(fields), id=token.digest)

    def find(self, text: str) -> Token | None:
        """Return the record of a token, or None if it is unknown, revoked or expired."""
        return self.get(digest(text))

    def get(self, digest: str) -> Token | None:
        """Like `find`, but look the token up by its digest."""
        token = self._read(digest)
        if token is None or not token.live:
            return None
        remember(self._cache, digest, (time.monotonic(), token), most=_CACHED)
        return token

    def cached(self, digest: str) -> Token | None:
        """Return the token if `get` returned it within the last second. This never blocks."""
        if digest in self._lent:
            return self._lent[digest]
        read_at, token = self._cache.get(digest, (0.0, None))
        is_valid = token is not None and token.live and time.monotonic() - read_at <= _TRUST_SECONDS
        return token if is_valid else None

    def needs_use_stored(self, token: Token) -> bool:
        """Return whether `store_use` is due for this token, which is at most once a minute."""
        now = time.monotonic()
        if token.digest in self._lent or now - self._used.get(token.digest, -_USED_SECONDS) < _USED_SECONDS:
            return False
        self._used[token.digest] = now
        return True

    def store_use(self, token: Token) -> None:
        """Record the current time as the token's last use."""
        self._rows.journal_append(token.digest, None, protocol.pack({"at": time.time()}))
        self._rows.journal_trim(token.digest, keep_last=1)

    def revoke(self, id: str) -> Token:
        """Revoke a token permanently. Every server of the store rejects it within a second.

        Parameters
        ----------
        id : str
            A prefix of the token's id with at least 4 characters, or the token itself.

        Raises
        ------
        DispatchError
            If `id` does not match exactly one token.
        """
        start = digest(id) if id.startswith(PREFIX) else id
        tokens = [token for token in self.list() if len(start) >= 4 and token.digest.startswith(start)]
        if len(tokens) != 1:
            shown = "the given secret" if id.startswith(PREFIX) else f"the id {id!r}"
            number = f"{len(tokens)} tokens match" if tokens else "no token matches"
            raise DispatchError(
                f"token revoke: {number} {shown}. To see the token ids, run: lakeshore token list"
            )
        self._rows.cancel(tokens[0].digest)
        self._cache.pop(tokens[0].digest, None)
        return tokens[0]

    def list(self) -> list[Token]:
        """Return every token, newest first."""
        rows = self._rows.invocations(_QUEUE, limit=_LIST_LIMIT)
        return [token for row in rows if (token := self._read(row["id"])) is not None]

    def _read(self, digest: str) -> Token | None:
        row = self._rows.get(digest)
        envelope = self._rows.envelope(digest) if row is not None else None
        if row is None or envelope is None:
            return None
        fields, use = protocol.unpack(envelope), self._rows.last_frame(digest)
        return Token(
            digest,
            str(fields["ns"]),
            str(fields["role"]),
            str(fields["name"]),
            row["submitted_at"],
            fields["expires_at"],
            None if use is None else float(protocol.unpack(use)["at"]),
            row["state"] != State.QUEUED,
            user=fields.get("user"),
        )


def check_personal(user: str, role: str) -> str:
    """Return the user of a personal token with this role, or raise `ValueError`."""
    if role == "worker":
        raise ValueError("a worker token runs the jobs of all users, so create it without --user.")
    return check_user(user, "--user")


def digest(text: str) -> str:
    """Return the SHA-256 of a token."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


@dataclass(frozen=True, slots=True)
class FirstToken:
    """The path of this user's token file, and the secret if this is the store's first admin token."""

    file: Path
    text: str | None = field(repr=False)


def first_token(engine: Store, home: Path, url: str) -> FirstToken:
    """Ensure that `home` has a valid token for `url`, creating an admin token for this user if necessary.

    Raises
    ------
    DispatchError
        If the token cannot be written to `home`.
    """
    tokens = Tokens(engine)
    is_first = not any(token.live and token.role == "admin" for token in tokens.list())
    new: str | None = None
    try:
        for name in dict.fromkeys((url, url.replace("//127.0.0.1:", "//localhost:"))):
            stored = stored_token(home, name)
            if stored is not None and tokens.find(stored) is not None:
                continue
            if new is None:
                new, _ = tokens.create(ns=EVERYWHERE, role="admin", name=f"this machine, {url}"[:200])
            keep_token(home, name, new)
    except OSError as exc:
        raise DispatchError(
            f"serve: cannot write the token to {str(home)!r} ({exc.strerror or exc}). "
            "Set LAKESHORE_HOME to a writable directory."
        ) from exc
    return FirstToken(token_file(home, url), new if is_first else None)
