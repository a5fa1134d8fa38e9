/** A private one-node cluster for the tests of an application. */

import { spawn } from "node:child_process";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";

import { Atoll } from "./client.js";
import { ConfigurationError } from "./errors.js";

/** A cluster in a temporary directory. It is removed by `close`, or when this process ends. */
export interface Cluster {
  /** A client that may also manage buckets. */
  client: Atoll;
  url: string;
  token: string;
  /** The value of `ATOLL_HOME` with which commands such as `atoll testnet kill` find the cluster. */
  stateDir: string;
  /** Stops the cluster and deletes its data. */
  close(): Promise<void>;
}

/**
 * Starts an empty cluster of one node with the executable in `ATOLL_BIN`, or else `atoll`. The
 * arguments, such as `--nodes=3`, are passed to `atoll testnet up`.
 */
export async function startCluster(...args: string[]): Promise<Cluster> {
  const program = process.env.ATOLL_BIN || "atoll";
  // In its own session, the process survives signals to our group and can clean up.
  const child = spawn(program, ["testnet", "up", "--private", "-o", "json", ...args], {
    detached: true,
  });
  let reason = "";
  child.stderr.on("data", (chunk) => (reason = (reason + chunk).slice(-10_000)));
  child.on("error", (error) => (reason = `${error.message}; add atoll to PATH or set ATOLL_BIN`));
  const ended = new Promise<void>((resolve) => child.once("close", () => resolve()));
  const line = await Promise.race([
    new Promise<string>((resolve) => createInterface(child.stdout).once("line", resolve)),
    ended,
  ]);
  if (!line) throw new ConfigurationError(`the cluster did not start: ${reason}`);
  const handles = [child, ...([child.stdin, child.stdout, child.stderr] as Socket[])];
  handles.forEach((handle) => handle.unref()); // A forgotten cluster does not keep the tests alive.
  const { http: url, token, state_dir: stateDir } = JSON.parse(line);
  const client = new Atoll({ url, token });
  const close = async () => {
    client.close();
    handles.forEach((handle) => handle.ref());
    child.stdin.end();
    await ended;
  };
  return { client, url, token, stateDir, close };
}
