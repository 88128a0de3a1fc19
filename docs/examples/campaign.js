// Leads an election, works while the lease is held, and resigns.
//
// Usage: node campaign.js PROTO_DIR ELECTION CA CERT KEY HOST:PORT...
// PROTO_DIR is the folder `proto` of this repository.
'use strict';
const crypto = require('node:crypto');
const fs = require('node:fs');
const net = require('node:net');
const tls = require('node:tls');
const { setTimeout: sleep } = require('node:timers/promises');
const grpc = require('@grpc/grpc-js');
const loader = require('@grpc/proto-loader');

// The request may or may not have been applied. It is safe to resend it with the same request ID.
const AGAIN = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED];
// The steps of the clock below, in seconds.
const STEP = 0.01;

// Seconds since the machine started. The clocks of Node.js stop while the machine is suspended.
const now = () => parseFloat(fs.readFileSync('/proc/uptime', 'latin1'));
const random = () => (crypto.randomBytes(8).readBigUInt64BE() | 1n).toString();
const max = (a, b) => (a > b ? a : b);
const min = (a, b) => (a < b ? a : b);

async function waitFor(isTrue, ms) {
  for (let waited = 0; waited < ms && !isTrue(); waited += 10) await sleep(10);
}

// Connects to one coordinator, whose certificate must contain the host name or IP address in `address`.
function connect(Service, address, { ca, cert, key }) {
  const host = address.slice(0, address.lastIndexOf(':')).replace(/^\[|\]$/g, '');
  const checkServerIdentity = (_, certificate) => tls.checkServerIdentity(host, certificate);
  const credentials = grpc.credentials.createSsl(ca, key, cert, { checkServerIdentity });
  // grpc-js sends the host as the TLS server name, but Node.js refuses an IP address there. Regent ignores that name.
  const options = net.isIP(host) ? { 'grpc.ssl_target_name_override': 'regent' } : {};
  return new Service(address, credentials, options);
}

// The coordinators. Any of them accepts every call that this program makes.
class Cluster {
  constructor(protoDir, addresses, pem) {
    const definition = loader.loadSync('regent/v1/election.proto', {
      includeDirs: [protoDir], longs: String, enums: String, defaults: true,
    });
    const { ElectionService } = grpc.loadPackageDefinition(definition).regent.v1;
    this.stubs = addresses.map((address) => connect(ElectionService, address, pem));
  }

  nextNode() {
    this.stubs.push(this.stubs.shift());
  }

  // Tries the coordinators in turn until one responds.
  async call(method, request, patienceMs = 15_000) {
    const giveUp = now() + patienceMs / 1000;
    for (;;) {
      try {
        return await new Promise((done, failed) => {
          const options = { deadline: Date.now() + 2_000 };
          this.stubs[0][method](request, options, (error, answer) => (error ? failed(error) : done(answer)));
        });
      } catch (error) {
        if (!AGAIN.includes(error.code) || now() > giveUp) throw error;
      }
      this.nextNode();
      await sleep(100);
    }
  }

  // Sends one renewal. A lost response is treated as RESEND.
  renew(renewal, timeoutMs) {
    return new Promise((done) => {
      const stream = this.stubs[0].keepAlive({ deadline: Date.now() + timeoutMs });
      stream.on('data', (answer) => {
        if (answer.renewed.length > 0) done(answer.renewed[0]);
      });
      stream.on('error', () => done({ outcome: 'RESEND' }));
      stream.on('end', () => done({ outcome: 'RESEND' }));
      stream.end({ renewals: [renewal] });
    });
  }

  close() {
    this.stubs.forEach((stub) => stub.close());
  }
}

// A session that renews itself.
class Session {
  constructor(cluster) {
    this.cluster = cluster;
    [this.lane, this.serial, this.nonce] = [random(), 0, random()];
    this.granted = 0n; // The newest grant that this session knows of.
    this.confirmed = 0n; // The newest grant that an acknowledged renewal has confirmed.
    this.validUntil = 0;
    this.over = false;
  }

  async open(ttlMs) {
    this.opened = await this.write('openSession', { ttlMs, nonce: this.nonce, label: 'campaign.js' });
    const [ttl, budget] = [Number(this.opened.ttlMs) / 1000, Number(this.opened.fenceBudgetMs) / 1000];
    // The holder stops before any coordinator may give the lease to another client.
    this.length = ttl * (1 - Number(this.opened.rhoPpm) / 1e6) - budget;
    this.keepAlive();
  }

  // Every write has a new serial number, so it is applied only once, however often it is sent.
  write(method, request) {
    this.serial += 1;
    return this.cluster.call(method, { ...request, request: { client: this.lane, serial: this.serial } });
  }

  own() {
    return { session: this.opened.session, nonce: this.nonce };
  }

  async keepAlive() {
    let acked = 0;
    for (let number = 1; !this.over; number += 1) {
      const [named, sent] = [this.granted, now()]; // The lease is measured from before the request is sent.
      const renewal = { ...this.own(), number, acked, knownGrant: named.toString() };
      const renewed = await this.cluster.renew(renewal, this.length * 125);
      let pause = Number(this.opened.renewIntervalMs);
      if (renewed.outcome === 'EXTENDED') {
        const grant = BigInt(renewed.grant);
        [acked, this.validUntil] = [number, sent + this.length];
        this.confirmed = max(this.confirmed, min(named, grant));
        this.granted = max(this.granted, grant);
      } else if (['SESSION_GONE', 'NONCE_STALE'].includes(renewed.outcome)) {
        this.over = true;
      } else {
        this.cluster.nextNode();
        pause = 50;
      }
      // Confirm a new grant immediately.
      await waitFor(() => this.over || this.granted > named, pause);
    }
  }

  // Waits until this session leads the election, and returns the epoch.
  async campaign(election, value) {
    while (!this.over) {
      const { confirmed } = this;
      // There is no epoch while the session waits in the queue.
      const { epoch } = await this.write('campaign', { ...this.own(), election, value });
      const revision = BigInt(epoch ? epoch.revision : 0);
      if (revision > 0n && revision <= confirmed) return epoch;
      this.granted = max(this.granted, revision);
      await waitFor(() => this.over || this.confirmed > confirmed, 5_000);
    }
    throw new Error('the session is over');
  }

  // Whether this program may act under the epoch. Call it before every action.
  holds(epoch) {
    return !this.over && now() + STEP < this.validUntil && BigInt(epoch.revision) <= this.confirmed;
  }

  // Gives up the leadership. Stop acting as the leader before you call it.
  resign(election, epoch) {
    return this.write('resign', { ...this.own(), election, epoch });
  }

  async close() {
    this.over = true;
    await this.write('closeSession', this.own());
  }
}

async function main() {
  const [protoDir, election, ca, cert, key, ...addresses] = process.argv.slice(2);
  const pem = { ca: fs.readFileSync(ca), cert: fs.readFileSync(cert), key: fs.readFileSync(key) };
  const cluster = new Cluster(protoDir, addresses, pem);
  const session = new Session(cluster);
  await session.open(5_000);
  const epoch = await session.campaign(election, Buffer.from('campaign.js'));
  for (let step = 0; step < 10; step += 1) {
    if (!session.holds(epoch)) throw new Error('the lease is over: another client may lead now');
    // Send the epoch with every write. The receiver refuses an epoch lower than the highest it has seen.
    console.log(`step ${step} under epoch ${epoch.incarnation}.${epoch.revision}`);
    await sleep(500);
  }
  await session.resign(election, epoch);
  await session.close();
  cluster.close();
}

main().catch((error) => {
  console.error(error.message);
  process.exit(1);
});
