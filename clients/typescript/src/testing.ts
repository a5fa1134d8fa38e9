/** A private cluster for the tests of an application, and the faults that it can have. */

import { execFile, spawn } from "node:child_process";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";

import { Atoll } from "./client.js";
import { type Data, durationText, toBytes } from "./encoding.js";
import { ConfigurationError } from "./errors.js";

/** A command has failed. It is no `AtollError`, which the tested application might catch. */
export class CommandError extends Error {
  override name = "CommandError";
}

/** The name and the URLs of a gateway. `redis` needs the argument `--redis`. */
export interface Gateway {
  gateway: string;
  http: string;
  redis?: string;
}

/**
 * The faults of a cluster. The functions reject with `CommandError` if they fail. A target is a
 * node such as `n2`, a gateway such as `g1`, a datacenter, or any other selector of
 * `atoll testnet`. Network faults need the argument `--allow-faults`.
 */
export interface Faults {
  /** Crashes nodes or gateways with SIGKILL. */
  kill(...targets: string[]): Promise<void>;
  /** Starts nodes or gateways with their data, and waits until they are ready. */
  start(...targets: string[]): Promise<void>;
  /** Freezes nodes or gateways. Their connections stay open. */
  pause(...targets: string[]): Promise<void>;
  /** Resumes paused nodes or gateways. */
  resume(...targets: string[]): Promise<void>;
  /** Cuts nodes or a datacenter off from all other nodes, in place of any earlier cut. */
  isolate(...nodes: string[]): Promise<void>;
  /** Delays the traffic between these nodes and the others in each direction. */
  slow(nodes: string, delayMs: number): Promise<void>;
  /** Removes all injected faults. Killed and paused processes remain so. */
  heal(): Promise<void>;
  /** Waits until all replicas have every earlier write, for up to three minutes. */
  waitForConvergence(): Promise<void>;
  /** Makes reads of the key with R = 1 miss all later writes, until `heal`. */
  staleRead(bucket: string, key: Data): Promise<void>;
  /** Replaces the value of a register with two or more concurrent values. */
  siblings(bucket: string, key: Data, ...values: Data[]): Promise<void>;
  /** Runs any `atoll testnet` command on this cluster, and returns its output. */
  testnet(...args: string[]): Promise<string>;
}

/** A cluster in a temporary directory. It is removed by `close`, or when this process ends. */
export interface Cluster extends Faults {
  /** A client that may also manage buckets. It fails over from the first gateway to the others. */
  client: Atoll;
  /** The URL of the first gateway. */
  url: string;
  gateways: Gateway[];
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
  const started = JSON.parse(line);
  const { http: url, token, state_dir: stateDir } = started;
  const gateways: Gateway[] = started.gateways;
  const client = new Atoll({ url: gateways.map(({ http }) => http), token });
  const close = async () => {
    client.close();
    handles.forEach((handle) => handle.ref());
    child.stdin.end();
    await ended;
  };
  return { client, url, gateways, token, stateDir, close, ...faults(program, stateDir) };
}

function faults(program: string, stateDir: string): Faults {
  const env = { ...process.env, ATOLL_HOME: stateDir, ATOLL_TESTNET: "dev" };
  const testnet = (...args: string[]) =>
    new Promise<string>((resolve, reject) => {
      execFile(program, ["testnet", ...args], { env }, (cause, stdout, stderr) => {
        if (!cause) return resolve(stdout);
        const reason = stderr.trim() || cause.message;
        reject(new CommandError(`\`atoll testnet ${args.join(" ")}\` has failed: ${reason}`));
      });
    });
  const run = async (...args: string[]) => {
    await testnet(...args);
  };
  const keyFault = (fault: string, bucket: string, data: Data[]) =>
    run("fault", "add", `--bucket=${bucket}`, fault, ...data.map(escaped));
  return {
    kill: (...targets) => run("kill", ...targets),
    start: (...targets) => run("start", ...targets),
    pause: (...targets) => run("pause", ...targets),
    resume: (...targets) => run("resume", ...targets),
    isolate: (...nodes) => run("fault", "add", "isolate", nodes.join(",")),
    slow: async (nodes, delayMs) => run("fault", "add", "slow", nodes, durationText(delayMs)),
    heal: () => run("heal", "--all"),
    waitForConvergence: () => run("status", "--wait"),
    staleRead: async (bucket, key) => keyFault("stale-read", bucket, [key]),
    siblings: async (bucket, key, ...values) => keyFault("siblings", bucket, [key, ...values]),
    testnet,
  };
}

/** Returns the form in which a command accepts any bytes. A word stays readable. */
function escaped(data: Data): string {
  const text = toBytes(data).toString("latin1");
  if (/^\w+$/.test(text)) return text;
  return "%%" + toBytes(data).toString("hex").replaceAll(/../g, "%$&");
}
