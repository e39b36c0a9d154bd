"""Describes a difference and the commands that cause it."""

import re
import zlib

from cases import Case, words_of
from client import Words
from compare import Difference
from support.resp import Reply

LINES_MAX = 40


def show_word(word: bytes) -> str:
    if len(word) > 600:
        return f"<{len(word)} bytes, CRC {zlib.crc32(word):08x}>"
    return word.decode() if re.fullmatch(rb"[!-~]+", word) else repr(word)[1:]


def show_command(command: Words) -> str:
    return " ".join(map(show_word, command))


def show_reply(reply: Reply) -> str:
    if reply.is_aggregate:
        return f"{reply.kind}[{', '.join(map(show_reply, reply.value))}]"
    return reply.kind + (show_word(reply.value) if isinstance(reply.value, bytes) else str(reply.value))


def describe(case: Case, difference: Difference) -> str:
    lines = [f"RESP{case.protocol}, notify-keyspace-events '{case.events}'"]
    for number, step in enumerate(case.steps, 1):
        prefix = f"step {number}, node {step.client + 1}{', pipelined' * step.is_pipelined}"
        if step.expired:
            lines.append(f"step {number}, keys that have just expired: {show_command(step.expired)}")
        lines += [f"{prefix}: {show_command(words_of(command))}" for command in step.commands]
        if difference.place.startswith(f"step {number},"):
            break
    if len(lines) > LINES_MAX + 1:
        lines[1:-LINES_MAX] = ["(earlier commands are omitted; a higher --shrink may remove them)"]
    lines.append(f"difference at {difference.place}: {show_command(difference.command)}")
    lines += [f"  Redis {version}: {show_reply(reply)}" for version, reply in difference.expected.items()]
    lines.append(f"  actual:    {show_reply(difference.actual)}")
    return "\n".join(f"  {line}" for line in lines)
