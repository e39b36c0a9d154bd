"""The allowed differences from Redis. Each quotes its entry in docs/commands.md."""

from collections.abc import Callable
from typing import NamedTuple

from normalize import in_order
from support.resp import Reply


class Allowed(NamedTuple):
    quote: str
    command: bytes
    # Judges the replies of Redis and the cluster. None means that the grammar avoids the difference, because it would
    # change later replies.
    accepts: Callable[[Reply, Reply], bool] | None


ALLOWED = [
    Allowed(
        "`GEOSEARCH` results** without `ASC` or `DESC`, come in a different order",
        b"GEOSEARCH",
        lambda redis, cluster: in_order(redis) == in_order(cluster),
    ),
    Allowed("**`XADD` and `XTRIM` with `~`** trim exactly", b"XTRIM", None),
    Allowed("A command that leaves a collection exactly as it was does not count as a change", b"WATCH", None),
    Allowed("caches its script at the client's node only", b"EVAL", None),
]


def is_allowed(name: bytes, redis: Reply, cluster: Reply) -> bool:
    return any(entry.command == name and entry.accepts and entry.accepts(redis, cluster) for entry in ALLOWED)


def missing_quotes(documentation: str) -> list[str]:
    text = " ".join(documentation.split())
    return [entry.quote for entry in ALLOWED if entry.quote not in text]
