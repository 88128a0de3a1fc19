// Records payments exactly once across failovers, with node-postgres. See docs/applications.md.
//
//   regent routes export orders --format node-postgres --database app > node-postgres.json
//   npm install && echo payment-1 | node payments.mjs node-postgres.json
//
// Each line of the input is a request ID, which is printed once its payment is committed. PGUSER and PGPASSWORD give
// the login.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";

/** @typedef {{ hosts: pg.PoolConfig[], pool?: pg.PoolConfig, shortStatementTimeoutMs?: number }} Settings */
/** @typedef {(text: string, values?: unknown[]) => Promise<pg.QueryResult>} Query */

const RETRY_FOR_MS = 30_000;
const SEARCH_FOR_MS = 10_000;
// The SQLSTATEs of a broken connection, a shutdown, and a crash, for example because of a full or failing disk.
const SERVER_FAILURE = /^(08|57P|53100|58030|XX000)/;
const RECORD_REQUEST = `
  INSERT INTO requests (id) VALUES ($1)
  ON CONFLICT (id) DO UPDATE SET attempts = requests.attempts + 1
  RETURNING attempts`;

/** The write may or may not have been committed. It is safe to repeat it with the same request ID. */
class OutcomeUnknown extends Error {}

/**
 * The pause is random and doubles up to one second, so that retrying clients do not overload the servers.
 * @param {number} earlierFailures
 * @returns {Promise<void>}
 */
function pause(earlierFailures) {
  return sleep((Math.min(100 * 2 ** earlierFailures, 1000) * (1 + Math.random())) / 2);
}

/**
 * Returns a function that runs a statement, and fails if the server does not reply within the timeout.
 * @param {pg.Pool | pg.ClientBase} target
 * @param {number | undefined} timeoutMs
 * @returns {Query}
 */
function queryWithin(target, timeoutMs) {
  return async (text, values) => {
    const config = { text, values, query_timeout: timeoutMs };
    try {
      return await target.query(config);
    } catch (cause) {
      const isRejected = cause instanceof pg.DatabaseError && !SERVER_FAILURE.test(cause.code ?? "");
      // A TypeError means that a value cannot be converted, which a retry would not change.
      if (isRejected || cause instanceof TypeError) throw cause;
      throw new OutcomeUnknown("no reply from the server", { cause });
    }
  };
}

class Database {
  /** @type {pg.Pool[]} */
  #pools;
  /** @type {Promise<pg.Pool> | undefined} */
  #primary;
  /** @type {number | undefined} */
  #shortTimeoutMs;

  /**
   * node-postgres accepts only one host, so each host gets its own pool, which refuses to connect to a standby.
   * @param {Settings} settings
   */
  constructor(settings) {
    this.#shortTimeoutMs = settings.shortStatementTimeoutMs;
    /** @param {pg.ClientBase} client */
    const onConnect = async (client) => {
      // Without a listener, the error event of a broken connection ends the process. Its query fails in any case.
      client.on("error", () => {});
      const { rows } = await queryWithin(client, this.#shortTimeoutMs)("SHOW transaction_read_only");
      if (rows[0].transaction_read_only === "on") throw new Error("the server is a standby");
    };
    this.#pools = settings.hosts.map((host) =>
      new pg.Pool({ ...settings.pool, ...host, onConnect, allowExitOnIdle: true }).on("error", () => {}),
    );
  }

  /**
   * Polls each host independently, so that a dead host does not delay the next attempt on the others.
   * @returns {Promise<pg.Pool>}
   */
  async #findPrimary() {
    let deadline = performance.now() + SEARCH_FOR_MS;
    /** @param {pg.Pool} pool */
    const poll = async (pool) => {
      let lastError;
      for (let failures = 0; performance.now() < deadline; failures++) {
        try {
          await queryWithin(pool, this.#shortTimeoutMs)("SELECT");
          deadline = 0; // Ends the polls of the other hosts.
          return pool;
        } catch (error) {
          lastError = error;
          await pause(failures);
        }
      }
      throw lastError;
    };
    return Promise.any(this.#pools.map(poll));
  }

  /**
   * Commits the work once for this request ID. A statement that gets no reply within the timeout is treated like a dead
   * host, so the timeout must be longer than the slowest statement.
   * @param {string} requestId
   * @param {(query: Query) => Promise<unknown>} work It may run several times, so it must only use the database. It
   *   must not commit or roll back.
   * @param {number} [timeoutMs]
   * @returns {Promise<void>}
   */
  async write(requestId, work, timeoutMs = this.#shortTimeoutMs) {
    const deadline = performance.now() + RETRY_FOR_MS;
    for (let failures = 0; ; failures++) {
      const primary = (this.#primary ??= this.#findPrimary());
      let isNew = false;
      /** @param {Query} query */
      const trackedWork = (query) => {
        isNew = true;
        return work(query);
      };
      try {
        return await attempt(primary, requestId, trackedWork, timeoutMs);
      } catch (error) {
        if (!(error instanceof OutcomeUnknown)) {
          if (isNew && failures === 0) throw error;
          throw new OutcomeUnknown("an earlier attempt or call may have been committed", { cause: error });
        }
        if (this.#primary === primary) this.#primary = undefined;
        if (performance.now() > deadline) throw error;
      }
      await pause(failures);
    }
  }
}

/**
 * @param {Promise<pg.Pool>} primary
 * @param {string} requestId
 * @param {(query: Query) => Promise<unknown>} work
 * @param {number | undefined} timeoutMs
 * @returns {Promise<void>}
 */
async function attempt(primary, requestId, work, timeoutMs) {
  const client = await primary
    .then((pool) => pool.connect())
    .catch((cause) => Promise.reject(new OutcomeUnknown("no connection to a primary", { cause })));
  const query = queryWithin(client, timeoutMs);
  /** @type {(string | undefined)[]} */
  const notices = [];
  /** @param {{ code?: string }} notice */
  const recordNotice = (notice) => notices.push(notice.code);
  try {
    await query("BEGIN");
    const { rows } = await query(RECORD_REQUEST, [requestId]);
    if (rows[0].attempts === 1) await work(query);
    client.on("notice", recordNotice);
    const { command } = await query("COMMIT").catch(async (error) => {
      // A crash can have any SQLSTATE, so the commit has certainly failed only if the session still responds.
      if (!(error instanceof OutcomeUnknown)) await query("SELECT");
      throw error;
    });
    client.off("notice", recordNotice);
    if (notices.includes("25P01")) throw new Error("the work ended the transaction");
    if (command === "ROLLBACK") throw new Error("the work ignored an error, which aborted the transaction");
  } catch (error) {
    // After a timeout the statement is still in progress, so the connection must be closed instead of reused.
    client.release(true);
    throw error;
  }
  client.release();
  if (notices.includes("01000")) {
    throw new OutcomeUnknown("the commit gave a warning, so it may not have waited for the standbys");
  }
}

const database = new Database(JSON.parse(readFileSync(process.argv[2], "utf8")));
for await (const requestId of createInterface({ input: process.stdin })) {
  database
    .write(requestId, (query) => query("INSERT INTO payments VALUES ($1, 100)", [requestId]))
    .then(
      () => console.log(requestId),
      (error) => console.error(`${requestId} is not confirmed:`, error),
    );
}
