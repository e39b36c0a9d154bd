"""The templates of random commands.

Semicolons and line ends separate templates. `[a b]` is optional, `a|b` is a choice, a comma joins the words of one
choice, and a lowercase name is drawn from KEYS or POOLS.

No reply may depend on chance or timing. Expiries are therefore past or more than a day away, GT and LT get only
absolute times, stream ids are explicit, and commands such as SPOP take all elements or none.
"""

import re


def templates(text: str) -> list[str]:
    return [template.strip() for template in re.split(r"[;\n]", text) if template.strip()]


# The prefix of each type's keys. The name `key` draws a key of any type.
KEYS = {"string": "s", "counter": "n", "hash": "h", "list": "l", "set": "t", "zset": "z", "stream": "x"}

POOLS = {
    "value": "a b hello 0 10 -7 1.5 é\0\r\n ",
    "member": "a b c d 1 2 10 é\0 ",
    "integer": "0 1 -1 5 100 -300",
    "index": "0 0 1 2 5 -1 -1 -2 -100 100",
    "count": "0 1 1 2 3 10",
    "offset": "0 1 7 8 30 100 4095 4096",
    "float": "0 1 -2 0.5 2.25 1e3",
    "score": "0 1 1 2 -3 0.1 2.5 inf -inf",
    "min": "-inf -inf 0 (1 1 2",
    "max": "+inf +inf 1 (2 3",
    "lex": "- + [a (a [c (d",
    "id": "0 1-1 2-0 2-1 3 5-5 9-0",
    "group": "g1 g1 g1 g2",
    "consumer": "c1 c2",
    "width": "u1 u8 i8 i5 u16 i32 u63 i64",
    "seconds": "100000 200000 900000",
    "millis": "100000000 300000000",
    "at": "8000000000 8100000000 8200000000",
    "atmillis": "8000000000000 8100000000123",
    "pattern": "* * s* ?1 [a-h]* *[^1]",
    "channel": "news nobody",
    "db": "0 0 1 15 16",
    "place": "13.361389,38.115556 15.087269,37.502669 12.5,41.9",
}

INTEGER_EDGES = "9223372036854775807 -9223372036854775808 9223372036854775808 4294967296 -0 +1 01 1.0 "
EDGES = {
    "value": INTEGER_EDGES,
    "integer": INTEGER_EDGES,
    "index": "9223372036854775807 -9223372036854775807 2147483648 -2147483649 1.0 ",
    "count": "-1 2147483648 9223372036854775808 ",
    "offset": "-1 9223372036854775808",
    "float": "inf nan -0 .5 5. +1 1e ",
    "score": "nan 1e308 -1e308 1e-7 1e17 9007199254740993 1e400 +inf ",
    "min": "(-inf (inf nan",
    "id": "0-0 18446744073709551615-18446744073709551615 18446744073709551616 1-",
    "width": "u64 i65 i0",
    "seconds": "0 -1 9223372036854775807 1.5",
}

TYPES = {
    "string": templates("""
        SET string value; SET string value [NX|XX] [GET] [EX,seconds|PX,millis|EXAT,at|PXAT,atmillis|KEEPTTL]
        GET string; SETNX string value; SETEX string seconds value; PSETEX string millis value; GETSET string value
        GETDEL string; GETEX string [EX,seconds|PXAT,atmillis|PERSIST]; MGET string key [string]
        MSET|MSETNX string value [string value]; APPEND string value; STRLEN string; SETRANGE string offset value
        GETRANGE|SUBSTR string index index; SETBIT string offset 0|1; GETBIT string offset
        BITCOUNT string [index,index|index,index,BIT]; BITPOS string 0|1 [index|index,index|index,index,BIT]
        BITOP AND|OR|XOR|NOT string string [string]; BITFIELD_RO string GET width offset
        BITFIELD string [OVERFLOW WRAP|SAT|FAIL] SET|INCRBY width offset|#1 integer [GET width offset]
    """),
    "counter": templates("""
        SET counter integer; INCR|DECR|GET counter; INCRBY|DECRBY counter integer; INCRBYFLOAT counter float
    """),
    "hash": templates("""
        HSET hash member value member value; HSET|HMSET|HSETNX hash member value; HGET|HSTRLEN|HEXISTS hash member
        HMGET|HDEL hash member [member]; HGETALL|HKEYS|HVALS|HLEN hash; HINCRBY hash member integer
        HINCRBYFLOAT hash member float; HRANDFIELD hash 0|1000; HSCAN hash 0 COUNT 10000 [MATCH pattern]
    """),
    # LSET gets no extreme index, because Redis truncates it to 32 bits in short lists. BY nosort has its own key,
    # because it would expose the unspecified order of a set.
    "list": templates("""
        RPUSH list member member member; LPUSH|RPUSH|LPUSHX|RPUSHX list member [member]; LPOP|RPOP list [count]
        LLEN list; LINDEX list index; LSET list 0|1|-1|-3|100 member; LINSERT list BEFORE|AFTER member member
        LRANGE|LTRIM list index index; LPOS list member [RANK index] [COUNT count] [MAXLEN count]
        LREM list index member; LMOVE list list LEFT|RIGHT LEFT|RIGHT; RPOPLPUSH list list
        LMPOP 2 list list LEFT|RIGHT [COUNT count]; SORT list ALPHA [DESC] [LIMIT 0|1 2|-1] [STORE list]
        RPUSH queue member member; SORT_RO queue BY nosort [GET #] [GET s*|h*->a]
    """),
    "set": templates("""
        SADD set member member member; SADD|SREM|SMISMEMBER set member [member]; SMOVE set set member
        SISMEMBER set member; SCARD|SMEMBERS set; SPOP|SRANDMEMBER set 0|1000; SINTER|SUNION|SDIFF set [set]
        SINTERSTORE|SUNIONSTORE|SDIFFSTORE set set [set]; SINTERCARD 2 set set [LIMIT count]
        SSCAN set 0 COUNT 10000 [MATCH pattern]
    """),
    "zset": templates("""
        ZADD zset score member score member; ZADD zset [NX|XX] [GT|LT] [CH] [INCR] score member; ZCARD zset
        ZINCRBY zset score member; ZREM|ZMSCORE zset member [member]; ZSCORE zset member
        ZRANK|ZREVRANK zset member [WITHSCORE]; ZCOUNT|ZREMRANGEBYSCORE zset min max; ZREMRANGEBYRANK zset index index
        ZRANGE|ZREVRANGE zset index index [WITHSCORES]; ZRANGE zset max min BYSCORE REV [LIMIT count count]
        ZRANGEBYSCORE zset min max [WITHSCORES] [LIMIT count count]; ZRANGESTORE zset zset index index [REV]
        ZPOPMIN|ZPOPMAX zset [count]; ZMPOP 2 zset zset MIN|MAX [COUNT count]; ZRANDMEMBER zset 0|1000
        ZUNION|ZINTER 2 zset zset|set [WEIGHTS score score] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]
        ZUNIONSTORE|ZINTERSTORE zset 2 zset zset|set [WEIGHTS score score]; ZDIFF 2 zset zset [WITHSCORES]
        ZDIFFSTORE zset 2 zset zset; ZINTERCARD 2 zset zset [LIMIT count]
        ZADD names 0 member 0 member; ZRANGEBYLEX|ZREVRANGEBYLEX|ZLEXCOUNT|ZREMRANGEBYLEX names lex lex
    """),
    "stream": templates("""
        XADD stream 2-* member value; XADD stream [NOMKSTREAM] [MAXLEN,count|MINID,id] id|9-* member value
        XLEN stream; XRANGE stream -|id|(2-0 +|id [COUNT count]; XREVRANGE stream +|id -|id; XDEL stream id [id]
        XREAD [COUNT count] STREAMS stream,id|stream,stream,id,id; XTRIM stream MAXLEN,count|MINID,id; XSETID stream id
        XGROUP CREATE stream g1 0 MKSTREAM; XGROUP CREATE|SETID stream group id|$ [ENTRIESREAD count]
        XGROUP DESTROY stream group; XGROUP CREATECONSUMER|DELCONSUMER stream group consumer; XACK stream group id
        XREADGROUP GROUP group consumer [COUNT count] [NOACK] STREAMS stream >|>|id; XPENDING stream group
        XCLAIM stream group consumer 0 id [FORCE] [JUSTID]; XAUTOCLAIM stream group consumer 0 id [JUSTID]
        XINFO GROUPS stream
    """),
    # These keys are apart from the others: string commands would expose the encoding of a HyperLogLog, and LCS takes
    # quadratic time.
    "other": templates("""
        GEOADD geo [NX|XX] [CH] place member; GEOPOS|GEOHASH geo member; GEODIST geo member member [km|mi]
        GEOSEARCH geo FROMLONLAT 15 37 BYRADIUS,200|BYBOX,400,400 km [WITHDIST] [WITHHASH]
        GEOSEARCHSTORE near geo FROMLONLAT 15 37 BYRADIUS 100|900 km
        PFADD hll1|hll2 [member member]; PFCOUNT|PFMERGE hll1|hll2 [hll1|hll2|list]
        MSET text1 ohmytext|abc text2 mynewtext|cab; LCS text1 text2 [LEN|IDX|IDX,WITHMATCHLEN]
    """),
}

GENERIC = templates("""
    DEL|UNLINK key [key]; EXISTS|TOUCH key [key key]; TYPE key; RENAME|RENAMENX key key; COPY key key [REPLACE]
    EXPIRE key seconds [NX|XX]; PEXPIRE key millis|-1; EXPIREAT key at|1 [NX|XX|GT|LT]; PEXPIREAT key atmillis [GT|LT]
    TTL|PTTL|EXPIRETIME|PEXPIRETIME key; PERSIST key
""")
DATABASES = templates("SELECT db; MOVE key db; COPY key key DB db [REPLACE]")
BLOCKING = templates("""
    BLPOP|BRPOP list [list] 0.01; BLMOVE list list LEFT RIGHT 0.01; BZPOPMIN|BZPOPMAX zset [zset] 0.01
    BLMPOP 0.01 2 list list LEFT; BZMPOP 0.01 1 zset MAX
""")
SERVER_IN_SCRIPTS = templates("""
    KEYS pattern; DBSIZE; SCAN 0 COUNT 10000 [MATCH pattern]; PUBLISH channel a; PUBSUB NUMSUB channel; PING; ECHO a
""")
SERVER = SERVER_IN_SCRIPTS + templates("""
    FLUSHDB; CLIENT SETNAME c1|c2; CLIENT GETNAME; CONFIG GET databases|slowlog-max-len; UNWATCH
""")
FIELD_EXPIRY = templates("""
    HSET hash member value member value; HEXPIRE hash seconds [NX|XX] FIELDS 2 member member
    HPEXPIRE hash millis FIELDS 1 member; HEXPIREAT hash at|1 [NX|XX|GT|LT] FIELDS 1 member
    HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST|HGETDEL hash FIELDS 2 member member
    HGETEX hash [EX,seconds|PXAT,atmillis|PERSIST] FIELDS 1 member
    HSETEX hash [FNX|FXX] [EX,seconds|EXAT,at|KEEPTTL] FIELDS 2 member value member value
""")
CONDITIONAL = templates("""
    SET string value IFEQ|IFNE value [GET] [EX,seconds|KEEPTTL]; DELEX string [IFEQ|IFNE value]
    MSETEX 1,string,value|2,string,value,string,value [NX|XX] [EX,seconds|PXAT,atmillis|KEEPTTL]
""")
# Commands on which both versions of Redis agree, for the cases that only Redis 8 can run.
COMMON = templates("""
    SET|APPEND string value; GET string; MGET string string; HGETALL|HLEN hash; HDEL|HGET hash member
    HINCRBY hash member integer; RPUSH list member
""")
# Commands between WATCH and MULTI. None of them rewrites a collection with its old contents.
WHILE_WATCHING = templates("""
    SET key value [NX]; DEL key; RPUSH key member; SADD|SREM|HDEL|ZREM key member; INCR|GET|TYPE|PERSIST|LPOP key
""")
