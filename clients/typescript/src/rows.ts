/** The rows of one key in a sorted bucket. */

import type { Data, Document, Query } from "./encoding.js";
import { own } from "./errors.js";
import type { ReadOptions } from "./options.js";
import { type Count, type Receipt, Row } from "./values.js";

const ROWS_MAX = 1000;

export interface Bounds {
  /** The lower bound, inclusive, in both directions. */
  from?: Data;
  /** The upper bound, exclusive. */
  to?: Data;
  /** A prefix of the sort keys, instead of bounds. */
  prefix?: Data;
}

export interface RangeOptions extends Bounds, ReadOptions {
  reverse?: boolean;
  /** The maximum number of rows, at least 1. Default: all, or 100 for a single page. */
  limit?: number;
  keysOnly?: boolean;
  /** Whether the bounds and the order apply to the sort key or to the bucket's indexed value. */
  by?: "sort" | "value";
  /** Reads at most one page of a strong bucket, as it was at one instant. */
  snapshot?: boolean;
}

/** A page of a range. It can be short or empty; the range has ended only if `next` is absent. */
export interface RowPage {
  rows: Row[];
  next?: string;
  receipt: Receipt;
}

/** Sends a request for a range with further parameters. */
type Send = (query: Query) => Promise<Document>;

/** A selection of rows. Each iteration reads them page by page; the result is not a snapshot. */
export class RowRange implements AsyncIterable<Row> {
  /** @internal */
  constructor(
    private readonly send: Send,
    private readonly limit: number | undefined,
  ) {}

  async *[Symbol.asyncIterator](): AsyncGenerator<Row> {
    let [token, remaining] = [undefined as string | undefined, this.limit ?? Infinity];
    do {
      const page = await this.read(token, Math.min(remaining, ROWS_MAX));
      yield* page.rows;
      [token, remaining] = [page.next, remaining - page.rows.length];
    } while (token !== undefined && remaining > 0);
  }

  /** Reads one page of at most 1,000 rows. `token` is the `next` of the previous page. */
  page(token?: string): Promise<RowPage> {
    return this.read(token, this.limit);
  }

  /** Counts the rows, regardless of `limit`. This scans the whole range. */
  count(): Promise<Count> {
    return addPages((query) => this.send({ ...query, count: true }), "count");
  }

  private async read(page: string | undefined, limit: number | undefined): Promise<RowPage> {
    const { rows, next, receipt } = await this.send({ page, limit });
    return {
      rows: rows.map((row: Document) => new Row(row, receipt)),
      next: next ?? undefined,
      receipt,
    };
  }
}

/**
 * Counts or deletes a range, and adds up a field of the responses.
 * @internal
 */
export async function addPages(send: Send, field: "count" | "deleted"): Promise<Count> {
  let total: Count | undefined;
  for (let page: string | undefined; ;) {
    const document = await send({ page }).catch((error) => {
      if (field === "deleted" && total?.count) own(error).effect = "unknown";
      throw error;
    });
    const isWeak = total && ["eventual", "downgraded"].includes(total.receipt.guarantee);
    total = {
      count: (total?.count ?? 0) + document[field],
      receipt: isWeak ? total!.receipt : document.receipt,
    };
    if (document.next === null) return total;
    page = document.next;
  }
}
