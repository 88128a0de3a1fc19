// The client of redis_py.py, with ioredis.
const { setTimeout } = require("node:timers/promises");
const Redis = require("ioredis");

const { sentinels, service, user, password, key } = JSON.parse(process.argv[2]);
const timeouts = { connectTimeout: 1000, sentinelCommandTimeout: 1000, disconnectTimeout: 100, failoverDetector: true };
const client = new Redis({
  sentinels: sentinels.map(([host, port]) => ({ host, port })),
  name: service,
  username: user,
  password,
  ...timeouts,
});
client.on("error", (error) => console.error(error.message));

(async () => {
  for (let number = 0; ; number++) {
    await client.sadd(key, number).then(() => console.log(String(number)), console.error);
    await setTimeout(50);
  }
})();
