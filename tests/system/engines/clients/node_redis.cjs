// The client of redis_py.py, with node-redis.
const { setTimeout } = require("node:timers/promises");
const { createSentinel } = require("redis");

const { sentinels, service, user, password, key } = JSON.parse(process.argv[2]);
const timeouts = { pingInterval: 500, socket: { connectTimeout: 1000, socketTimeout: 2000 } };
const client = createSentinel({
  name: service,
  sentinelRootNodes: sentinels.map(([host, port]) => ({ host, port })),
  nodeClientOptions: { username: user, password, ...timeouts },
  sentinelClientOptions: { ...timeouts },
});
client.on("error", (error) => console.error(error.message));

(async () => {
  await client.connect();
  for (let number = 0; ; number++) {
    await client.sAdd(key, String(number)).then(() => console.log(String(number)), console.error);
    await setTimeout(50);
  }
})();
