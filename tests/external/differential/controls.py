"""Negative controls: Redis gets an altered command, and the difference must be found, shrunk and reported."""

from cases import Case, Command, Script, Step
from client import words
from compare import Difference, first_difference
from execute import execute
from report import describe
from shrink import shrink


def script(call: str) -> Script:
    return Script("EVAL", (("call", words(call)),), (), 2)


# A command, its replacement, and a part of the expected report.
PLANTED = [
    (words("INCRBY k 1"), words("INCRBY k 2"), "reply 1: INCRBY"),
    (words("ECHO PONG"), words("PING"), "+PONG"),
    (script("INCRBY k 1"), script("INCRBY k 2"), "reply 1.1: INCRBY"),
    (words("SET k a"), words("SET k b"), "final contents of database 0, GET"),
    (words("SETEX k 100000 a"), words("SETEX k 200000 a"), "final contents of database 0, PEXPIRETIME"),
    (words("LPUSH k a"), words("RPUSH k a"), "step 1, events"),
]


async def is_reported(port: int, original: Command, altered: Command, expected: str) -> bool:
    planted, filler = Step(0, (original,)), Step(1, (words("INCR other"),))

    async def check(case: Case) -> Difference | None:
        steps = tuple(Step(0, (altered,)) if step == planted else step for step in case.steps)
        actual = await execute(Case(2, "KEA", False, steps), [port])
        return first_difference({"unaltered": await execute(case, [port])}, actual)

    case = Case(2, "KEA", False, (filler, planted, filler))
    if not (difference := await check(case)):
        return False
    case, difference = await shrink(case, difference, check, tries=10)
    return case.steps == (planted,) and expected in describe(case, difference)


async def unreported(port: int) -> list[str]:
    return [control[2] for control in PLANTED if not await is_reported(port, *control)]
