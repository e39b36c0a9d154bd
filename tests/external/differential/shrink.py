"""Shrinks a failing case by removing steps, commands and the calls of scripts."""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace

from cases import Case, Script, Step
from compare import Difference

# A path has the index of a step, of a command in the step, and of a call if the command is a script.
Path = tuple[int, int, int]


def paths(case: Case) -> Iterator[Path]:
    for step_index, step in enumerate(case.steps):
        for index, command in enumerate(step.commands):
            for call in range(len(command.calls) if isinstance(command, Script) else 1):
                yield step_index, index, call


def restricted(case: Case, kept: set[Path]) -> Case:
    """A transaction keeps both its delimiters if its MULTI is kept, and neither otherwise."""
    steps: list[Step] = []
    for step_index, step in enumerate(case.steps):
        commands, has_multi = [], False
        for index, command in enumerate(step.commands):
            is_kept = (step_index, index, 0) in kept
            if isinstance(command, Script):
                calls = tuple(call for at, call in enumerate(command.calls) if (step_index, index, at) in kept)
                command, is_kept = replace(command, calls=calls), bool(calls)
            elif command[0] == b"MULTI":
                has_multi = is_kept
            elif command[0] in (b"EXEC", b"DISCARD"):
                is_kept = has_multi
            if is_kept:
                commands.append(command)
        if commands:
            steps.append(replace(step, commands=tuple(commands)))
    return replace(case, steps=tuple(steps))


async def shrink(
    case: Case, difference: Difference, check: Callable[[Case], Awaitable[Difference | None]], tries: int
) -> tuple[Case, Difference]:
    kept = list(paths(case))
    size = len(kept)
    while size > 1:
        size = (min(size, len(kept)) + 1) // 2
        for start in list(reversed(range(0, len(kept), size)))[:tries]:
            tries -= 1
            candidate = kept[:start] + kept[start + size :]
            found = await check(restricted(case, set(candidate)))
            if found and found.command[0] == difference.command[0]:
                kept, difference = candidate, found
    return restricted(case, set(kept)), difference
