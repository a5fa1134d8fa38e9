/**
 * A shop with unique e-mail addresses, stock that cannot be oversold, and carts that survive a
 * network partition. It needs a token that may manage buckets.
 */

import { type Atoll, type Bucket, ConditionFailedError, type Reading, text } from "atoll";

/** The request contradicts the shop's rules. Nothing was changed. */
export class Refused extends Error {}

export class Shop {
  readonly users: Bucket;
  readonly stock: Bucket;
  readonly orders: Bucket;
  carts: Bucket;

  constructor(users: Bucket, stock: Bucket, orders: Bucket, carts: Bucket) {
    this.users = users;
    this.stock = stock;
    this.orders = orders;
    this.carts = carts;
  }

  static async open(atoll: Atoll): Promise<Shop> {
    await atoll.createBucket("emails", { kind: "strong" });
    return new Shop(
      await atoll.createBucket("users", { kind: "strong" }),
      await atoll.createBucket("stock", { kind: "strong" }),
      await atoll.createBucket("orders", { kind: "strong", sorted: true }),
      // Any one replica serves a cart. Its counters merge when a partition heals.
      (await atoll.createBucket("carts", { kind: "map" })).with({ r: 1, w: 1 }),
    );
  }

  async register(user: string, email: string): Promise<void> {
    try {
      await this.users.transact([
        { key: user, put: email, ifAbsent: true },
        { bucket: "emails", key: email, put: user, ifAbsent: true },
      ]);
    } catch (error) {
      throw error instanceof ConditionFailedError
        ? new Refused(`${error.entry?.key} is taken`)
        : error;
    }
  }

  async restock(item: string, quantity: number): Promise<void> {
    await this.stock.increment(item, quantity);
  }

  async addToCart(user: string, item: string, quantity: number): Promise<void> {
    await this.carts.update(user, [{ field: item, increment: quantity }]);
  }

  async removeFromCart(user: string, item: string): Promise<void> {
    // With the context of a read, a removal needs no other replica.
    const previous = await this.carts.get(user);
    await this.carts.update(user, [{ field: item, drop: "counter" }], { previous });
  }

  async cart(user: string): Promise<Record<string, number>> {
    return itemsOf(await this.carts.get(user));
  }

  /** Stores the order and takes its items from the stock, or does neither. */
  async checkOut(user: string, order: string): Promise<void> {
    const cart = await this.carts.get(user, { r: "quorum", strict: true });
    if (cart.fields.length === 0) throw new Refused("the cart is empty");
    try {
      await this.orders.transact([
        { key: user, sort: order, put: JSON.stringify(itemsOf(cart)), ifAbsent: true },
        ...cart.fields.map(({ name, count }) => ({
          bucket: "stock",
          key: name,
          increment: -count,
          ifAtLeast: count,
        })),
      ]);
    } catch (error) {
      if (!(error instanceof ConditionFailedError)) throw error;
      const { entry } = error;
      throw new Refused(
        entry?.bucket === "stock" ? `${entry.key} is sold out` : `order ${order} exists`,
      );
    }
    const ordered = cart.fields.map(({ name }) => ({ field: name, drop: "counter" as const }));
    await this.carts.update(user, ordered, { previous: cart, w: "quorum" });
  }
}

function itemsOf(cart: Reading): Record<string, number> {
  return Object.fromEntries(cart.fields.map(({ name, count }) => [text(name), Number(count)]));
}
