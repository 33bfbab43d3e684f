// Use ioredis: pipelines, WATCH, a script, a scan, a blocking pop, a stream and Pub/Sub.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const Redis = require("ioredis");

async function main() {
  const [redis, other] = [0, 1].map(() => new Redis(process.env.REDIS_URL));
  const bytes = Buffer.from([0, 255, 13, 10]);
  await redis.pipeline().set("bytes", bytes).mset({ ann: 100, bob: 0 }).hset("user", { name: "Zoë" }).exec();
  assert.deepEqual(await redis.getBuffer("bytes"), bytes);
  assert.deepEqual(await redis.hgetall("user"), { name: "Zoë" });

  await redis.watch("ann");
  await other.incr("ann");
  assert.equal(await redis.multi().set("ann", 0).exec(), null);
  assert.deepEqual(await redis.multi().decr("ann").incr("bob").exec(), [[null, 100], [null, 1]]);

  const lua = "redis.call('decrby', KEYS[1], ARGV[1]); return redis.call('incrby', KEYS[2], ARGV[1])";
  redis.defineCommand("transfer", { numberOfKeys: 2, lua });
  await Promise.all(Array.from({ length: 20 }, () => redis.transfer("ann", "bob", 2)));
  assert.deepEqual(await redis.mget("ann", "bob"), ["60", "41"]);
  assert.deepEqual((await redis.scanStream({ count: 2 }).toArray()).flat().sort(), ["ann", "bob", "bytes", "user"]);

  const popping = other.brpop("jobs", 0);
  await redis.lpush("jobs", "job");
  assert.deepEqual(await popping, ["jobs", "job"]);
  const id = await redis.xadd("events", "*", "kind", "sale");
  assert.deepEqual(await redis.xrange("events", "-", "+"), [[id, ["kind", "sale"]]]);

  await other.subscribe("news");
  const [message] = await Promise.all([once(other, "message"), redis.publish("news", "hello")]);
  assert.deepEqual(message, ["news", "hello"]);
  await Promise.all([redis.quit(), other.quit()]);
  console.log("ioredis: passed");
}

main();
