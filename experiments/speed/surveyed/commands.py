"""The scripts that time the commands of the gateway, in the notation of `data`. Redis gets the same scripts."""

from __future__ import annotations

from typing import Final

EXCLUDED: Final = {"auth": "neither server has a password here", "quit": "it closes the connection"}
"""The commands that are not timed, with the reasons."""

_STRINGS: Final = """
GET string
MGET $keys
each GET $key
SET string $value
SET string $value EX 3600
each SET $key $value
each SET $key $value EX 3600
GETSET string $value
SETEX string 3600 $value
PSETEX string 3600000 $value
MSET $entries
GETEX string EX 3600
INCR counter
each INCR $counter
DECR counter
INCRBY counter 2
DECRBY counter 2
INCRBYFLOAT real 0.5
STRLEN string
GETRANGE string 10 50
SUBSTR string 10 50
APPEND string $item
SETRANGE string 10 $item
GETBIT string 100
SETBIT string 100 1
BITFIELD string INCRBY u8 16 1
BITFIELD_RO string GET u8 16
BITCOUNT string
BITPOS string 1
BITOP NOT result string
LCS key:0 key:1
PFCOUNT log
PFMERGE merged log
"""
_KEYS: Final = """
EXISTS string
EXISTS $keys
TOUCH $keys
TYPE hash
EXPIRE string 3600
EXPIRE hash 3600
each EXPIRE $key 3600
PEXPIRE string 3600000
EXPIREAT string 4000000000
PEXPIREAT string 4000000000000
TTL string
PTTL string
EXPIRETIME string
PEXPIRETIME string
COPY hash result REPLACE
MEMORY USAGE hash
SCAN 0 MATCH key:* COUNT 1000
KEYS key:*
DBSIZE
RANDOMKEY
"""
_COLLECTIONS: Final = """
HSET hash $member $item
HSET hash $items
each HSET hash $key $value
HMSET hash $items
HGET hash $member
each HGET hash $member
HSTRLEN hash $member
HMGET hash $members
HEXISTS hash $member
HLEN hash
HGETALL hash
HKEYS hash
HVALS hash
HRANDFIELD hash
HINCRBY hash visits 1
HINCRBYFLOAT hash real 0.5
HSCAN hash 0 COUNT 1000
LPUSH list $item
RPUSH list $item
LPUSHX list $item
RPUSHX list $item
LINSERT list BEFORE $member $item
LSET list 5 $item
LLEN list
LRANGE list 0 9
LRANGE list 0 -1
LINDEX list 5
LPOS list $member
LMOVE list list LEFT RIGHT
RPOPLPUSH list list
BLMOVE list list LEFT RIGHT 1
BRPOPLPUSH list list 1
SORT list ALPHA
SORT_RO list ALPHA
SCARD set
SISMEMBER set $member
SMISMEMBER set $members
SMEMBERS set
SRANDMEMBER set
SSCAN set 0 COUNT 1000
SUNION set set2
SINTER set set2
SDIFF set2 set
SUNIONSTORE result set set2
SINTERSTORE result set set2
SDIFFSTORE result set2 set
SINTERCARD 2 set set2
ZINCRBY zset 1 $member
ZCARD zset
ZSCORE zset $member
ZMSCORE zset $members
ZRANK zset $member
ZREVRANK zset $member
ZRANDMEMBER zset
ZRANGE zset 0 -1 WITHSCORES
ZREVRANGE zset 0 9 WITHSCORES
ZRANGEBYSCORE zset -inf +inf
ZREVRANGEBYSCORE zset +inf -inf
ZRANGEBYLEX zset - +
ZREVRANGEBYLEX zset + -
ZRANGESTORE result zset 0 -1
ZCOUNT zset -inf +inf
ZLEXCOUNT zset - +
ZSCAN zset 0 COUNT 1000
ZUNION 2 zset zset2
ZINTER 2 zset zset2
ZDIFF 2 zset zset2
ZINTERCARD 2 zset zset2
ZUNIONSTORE result 2 zset zset2
ZINTERSTORE result 2 zset zset2
ZDIFFSTORE result 2 zset zset2
"""
_STREAMS: Final = """
XADD stream * value $item
XADD stream MAXLEN ~ $size * value $item
XSETID stream 5-0
XLEN stream
XRANGE stream - +
XREVRANGE stream + - COUNT 1
XREAD STREAMS stream 0
XGROUP CREATE stream others 0; XGROUP DESTROY stream others
XGROUP SETID stream workers 0
XGROUP CREATECONSUMER stream workers other; XGROUP DELCONSUMER stream workers other
XGROUP HELP
XPENDING pending workers
XPENDING pending workers - + $size
XCLAIM pending workers other 0 $ids
XAUTOCLAIM pending workers other 0 0 COUNT $size
XINFO GROUPS pending
XINFO CONSUMERS pending workers
XINFO STREAM pending
XINFO HELP
"""
_TRANSACTIONS: Final = """
MULTI; INCR counter; EXPIRE counter 3600; EXEC
MULTI; each SET $key $value; EXEC
MULTI; DISCARD
WATCH string; GET string; MULTI; SET string $value; EXEC
WATCH $keys; UNWATCH
EVAL $writing_lua $size $keys $item
EVAL_RO $lua $size $keys
SCRIPT LOAD $lua
EVALSHA $sha $size $keys
EVALSHA_RO $sha $size $keys
SCRIPT EXISTS $sha
SCRIPT FLUSH
"""
_SERVER: Final = """
SUBSCRIBE channel; UNSUBSCRIBE channel
PSUBSCRIBE channel*; PUNSUBSCRIBE channel*
SSUBSCRIBE channel; SUNSUBSCRIBE channel
PUBLISH channel $value
SPUBLISH channel $value
PUBSUB CHANNELS
PUBSUB SHARDCHANNELS
PUBSUB NUMSUB channel
PUBSUB SHARDNUMSUB channel
PUBSUB NUMPAT
PING
ECHO $value
SELECT 0
HELLO 2
RESET
CLIENT ID
CLIENT GETNAME
CLIENT SETNAME survey
CLIENT SETINFO LIB-NAME survey
CLIENT INFO
CLIENT LIST
ACL WHOAMI
INFO
TIME
ROLE
WAIT 0 0
CONFIG GET maxmemory
COMMAND
COMMAND INFO GET
COMMAND DOCS GET
COMMAND GETKEYS GET name
COMMAND COUNT
COMMAND LIST
"""
_CONSUMING: Final = """
SETNX new $value
SET new $value NX PX 3600000
MSETNX new $value
GETDEL string
PFADD new $members
PFADD log visitor
DEL string
DEL $keys
DEL hash
UNLINK $keys
PERSIST string
RENAME string result
RENAME hash result
RENAMENX string new
HSETNX hash other $item
HDEL hash $member
HDEL hash $members
RPUSH new $values
LREM list 1 $member
LTRIM list 1 -1
LPOP list
RPOP list $size
LMPOP 1 list LEFT COUNT $size
BLPOP list 1
BRPOP list 1
BLMPOP 1 1 list LEFT COUNT $size
SADD set other
SADD new $members
SREM set $members
SPOP set
SMOVE set new $member
ZADD zset 1 other
ZADD new $scored
ZREM zset $member
ZREM zset $members
ZPOPMIN zset
ZPOPMAX zset $size
ZMPOP 1 zset MIN COUNT $size
BZPOPMIN zset 1
BZPOPMAX zset 1
BZMPOP 1 1 zset MIN COUNT $size
ZREMRANGEBYRANK zset 1 -1
ZREMRANGEBYSCORE zset 1 +inf
ZREMRANGEBYLEX zset - +
each XADD new * value $item
XTRIM stream MAXLEN 1
XDEL stream $ids
XREADGROUP GROUP workers worker COUNT $size STREAMS stream >
XACK pending workers $ids
MSET $entries; FLUSHDB
MSET $entries; FLUSHALL
"""

REPEATABLE: Final = [
    script
    for group in (_STRINGS, _KEYS, _COLLECTIONS, _STREAMS, _TRANSACTIONS, _SERVER)
    for script in group.strip().splitlines()
]
"""The scripts that do the same work when they are repeated."""
CONSUMING: Final = _CONSUMING.strip().splitlines()
"""The scripts whose data must be stored again before each run."""
