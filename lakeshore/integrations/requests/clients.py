"""Pickle the pools of urllib3 without their connections. A session of Requests does that itself."""

from __future__ import annotations

from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.clients.kinds import CLIENTS, Client, as_unused
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Call, Reduction
from lakeshore.cells.resume.obstacles import Obstacle


def _reduce_manager(manager: Any, _: object) -> Reduction:
    pools = manager.pools
    return as_unused(manager, pools=Call(type(pools), (pools._maxsize, pools.dispose_func)))


def _reduce_pool(pool: Any, _: object) -> Reduction:
    slots = pool.pool and Call(free_slots, (type(pool.pool), pool.pool.maxsize))
    return as_unused(pool, pool=slots, num_connections=0, num_requests=0)


def _check_response(response: Any, pickler: Pickler) -> None:
    """Keep a save from reading the rest of a download, as the response's own pickle would."""
    if (
        pickler.table.refine is not None
        and not getattr(response.raw, "closed", True)
        and not response._content_consumed
    ):
        raise Obstacle("it has a download that is not finished. Read or close the response")


def free_slots(kind: Any, size: int) -> Any:
    """Return the queue of a pool that has not connected yet."""
    slots = kind(size)
    for _ in range(size):
        slots.put(None)
    return slots


REDUCERS.add("requests:Response", _check_response)
CLIENTS.add("requests:Session", Client(lambda session, _: session.__reduce_ex__(5), has_own_pickle=True))
CLIENTS.add("urllib3:PoolManager", Client(_reduce_manager), Needs("send a pool of connections", since="2.0"))
CLIENTS.add("urllib3:HTTPConnectionPool", Client(_reduce_pool))
