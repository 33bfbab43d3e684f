"""A request for each command of the gateway that reads keys, and the data for these requests."""

_FILLING = (
    "set string# 1",
    "hset hash# f 1",
    "rpush list# 1",
    "sadd set# m",
    "zadd zset# 1 m",
    "xadd stream# 1-1 f 1",
    "xgroup create stream# g 0",
    "pfadd log# m",
)
_READS = """
    get string#; mget string# string@; strlen string#; getrange string# 0 1; substr string# 0 1; getbit string# 0;
    bitfield_ro string# get u8 0; bitcount string#; bitpos string# 1; lcs string# string@;
    exists string# hash@; touch string# hash@; type hash#; ttl string#; pttl hash#; expiretime string#;
    pexpiretime hash#; memory usage hash#;
    hget hash# f; hstrlen hash# f; hmget hash# f g; hexists hash# f; hlen hash#; hgetall hash#; hkeys hash#;
    hvals hash#; hrandfield hash#; hscan hash# 0;
    llen list#; lrange list# 0 -1; lindex list# 0; lpos list# 1; sort_ro list# by string* get string*;
    scard set#; sismember set# m; smismember set# m n; smembers set#; srandmember set#; sscan set# 0;
    sunion set# set@; sinter set# set@; sdiff set# set@; sintercard 2 set# set@;
    zunion 2 zset# zset@; zinter 2 zset# zset@; zdiff 2 zset# zset@; zintercard 2 zset# zset@; zcard zset#;
    zscore zset# m; zmscore zset# m n; zrank zset# m; zrevrank zset# m; zrandmember zset#; zrange zset# 0 -1;
    zrevrange zset# 0 -1; zrangebyscore zset# 0 1; zrevrangebyscore zset# 1 0; zrangebylex zset# - +;
    zrevrangebylex zset# + -; zcount zset# 0 1; zlexcount zset# - +; zscan zset# 0;
    xread streams stream# stream@ 0 0; xpending stream# g; xinfo groups stream#; xinfo consumers stream# g;
    xinfo stream stream#; xlen stream#; xrange stream# - +; xrevrange stream# + -;
    pfcount log# log@; scan 0; keys string#; dbsize; randomkey;
    getex string#; bitfield string# get u8 0; sort list#
"""
"""# and @ stand for the numbers of two keys. The commands in the last line write only with other arguments."""
READS = [text.strip() for text in _READS.split(";")]
FILLING = [text.replace("#", str(number)) for number in (0, 2, 4, 6) for text in _FILLING]
PRESENT = 0, 2, 4
MISSING = 1, 3, 5


def for_keys(request, numbers):
    """Return a copy of a request for each of these numbers. Its second key, if it has one, exists."""
    return [request.replace("#", str(number)).replace("@", "6") for number in numbers]
