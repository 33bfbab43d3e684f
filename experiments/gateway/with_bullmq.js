// Use BullMQ: results, priorities, a retry, a delay, a failure, progress and a flow.
const assert = require("node:assert/strict");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");

require("node:events").defaultMaxListeners = 100; // each wait for a job adds one
const { hostname, port } = new URL(process.env.REDIS_URL);
const options = { connection: { host: hostname, port: Number(port) } };
const handlers = {
  double: async (job) => (await job.updateProgress(50), 2 * job.data),
  flaky: async (job) => (job.attemptsMade < 2 ? Promise.reject(new Error("not yet")) : job.attemptsMade),
  sum: async (job) => Object.values(await job.getChildrenValues()).reduce((total, value) => total + value),
};

async function main() {
  const queue = new Queue("jobs", options);
  const events = new QueueEvents("jobs", { ...options, lastEventId: "0-0" });
  const flows = new FlowProducer(options);
  const resultOf = (job) => job.waitUntilFinished(events, 30_000);
  const numbers = Array.from({ length: 20 }, (_, index) => index + 1);

  const doubled = await queue.addBulk(numbers.map((data) => ({ name: "double", data, opts: { priority: data % 3 } })));
  const worker = new Worker("jobs", (job) => handlers[job.name](job), { ...options, concurrency: 4 });
  for (const emitter of [queue, events, worker]) emitter.on("error", assert.ifError);
  assert.deepEqual(await Promise.all(doubled.map(resultOf)), numbers.map((number) => 2 * number));
  assert.equal((await queue.getJob(doubled[0].id)).progress, 50);

  assert.equal(await resultOf(await queue.add("flaky", {}, { attempts: 3, backoff: 50 })), 2);
  assert.equal(await resultOf(await queue.add("double", 4, { delay: 300 })), 8);
  await assert.rejects(resultOf(await queue.add("flaky", {})), /not yet/);
  const children = [1, 2].map((data) => ({ name: "double", queueName: "jobs", data }));
  assert.equal(await resultOf((await flows.add({ name: "sum", queueName: "jobs", children })).job), 6);
  assert.deepEqual(await queue.getJobCounts("completed", "failed", "active"), { completed: 25, failed: 1, active: 0 });

  await worker.close();
  await queue.obliterate();
  await Promise.all([queue, events, flows].map((closable) => closable.close()));
  console.log("BullMQ: passed");
}

main();
