import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";

import { startCluster } from "atoll/testing";

import { Shop } from "./shop.ts";

async function start(t: TestContext, ...args: string[]) {
  const cluster = await startCluster(...args);
  t.after(cluster.close);
  return { cluster, shop: await Shop.open(cluster.client) };
}

test("e-mail addresses are unique", async (t) => {
  const { shop } = await start(t);
  await shop.register("ann", "ann@example.com");
  await assert.rejects(shop.register("impostor", "ann@example.com"), /ann@example.com is taken/);
});

test("stock is not oversold", async (t) => {
  const { shop } = await start(t);
  await shop.restock("pen", 3);
  await Promise.all(["ann", "ben"].map((user) => shop.addToCart(user, "pen", 2)));
  await shop.checkOut("ann", "1");
  await assert.rejects(shop.checkOut("ben", "2"), /pen is sold out/);
  assert.deepEqual([(await shop.stock.get("pen")).count, await shop.cart("ann")], [1n, {}]);
});

test("a cart survives a partition", async (t) => {
  const { cluster, shop: left } = await start(t, "--nodes=3", "--allow-faults");
  const env = { PATH: process.env.PATH, ATOLL_HOME: cluster.stateDir };
  const testnet = (...args: string[]) =>
    execFileSync(process.env.ATOLL_BIN ?? "atoll", ["testnet", ...args], { env });
  const right = await Shop.open(cluster.client);
  [left.carts, right.carts] = [left.carts.with({ via: "n1" }), right.carts.with({ via: "n2" })];
  testnet("fault", "add", "isolate", "n1");
  await left.addToCart("ann", "pen", 1);
  await left.addToCart("ann", "ink", 1);
  await left.removeFromCart("ann", "ink");
  await right.addToCart("ann", "pen", 2);
  testnet("heal");
  for (
    let tries = 0;
    tries < 600 && !isDeepStrictEqual(await right.cart("ann"), { pen: 3 });
    tries++
  )
    await sleep(100);
  assert.deepEqual(await right.cart("ann"), { pen: 3 });
});
