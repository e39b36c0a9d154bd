//! The command names that ACL rules may use.
//!
//! The list covers Redis 8.8, Valkey 9.1 and SimpleDynamo. It includes commands that are not
//! implemented here, so that existing ACL files load unchanged.

use std::{collections::BTreeSet, sync::LazyLock};

/// Commands without subcommands.
const PLAIN: &str = "\
    append arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen \
    armget armset arnext arop arring arscan arseek arset asking auth bgrewriteaof bgsave \
    bitcount bitfield bitfield_ro bitop bitpos blmove blmpop blpop brpop brpoplpush bzmpop \
    bzpopmax bzpopmin clusterscan copy dbsize debug decr decrby del delex delifeq digest discard \
    dump echo eval eval_ro evalsha evalsha_ro exec exists expire expireat expiretime failover \
    fcall fcall_ro flushall flushdb geoadd geodist geohash geopos georadius georadius_ro \
    georadiusbymember georadiusbymember_ro geosearch geosearchstore get getbit getdel getex \
    getrange getset hdel hello hexists hexpire hexpireat hexpiretime hget hgetall hgetdel hgetex \
    hincrby hincrbyfloat hkeys hlen hmget hmset hpersist hpexpire hpexpireat hpexpiretime hpttl \
    hrandfield hscan hset hsetex hsetnx hstrlen httl hvals incr incrby incrbyfloat increx info \
    keys lastsave lcs lindex linsert llen lmove lmpop lolwut lpop lpos lpush lpushx lrange lrem \
    lset ltrim mget migrate monitor move mset msetex msetnx multi persist pexpire pexpireat \
    pexpiretime pfadd pfcount pfdebug pfmerge pfselftest ping psetex psubscribe psync pttl \
    publish punsubscribe quit randomkey readonly readwrite rename renamenx replconf replicaof \
    reset restore restore-asking role rpop rpoplpush rpush rpushx sadd save scan scard sdiff \
    sdiffstore select set setbit setex setnx setrange shutdown sinter sintercard sinterstore \
    sismember slaveof smembers smismember smove sort sort_ro spop spublish srandmember srem \
    sscan ssubscribe strlen subscribe substr sunion sunionstore sunsubscribe swapdb sync time \
    touch trimslots ttl type unlink unsubscribe unwatch vadd vcard vdim vemb vgetattr vinfo \
    vismember vlinks vrandmember vrange vrem vsetattr vsim wait waitaof watch xack xackdel xadd \
    xautoclaim xcfgset xclaim xdel xdelex xidmprecord xlen xnack xpending xrange xread \
    xreadgroup xrevrange xsetid xtrim zadd zcard zcount zdiff zdiffstore zincrby zinter \
    zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange \
    zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank \
    zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion \
    zunionstore";

const CONTAINERS: &[(&str, &str)] = &[
    ("acl", "cat deluser dryrun genpass getuser help list load log save setuser users whoami"),
    (
        "client",
        "caching capa getname getredir help id import-source info kill list maint_notifications \
         no-evict no-touch pause reply setinfo setname tracking trackinginfo unblock unpause",
    ),
    (
        "cluster",
        "addslots addslotsrange bumpepoch cancelslotmigrations count-failure-reports \
         countkeysinslot delslots delslotsrange failover flushslot flushslots forget \
         getkeysinslot getslotmigrations help info keyslot links meet migrateslots migration myid \
         myshardid nodes replicas replicate reset saveconfig set-config-epoch setslot shards \
         slaves slot-stats slots syncslots",
    ),
    ("command", "count docs getkeys getkeysandflags help info list"),
    ("commandlog", "get help len reset"),
    ("config", "get help resetstat rewrite set"),
    (
        "dynamo",
        "all ask atomic call catalog delete delgroup dump exists flow help inspect last load local look \
         messages multi pages pipeline publish resume retry ring root rows snapshot status watch where",
    ),
    ("function", "delete dump flush help kill list load restore stats"),
    ("hotkeys", "get help reset start stop"),
    ("latency", "doctor graph help histogram history latest reset"),
    ("memory", "doctor help malloc-stats purge stats usage"),
    ("module", "help list load loadex unload"),
    ("object", "encoding freq help idletime refcount"),
    ("pubsub", "channels help numpat numsub shardchannels shardnumsub"),
    ("script", "debug exists flush help kill load show"),
    ("sentinel", "get-master-addr-by-name help master masters replicas sentinels slaves"),
    ("slowlog", "get help len reset"),
    ("xgroup", "create createconsumer delconsumer destroy help setid"),
    ("xinfo", "consumers groups help stream"),
];

static ALL: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let containers = CONTAINERS.iter().map(|(name, _)| *name);
    PLAIN.split_ascii_whitespace().chain(containers).collect()
});

/// Returns the subcommands of a lowercase command name. `None` if it has none or is unknown.
pub(super) fn subcommands(command: &str) -> Option<impl Iterator<Item = &'static str> + use<>> {
    let (_, names) = CONTAINERS.iter().find(|(name, _)| *name == command)?;
    Some(names.split_ascii_whitespace())
}

/// Whether a lowercase name such as `get` or `client|list` is known.
#[must_use]
pub fn is_known(name: &str) -> bool {
    match name.split_once('|') {
        None => ALL.contains(name),
        Some((command, subcommand)) => {
            subcommands(command).is_some_and(|mut known| known.any(|known| known == subcommand))
        }
    }
}
