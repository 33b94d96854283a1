"""The frames of a job's last error, which are stored in a journal that no client can name.

They contain local variables, so a server must be able to show them only to the job's owner.
"""

from __future__ import annotations

from typing import Final

from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import RESERVED, Transaction

SUFFIX: Final = "\x02"
"""PostgreSQL's statement that prunes the journals of a job also has this character."""


class PostMortemStore(StoreBase):
    """The part of a store that keeps one post-mortem for each job."""

    def _save_post_mortem(self, inv_id: str, worker_id: str, fence: int | None, data: bytes) -> None:
        claim = {**self._claim_params(inv_id, worker_id, fence), "any_worker": False}

        def work(tx: Transaction) -> None:
            self._check_claim(tx, claim)
            params = {"ns": self._ns, "id": inv_id + SUFFIX, "stem": inv_id, "n": 1, "now": self._now()}
            found = tx.rows("journal", params)
            jid = found[0].jid if found else tx.insert("open_journal", params)
            tx.rows("trim", {"jid": jid, "seq": 1})
            tx.rows("put_frame", {"jid": jid, "seq": 0, "body": data})

        self._write(work, durable=False)

    def _post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        params = {"ns": self._ns, "id": inv_id + SUFFIX, "stem": inv_id, "notes": RESERVED}

        def read(tx: Transaction) -> tuple[bytes, bool] | None:
            for journal in tx.rows("journal", params):
                for _, data in tx.frames({"jid": journal.jid, "since": -1, "last": 0}, 1)[0]:
                    return bytes(data), self.trusted and bool(tx.rows("is_own_journal", params))
            return None

        return self._read(read)
