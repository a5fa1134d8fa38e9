// Checks JavaScript libraries, with their default settings, against the server at $REDIS_URL.
// See testnet/system/test_redis_libraries.py for the protocol.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import KeyvRedis from "@keyv/redis";
import { RedisStore as SessionStore } from "connect-redis";
import express from "express";
import { rateLimit } from "express-rate-limit";
import session from "express-session";
import Ioredis from "ioredis";
import Keyv from "keyv";
import { RedisStore as RateLimitStore } from "rate-limit-redis";
import { RateLimiterRedis, RateLimiterRes } from "rate-limiter-flexible";
import { createClient } from "redis";
import { Semaphore } from "redis-semaphore";
import Redlock from "redlock";

const url = process.env.REDIS_URL;
const WORKERS = 3;
const CALLS = 4; // per worker

// Each function sets up a library and returns one round of its check. Some libraries report server
// errors only as events, which they pass to `fail`.
const checks = {
  async express_session(fail) {
    const client = await createClient({ url }).on("error", fail).connect();
    const store = new SessionStore({ client });
    const app = express();
    app.use(session({ store, secret: "test", resave: false, saveUninitialized: false }));
    app.get("/visit", ({ session }, response) => {
      response.json((session.visits = (session.visits ?? 0) + 1));
    });
    app.get("/peek", ({ session }, response) => response.json(session.visits ?? 0));
    app.get("/:action", ({ session, params }, response, next) => {
      session[params.action]((error) => (error ? next(error) : response.json(0)));
    });
    app.use((error, request, response, next) => fail(error));
    const origin = await listen(app);
    const browse = async (...actions) => {
      let cookie = "";
      const results = [];
      for (const action of actions) {
        const response = await fetch(`${origin}/${action}`, { headers: { cookie } });
        cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
        results.push(await response.json());
      }
      return results;
    };
    return async () => {
      const actions = ["visit", "visit", "peek", "regenerate", "visit", "destroy", "peek", "visit"];
      for (const results of await Promise.all([browse(...actions), browse(...actions)])) {
        assert.deepEqual(results, [1, 2, 2, 0, 1, 0, 0, 1]);
      }
      const sessions = await store.all();
      assert.deepEqual(sessions.map(({ visits }) => visits), [1, 1]);
      assert.ok((await client.ttl(`sess:${sessions[0].id}`)) > 0);
      await store.clear();
      assert.equal(await store.length(), 0);
    };
  },

  async keyv(fail) {
    const [users, pages] = ["users", "pages"].map((namespace) =>
      new Keyv(new KeyvRedis(url), { namespace }).on("error", fail),
    );
    return async () => {
      assert.ok((await users.set("a", { name: "ann" })) && (await pages.set("a", "page")));
      assert.deepEqual(await users.get("a"), { name: "ann" });
      await users.setMany([{ key: "b", value: 2, ttl: 1e6 }, { key: "c", value: 3 }]);
      assert.deepEqual(await users.getMany(["b", "c", "d"]), [2, 3, undefined]);
      assert.deepEqual(await users.hasMany(["b", "d"]), [true, false]);
      assert.deepEqual([await users.delete("a"), await users.delete("a")], [true, false]);
      assert.deepEqual(Object.fromEntries(await Array.fromAsync(users.iterator())), { b: 2, c: 3 });
      assert.deepEqual(await users.deleteMany(["b", "d"]), [true, false]);
      await users.clear();
      assert.deepEqual([await users.has("c"), await pages.get("a")], [false, "page"]);
      await pages.set("a", "brief", 200);
      while (await pages.store.has("a")) await sleep(100);
    };
  },

  async redlock(fail) {
    const client = new Ioredis(url).on("error", fail);
    const redlock = new Redlock([client]).on("clientError", fail);
    // The library gives up after ten attempts, which is not an error under contention.
    const acquire = (names) =>
      redlock.lock(names, 1e6).catch((error) => {
        assert.match(error.message, /^Exceeded 10 attempts/);
        return acquire(names);
      });
    return async () => {
      const both = await redlock.lock(["js:a", "js:b"], 1e6);
      await both.extend(5e6);
      assert.ok((await client.pttl("js:b")) > 1e6);
      await both.unlock();
      await client.set("js:guarded", 0);
      const numbers = await concurrently(async () => {
        const lock = await acquire("js:a");
        const number = Number(await client.get("js:guarded")) + 1;
        await client.set("js:guarded", number);
        await lock.unlock();
        return number;
      });
      assert.deepEqual(numbers.sort((a, b) => a - b), numbers.map((_, index) => index + 1));
    };
  },

  async rate_limiter_flexible(fail) {
    const clients = {
      ioredis: { storeClient: new Ioredis(url).on("error", fail) },
      redis: { storeClient: await createClient({ url }).connect(), useRedisPackage: true },
    };
    const limiters = Object.entries(clients).map(
      ([keyPrefix, client]) =>
        new RateLimiterRedis({ ...client, keyPrefix, points: 7, duration: 1000 }),
    );
    const isRejection = (result) => result instanceof RateLimiterRes || assert.fail(result);
    return async () => {
      for (const limiter of limiters) {
        const admit = () => limiter.consume("ann").then(Boolean, (result) => !isRejection(result));
        assert.equal((await limiter.penalty("ann", 3)).remainingPoints, 4);
        assert.equal((await limiter.reward("ann", 1)).remainingPoints, 5);
        assert.equal((await concurrently(admit)).filter(Boolean).length, 5);
        assert.equal((await limiter.get("ann")).consumedPoints, 2 + WORKERS * CALLS);
        await limiter.set("ann", 0, 1000);
        assert.ok(await admit());
        await limiter.block("ann", 5000);
        assert.ok(!(await admit()) && (await limiter.get("ann")).msBeforeNext > 1e6);
        assert.ok((await limiter.delete("ann")) && (await limiter.get("ann")) === null);
      }
    };
  },

  async rate_limit_redis(fail) {
    const client = await createClient({ url }).on("error", fail).connect();
    const store = new RateLimitStore({ sendCommand: (...command) => client.sendCommand(command) });
    const limiter = rateLimit({ store, windowMs: 1e6, limit: 5, keyGenerator: () => "ann" });
    const origin = await listen(express().use(limiter, (request, response) => response.end()));
    return async () => {
      const statuses = await concurrently(async () => (await fetch(origin)).status);
      assert.deepEqual(statuses.sort(), statuses.map((_, index) => (index < 5 ? 200 : 429)));
      assert.equal((await store.get("ann")).totalHits, WORKERS * CALLS);
      await store.resetKey("ann");
    };
  },

  async redis_semaphore(fail) {
    const client = new Ioredis(url).on("error", fail);
    return async () => {
      const options = { acquireAttemptsLimit: 1, lockTimeout: 1e6 };
      const results = await concurrently(async () => {
        const semaphore = new Semaphore(client, "js", 2, options);
        return (await semaphore.tryAcquire()) && semaphore;
      });
      const holders = results.filter(Boolean);
      assert.equal(holders.length, 2);
      for (const holder of holders) await holder.release();
    };
  },
};

async function concurrently(call) {
  const results = [];
  const work = async () => {
    for (let count = 0; count < CALLS; count++) results.push(await call());
  };
  await Promise.all(Array.from({ length: WORKERS }, work));
  return results;
}

async function listen(app) {
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

async function repeat(name, setUp) {
  const fail = (error) => {
    console.error(name, error);
    console.log(`failed ${name}`);
  };
  console.log(`started ${name}`);
  try {
    for (const round = await setUp(fail); ; console.log(`passed ${name}`)) await round();
  } catch (error) {
    fail(error);
  }
}

for (const [name, setUp] of Object.entries(checks)) repeat(name, setUp);
