"""The rules of docs/migration.md. Each case gets a new source and a new cluster."""

import json
import signal
import time

from fixture import call
from support.launcher import until
from support.resp import HOST

WRITES = """
SET a 1 EX 100 GET; SET b 2 EXAT 4000000000; SETEX c 9000 3; GETEX a EX 500; EXPIRE a 9000 GT; EXPIRE c 200 LT; INCR b
SET gone 1 PXAT 5; INCRBYFLOAT float 1.1; APPEND text x; SETBIT bits 99 1; BITOP NOT not bits; MSET m 1 '' 2; GETDEL m
SET r 1 EX 200; RENAME r renamed; COPY renamed copy DB 5 REPLACE; COPY renamed moved; MOVE moved 6
RPUSH list 3 1 2 4; BLMOVE list other LEFT RIGHT 0; BLMPOP 0 1 list RIGHT; SORT list STORE sorted
SADD set a b c d; SPOP set 2; ZADD z 1 a -0 b 2.5 c 9 d; ZINCRBY z 0.1 a; BZPOPMAX z 0; ZUNIONSTORE z2 1 z
GEOADD geo 13.3 38.1 a; PFADD hll a b c; PFMERGE hll2 hll; PFCOUNT hll; HSET h a 1 b 2 c 3; HINCRBYFLOAT h a 1.5
DEL s; XADD s 1-1 a 1; XADD s 2-1 a 1; XADD s MAXLEN ~ 2 LIMIT 10 * a 1; XADD s MINID ~ 2 * a 1; XGROUP CREATE s g 0
XGROUP CREATE s g2 $; XREADGROUP GROUP g c COUNT 3 STREAMS s >; XREADGROUP GROUP g c STREAMS s 0; XACK s g 1-1
XREADGROUP GROUP g d NOACK STREAMS s >; XDEL s 2-1; XAUTOCLAIM s g e 0 0; XTRIM s MAXLEN 2
XADD trimmed * a 1; XTRIM trimmed MINID ~ 99999999999999 LIMIT 100; XGROUP DESTROY s g2
MULTI; INCR n; SELECT 9; INCR n; PUBLISH channel text; EXEC; EVAL "redis.call('set','t',redis.call('time')[2])" 0
"""
NEWER_WRITES = """
HSET f a 1 b 2 c 3 d 4; HEXPIRE f 200 FIELDS 1 a; HEXPIRE f 9000 FIELDS 1 b; HEXPIRE f 5000 GT FIELDS 3 a b c
HINCRBYFLOAT f a 1.5; HSETEX f EX 300 FIELDS 1 e 5; HSETEX f EXAT 4000000000 FIELDS 1 g 5; HGETEX f EX 400 FIELDS 1 c
HGETDEL f FIELDS 1 d; HPERSIST f FIELDS 1 b; COPY f f2 REPLACE; MSETEX 2 x 1 y 2 EX 200; SET x 3 IFEQ 1 KEEPTTL
"""
GEO = "GEOSEARCHSTORE near places FROMLONLAT 13 38 BYRADIUS 900 km"
INPUTS = """GEOADD places 13.3 38.1 a 15.1 37.5 b 15.1 37.5 c 12.7 41.9 d; RPUSH ids 3 1 2 1; MSET w1 b w2 a w3 c
ZADD z1 0.1 a 1 b 1 c; ZADD z2 0.2 a 1 b; ZADD z3 0.3 a; XADD s 1-1 a 1; XGROUP CREATE s g 0; SET bits x"""
# For each source, the unusual writes that are applied exactly, and those that stop the import.
EXACT = {
    "all": f"""{GEO} COUNT 4 ANY; {GEO} COUNT 3 STOREDIST; GEORADIUSBYMEMBER places a 900 km COUNT 1 DESC STORE far
SORT ids BY w* ALPHA STORE alpha; SORT ids BY none* DESC STORE numeric; SORT ids BY nosort BY w* ALPHA STORE twice
ZUNIONSTORE union 3 z1 z2 z3; ZINTERSTORE inter 3 z1 z2 z3; BITFIELD field OVERFLOW SAT INCRBY i5 3 99""",
    "redis-8.8": """XADD s IDMP p 1 * a 1; XADD s MAXLEN ~ 1 IDMP p 1 * a 1; XADD s IDMPAUTO p * a 1
XADD s IDMPAUTO p * a 1; XREADGROUP GROUP g c CLAIM 0 STREAMS s >; INCREX n BYINT 2 EX 200; DELEX w1 IFEQ b""",
    "valkey-9.1": "HSETEX h NX EX 200 FIELDS 1 a 1; HSETEX h XX FIELDS 1 b 1; DELIFEQ w1 b",
}
STOPPING = {
    "all": f"{GEO} COUNT 3 ANY; {GEO} COUNT 2; SORT ids BY none* ALPHA STORE alpha",
    "redis-8.8": "BITOP DIFF to bits w1; ZUNIONSTORE to 2 z1 z2 AGGREGATE COUNT; XCFGSET s IDMP-DURATION 5",
    "valkey-9.1": "GEOSEARCHSTORE to places BYPOLYGON 3 10 30 20 30 14 50",
}


def lines(*texts):
    return [line for text in texts for line in text.replace("\n", ";").split(";") if line]


def has_field_expiry(it):
    return it.name in ("redis-8.8", "valkey-9.1")


def library(name):
    return f"FUNCTION LOAD \"#!lua name={name}\nredis.register_function('{name}', function() return 7 end)\""


def in_millis(millis):
    return int(time.time() * 1000) + millis


async def write_all_types(it, database):
    text = (NEWER_WRITES if has_field_expiry(it) else "") + WRITES
    select = f"SELECT {database}"
    await it.source(select, *lines(text))
    dump = await it.source(select, "DUMP f" if has_field_expiry(it) else "DUMP z")
    await it.source(select, [b"RESTORE", b"restored", b"250000", dump, b"REPLACE"])


async def refused(request, text):
    try:
        await request
    except RuntimeError as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no error with {text!r}")


async def commands(it):
    """Each kind of write arrives in the snapshot, in the stream, and during --finish."""
    await write_all_types(it, 0)
    await it.source([b"RPUSH", b"large", *(b"%01000d" % n for n in range(2500))], "EXPIRE large 9000")
    await it.source("SETRANGE long 3000000 x", library("one"), library("two"))
    first = await it.follow()
    await write_all_types(it, 1)
    await it.source("LPOP large", "MULTI", "INCR n", library("three"), "FUNCTION DELETE two", "INCR n", "EXEC")
    await it.replicate("FUNCTION FLUSH", [b"FUNCTION", b"RESTORE", await it.source("FUNCTION DUMP")])
    last = await it.prepare()
    assert await it.target("EXPIRETIME b") == 4000000000, "a distant expiry is restored before the pause"
    await write_all_types(it, 2)
    await first.ends(1, "another importer has taken over")
    await it.finish(last)
    for read in ("PEXPIRETIME a", "PEXPIRETIME renamed", "XPENDING s g", "FCALL three 0"):
        assert await it.target("SELECT 2", read) == await it.source("SELECT 2", read), read
    await (await it.importer("--follow")).ends(1, "needs an empty cluster")


async def expiry_under_lag(it):
    importer = await it.follow()
    due = in_millis(3000)
    writes = [f"SET renewed 1 PXAT {due}", f"SET expired 1 PXAT {due}"]
    renewals = ["INCR renewed", "EXPIRE renewed 200"]
    if has_field_expiry(it):
        writes.append(f"HSETEX h PXAT {due} FIELDS 2 renewed 1 expired 1")
        renewals.append("HPERSIST h FIELDS 1 renewed")
    await it.replicate(*writes)
    importer.process.send_signal(signal.SIGSTOP)
    await it.source(*renewals)
    await it.wait_for_time(due)
    assert await it.target("GET renewed") == b"1"
    importer.process.send_signal(signal.SIGCONT)
    await it.finish()
    assert await it.target("MGET renewed expired") == [b"2", None]
    assert not has_field_expiry(it) or await it.target("HKEYS h") == [b"renewed"]


async def unknown_outcomes(it):
    await it.use_proxy()
    importer = await it.follow()
    for fault in ("committed", "disconnected", "late", "during the retry", "killed", "killed and late"):
        holding = it.proxy.hold(b"counter")
        await it.source("SELECT 3", "MULTI", "INCR counter", f"RPUSH log '{fault}'", "EXEC")
        held = await holding
        if fault in ("committed", "disconnected", "killed"):
            assert await held.deliver()
        if fault.startswith("killed"):
            await importer.kill()
            importer = await it.follow()
        elif fault == "disconnected":
            held.client.close()
        elif fault == "during the retry":
            holding = it.proxy.hold(b"counter")
            held.reply_unknown()
            retry = await holding
            assert await held.deliver() and not await retry.deliver()
            retry.reply_unknown()
        else:
            held.reply_unknown()
        await it.replicate("SELECT 3", "INCR after")
        assert not fault.endswith("late") or not await held.deliver()
        assert await it.target("SELECT 3", "GET counter") == await it.target("SELECT 3", "GET after"), fault
    holding = it.proxy.hold(b"FUNCTION")
    await it.source(library("one"))
    held = await holding
    assert await held.deliver()
    held.reply_unknown()
    await it.replicate("INCR after")
    await it.finish()


async def crash_during_the_snapshot(it):
    await it.use_proxy()
    await it.source("CONFIG SET repl-diskless-sync no", "DEBUG POPULATE 1100", "SELECT 1", "SET straggler 1")
    holding = it.proxy.hold(b"straggler")
    importer = await it.importer("--follow")
    held = await holding
    await importer.kill()
    assert await it.target("DBSIZE") > 1
    await it.source("FLUSHALL", "SET new 1")
    await (await it.importer()).ends(1, "a live import is in progress")
    await (await it.importer("--follow", "--finish")).ends(1, "the snapshot is not loaded")
    await it.follow()
    await it.finish()
    assert not await held.deliver()


async def crash_during_a_flush(it):
    await it.use_proxy()
    await it.source("SET a 1", "SELECT 1", "SET straggler 1", "SELECT 2", "SET b 1")
    importer = await it.follow()
    await it.replicate("SELECT 2", "FLUSHDB")
    assert await it.target("EXISTS a") and not await it.target("SELECT 2", "EXISTS b")
    holding = it.proxy.hold(b"straggler")
    await it.source("SELECT 1", "MULTI", "INCR n", "FLUSHALL", "INCR n", "INCR straggler", "EXEC")
    held = await holding
    await importer.kill()
    await it.finish()
    assert not await held.deliver()


async def crash_at_the_end(it):
    await it.use_proxy()
    await it.source("SET soon 1 EX 200")
    importer = await it.prepare()
    holding = it.proxy.hold(b"PEXPIREAT")
    importer.enter()
    await holding
    await importer.kill()
    await (await it.importer("--follow")).ends(1, "add --finish")
    await (await it.importer("--follow", "--finish")).ends(0, "no difference")


async def window(it):
    await it.source("SET key 1 EX 9000")
    importer = await it.prepare()
    await importer.kill()
    assert await it.target("TTL key") <= 9000
    await it.follow()
    assert await it.target("TTL key") > 9000, "an abandoned switch is undone"
    await (await it.importer("--follow", "--finish", "--window", 1)).ends(1, "--window of at least")
    importer = await it.prepare("--window", 20)
    await importer.expect("press Enter")
    await importer.kill()
    await it.wait_for_time(json.loads(await it.target("GET dynamo:import"))["horizon"]["deadline"])
    await (await it.importer("--follow")).ends(1, "the window of --finish has passed")


async def broken_link_and_failover(it):
    importer = await it.follow()
    await it.replicate("SELECT 4", "INCR n")
    assert await it.source("SELECT 4", "INCR n", "CLIENT KILL TYPE replica") == 1
    await it.replicate("SELECT 4", "INCR n")
    await importer.expect("reconnecting")
    replica = await it.start_server("--replicaof", HOST, it.source_port)
    assert await it.source("INCR n", "WAIT 1 60000") == 1
    await it.replicate("INCR n")
    await importer.kill()
    assert await it.source("INCR n", "WAIT 1 60000") == 1
    it.source_port = replica
    await (await it.importer("--follow")).ends(1, "is not a primary")
    await it.source("REPLICAOF NO ONE", "INCR n")
    await it.finish()


async def no_stand_in(it):
    """The source takes the importer for a real replica in no decision."""
    importer = await it.follow()
    await it.replicate("INCR n")
    assert await it.source("INCR n", "WAIT 1 1000") == 0
    await it.source("CONFIG SET min-replicas-to-write 1")
    await importer.ends(1, "min-replicas-to-write is 1")
    await (await it.importer("--follow")).ends(1, "min-replicas-to-write is 1")
    await refused(it.source("INCR n"), "NOREPLICAS")
    await it.source("CONFIG SET min-replicas-to-write 0")
    await it.follow()
    replica = await it.start_server("--replicaof", HOST, it.source_port, "--shutdown-timeout", 3600)
    server = it.programs[-1]
    assert await it.source("INCR n", "WAIT 1 60000") == 1
    server.process.send_signal(signal.SIGSTOP)
    await it.replicate("CONFIG SET min-replicas-max-lag 60 min-replicas-to-write 1", "INCR n", "FAILOVER")
    server.process.send_signal(signal.SIGCONT)
    await server.expect("MODE enabled")
    it.source_port = replica
    await it.follow()
    server.process.terminate()
    await server.ends(0)


async def lost_backlog(it):
    await it.source("CONFIG SET repl-backlog-size 16384")
    await (await it.follow()).kill()

    async def is_overwritten():
        info = await it.source([b"SET", b"k", bytes(50000)], "INFO replication")
        return int(info.split(b"first_byte_offset:")[1].split()[0]) > 1000

    await until(is_overwritten, "the backlog has moved on")
    await (await it.importer("--follow")).ends(1, "its backlog no longer has offset")
    await it.target("FLUSHALL")
    await it.finish()


async def refused_commands(it):
    importer = await it.follow()
    await it.target("SET list foreign")
    await it.source("MULTI", "INCR n", "RPUSH list a", "INCR n", "EXEC", "SWAPDB 0 1", "INCR n")
    await importer.ends(1, "WRONGTYPE")
    assert await it.target("GET n") == b"1"
    await it.target("DEL list")
    for _ in range(2):
        await (await it.importer("--follow")).ends(1, "SWAPDB")
        assert (await it.target("GET n"), await it.target("LLEN list")) == (b"2", 1)


async def exact_or_stopped(it):
    await it.source(*lines(INPUTS))
    for command in lines(STOPPING["all"], STOPPING.get(it.name, "")):
        importer = await it.follow()
        await it.source(command)
        await importer.ends(1, f'cannot apply "{command.split()[0]}"')
        await it.target("FLUSHALL")
    await it.follow()
    await it.source(*lines(EXACT["all"], EXACT.get(it.name, "")))
    await it.finish()


async def late_writer(it):
    await it.use_proxy()
    importer = await it.prepare()
    writer = await it.spawn("redis-cli", "-h", HOST, "-p", it.source_port, "-r", -1, "-i", 0.01, "INCR", "n")
    await until(lambda: it.target("EXISTS n"), "the writer runs")
    importer.enter()
    await importer.expect("still has writers")
    await writer.kill()
    writer = await it.spawn("redis-cli", "-h", HOST, "-p", it.source_port, "-r", -1, "-i", 0.01, "GETDEL", "n")
    await writer.expect("\n")
    importer.enter()
    await importer.expect("still has writers")
    await writer.kill()
    holding = it.proxy.hold(b"finishing")
    importer.enter()
    held = await holding
    await it.source("SET late 1", "DEL late")
    held.reply_unknown()
    await importer.ends(1, "a writer still uses the source")
    assert "start the writers" not in importer.output


async def mistakes(it):
    await it.source("ACL SETUSER default -psync")
    await (await it.importer("--follow")).ends(1, "PSYNC was refused")
    assert not await it.target("EXISTS dynamo:import")
    long_key = "k" * 100_000
    await it.source("ACL SETUSER default +psync", "DEBUG POPULATE 20", f"SET {long_key} 1")
    await (await it.importer("--follow")).ends(1, '"kkkk')
    await it.source(f"DEL {long_key}")
    await it.follow()
    right, it.source_port = it.source_port, await it.start_server()
    await (await it.importer("--follow")).ends(1, "check its address")
    it.source_port = right
    await it.replicate("INCR n")


async def long_commands(it):
    await it.use_proxy()
    importer = await it.follow()
    names = [b"cache:%d" % n for n in range(70_000)]
    holding = it.proxy.hold(b"cache:20000")
    await it.source([b"RPUSH", b"list", *names])
    assert await (await holding).deliver()
    await importer.kill()
    assert 0 < await it.target("LLEN list") < len(names)
    await it.source([b"MSETNX", *names[:20_000], *names[:2]], [b"DEL", *names[100:]])
    await it.finish()


async def large_member_of_a_group(it):
    await it.source(*([b"XADD", b"bull:q:events", b"*", b"result", bytes(150_000)] for _ in range(1000)))
    await it.finish()


async def many_expiring_fields(it):
    await it.source(*(f"HSETEX h{n % 3} EX {9000 + n} FIELDS 1 field{n} 1" for n in range(4000)))
    await it.finish()


async def differences(it):
    await write_all_types(it, 0)
    await it.finish()
    changes = ["DEL text", "SET extra 1", "INCR b", "EXPIRE a 77", "SET geo 1", "LMOVE list list LEFT RIGHT"]
    changes += ["SADD set x", "ZINCRBY z 0.1 a", "HSET h b 9", "PFADD hll d", "XAUTOCLAIM s g thief 0 0"]
    changes += ["HEXPIRE f 77 FIELDS 1 a"] * has_field_expiry(it)
    await it.target(*changes, library("one"))
    comparison = await it.importer("--compare")
    await comparison.ends(1, f" {len(changes) + 1} differences")
    for change in changes:
        assert f'"{change.split()[1]}" in database 0' in comparison.output, change


async def way_back(it):
    await write_all_types(it, 0)
    await it.source(library("one"), [b"RPUSH", b"large", *(b"%01000d" % n for n in range(2500))])
    await (await it.importer()).ends(0)
    await refused(it.target("SYNC"), "no replication stream")
    await it.target("ACL SETUSER some on >secret ~some* +@all")
    await refused(call(it.port, "AUTH some secret", "REPLCONF capa eof rdb-only 1", "SYNC"), "NOPERM")
    download = ["redis-cli", "-h", HOST, "-p", it.port, "--rdb", "back.rdb"]
    await (await it.spawn(*download)).ends(0)
    await (await it.spawn(it.dynamo, "verify", "back.rdb")).ends(0, "is intact")
    await (await it.spawn(it.dynamo, "convert", "back.rdb", "-", "--for", "redis-8")).ends(2, "name a file")
    convert = [it.dynamo, "convert", "back.rdb", "converted.rdb", "--for"]
    await (await it.spawn(*convert, "redis-4")).ends(1, "add --lossy")
    await (await it.spawn(*convert, it.name.replace("system", "redis-7.0"))).ends(0)
    for file in ["converted.rdb"] + ["back.rdb"] * (it.name != "valkey-9.1"):
        it.source_port = await it.start_server("--dbfilename", file)
        await (await it.importer("--compare")).ends(0, "no difference")
    it.cluster.stop(1, signal.SIGKILL)
    it.cluster.stop(2, signal.SIGKILL)
    await (await it.spawn(*download)).ends(1, "SYNC with master failed")


# These cases depend on the source's version.
ON_EACH_SOURCE = [
    commands,
    exact_or_stopped,
    expiry_under_lag,
    broken_link_and_failover,
    no_stand_in,
    lost_backlog,
    way_back,
]
CASES = [
    *ON_EACH_SOURCE,
    unknown_outcomes,
    crash_during_the_snapshot,
    crash_during_a_flush,
    crash_at_the_end,
    window,
    refused_commands,
    late_writer,
    mistakes,
    long_commands,
    large_member_of_a_group,
    many_expiring_fields,
    differences,
]
