// The explanatory text of the Explore page.
//
// The result of a request is described as `{ outcome, title, details }`, where `outcome` is `ok`,
// `stale`, `siblings` or `error` and `details` is a list of paragraphs.

import { CLIENT } from "./animation.js";
import { capitalize, formatCount, formatList, formatMs } from "./format.js";
import { nodesRead, nodesWritten, valuesText } from "./replicas.js";
import { siblingNumber } from "./vector-clock.js";

const isOrAre = (items) => (items.length > 1 ? "are" : "is");

/** States whether a read with these settings returns the latest acknowledged write. */
export function describeGuarantee({ n, r, w, datacenter, bound }, consistency) {
  const warn = (answer, reason) => ({ answer, severity: "warning", reason });
  if (bound !== "none") {
    return warn("Not always.", `One replica may answer with a result that is up to ${bound} old.`);
  }
  if (datacenter) {
    const levels = `A write waits for ${w} and a read for ${r}.`;
    if (consistency === "strict") return { answer: "Always.", severity: "ok", reason: levels };
    return warn(consistency === "eventual" ? "Not always." : `Only within ${datacenter}.`, levels);
  }
  const quorums = `A write waits for ${w} of ${formatCount(n, "replica")} and a read for ${r}.`;
  if (consistency !== "eventual") {
    return {
      answer: "Always.",
      severity: "ok",
      reason: `${quorums} The two quorums always overlap.`,
    };
  }
  if (r + w <= n) {
    return {
      answer: "Not always.",
      severity: "warning",
      reason: `${quorums} The two quorums may not overlap.`,
    };
  }
  return {
    answer: "Almost always.",
    severity: "ok",
    reason: `${quorums} The two quorums overlap unless a fallback substitutes for an owner.`,
  };
}

/** Returns the captions of an animation as `{ start, text }`, in playback order. */
export function buildCaptions(animation, { key, hints }) {
  const { isWrite, writtenValue, readText, entryNode, coordinator, quorum, messages } = animation;
  const captions = [];
  const add = (start, text) => captions.push({ start, text });
  const firstStart = (sent) => Math.min(...sent.map(({ start }) => start));
  const recipients = (sent) => formatList(sent.map(({ to }) => to).sort());

  const request = isWrite ? `a write of “${writtenValue}”` : `a read of ${key}`;
  add(0, `The client sends ${request} to ${entryNode}.`);
  if (entryNode !== coordinator) {
    add(
      firstStart(messages.filter(({ from }) => from === entryNode)),
      `${entryNode} does not own ${key} and forwards the request to ${coordinator}.`,
    );
  }
  const requestKind = isWrite ? "value" : "query";
  const requests = messages.filter(
    ({ from, to, kind }) => from === coordinator && to !== CLIENT && kind === requestKind,
  );
  if (requests.length) {
    const action = isWrite ? "replicates the write to" : "queries";
    add(firstStart(requests), `${coordinator} ${action} ${recipients(requests)}.`);
  }
  const forwarded = messages.filter(({ cause }) => cause);
  for (const [relay, sent] of Map.groupBy(forwarded, ({ from }) => from)) {
    add(firstStart(sent), `${relay} forwards the write to ${recipients(sent)} in its datacenter.`);
  }
  animation.acks.slice(0, quorum).forEach(({ node, time }, index) => {
    const owner = hints.get(node)?.owner;
    const writeAction = owner ? `stores a hint for ${owner}` : "stores the write";
    const readAction = node === coordinator ? "reads its local replica" : "responds";
    add(time, `${node} ${isWrite ? writeAction : readAction} (${index + 1} of ${quorum}).`);
  });
  const latency = formatMs(animation.latencyMicros / 1000);
  const reply = isWrite ? "an acknowledgement" : readText ? `“${readText}”` : "an empty result";
  add(
    animation.replySentAt,
    animation.outcome === "error"
      ? `The request fails after ${latency}.`
      : `Quorum reached: the client receives ${reply} after ${latency}.`,
  );
  const background = messages.filter(({ isUnanswered, isLost }) => isUnanswered && !isLost);
  if (background.length) {
    add(animation.replyReceivedAt + 200, `The client does not wait for ${recipients(background)}.`);
  }
  return captions.sort((a, b) => a.start - b.start);
}

/** Describes an acknowledged write. `isolated` and `unreachable` are lists of node names. */
export function describeWrite(value, receipt, { isolated, unreachable }) {
  const { coordinator, needed } = receipt;
  const isCutOff = (node) =>
    node !== coordinator &&
    (unreachable.includes(node) || isolated.includes(node) || isolated.includes(coordinator));
  const missed = receipt.replicas
    .filter((replica) => !replica.fallback_for && isCutOff(replica.node))
    .map(({ node }) => node);
  const details = [`Acknowledged by ${formatList(nodesWritten(receipt))} (W = ${needed}).`];
  if (missed.length) {
    details.push(
      `${formatList(missed)} ${isOrAre(missed)} unreachable and will receive the write later ` +
        "through hinted handoff.",
    );
  }
  return { outcome: "ok", title: `Wrote ${value}`, details };
}

/** Describes a successful read. */
export function describeRead({ values, receipt }, { replicas, isolated, consistency, quorum }) {
  const { n, r } = quorum;
  const { lastWrite } = replicas;
  const w = lastWrite?.w ?? quorum.w;
  const text = valuesText(values);
  const sources = nodesRead(receipt);
  const source = `The read used the data on ${formatList(sources)}`;
  const noOverlap = `R + W = ${r + w} is not greater than N = ${n}`;
  let reason = n ? null : `The read used ${r} from ${quorum.datacenter}.`;
  const { staleness } = receipt;
  if (staleness) reason = `The result is at most ${formatMs(staleness.age_ms)} old.`;

  if (replicas.isStale(values)) {
    const isSourceIsolated = sources.some((node) => isolated.includes(node));
    const cause = isSourceIsolated ? `${isOrAre(sources)} isolated and missed` : "had not received";
    return {
      outcome: "stale",
      title: `Stale read: got ${text || "no value"} instead of ${lastWrite.value}`,
      details: [
        `${formatList(lastWrite.nodes)} had acknowledged “${lastWrite.value}”. ` +
          `${source}, which ${cause} that write.`,
        reason ??
          (r + w <= n
            ? `${noOverlap}, so the read and write quorums need not overlap.`
            : "Fallbacks substituted for unreachable owners. A strict quorum prevents this."),
      ],
    };
  }
  if (values.length > 1) {
    const siblings = values.map((value, at) => `${siblingNumber(at)} (${valuesText([value])})`);
    return {
      outcome: "siblings",
      title: `Read ${values.length} concurrent versions`,
      details: [
        `Siblings ${formatList(siblings)} are concurrent: none of these writes had seen the ` +
          "others. The next put replaces them all.",
      ],
    };
  }
  if (!values.length) {
    return {
      outcome: "ok",
      title: "The key has no value",
      details: [`${source}. Put a value first.`],
    };
  }
  let guarantee = `This is the latest value: any ${r} and any ${w} of ${n} replicas overlap.`;
  if (r + w <= n) {
    guarantee = `These settings do not guarantee the latest value: ${noOverlap}.`;
  } else if (consistency === "eventual") {
    guarantee = "These settings return the latest value as long as no fallback is used.";
  }
  return { outcome: "ok", title: `Read ${text}`, details: [`${source}.`, reason ?? guarantee] };
}

/** Describes a failed request from its problem document. */
export function describeFailure({ title, detail = "", effect = "", receipt }, isolated = []) {
  const details = [];
  if (detail) details.push(`${capitalize(detail).replace(/\.$/, "")}.`);
  if (receipt && isolated.length) {
    details.push(
      `${formatList(isolated)} ${isOrAre(isolated)} isolated. Atoll fails the request instead ` +
        "of weakening the requested guarantee.",
    );
  }
  if (effect.startsWith("applied"))
    details.push(`The write was ${effect} and may still become visible.`);
  return { outcome: "error", title: `Request failed: ${title}`, details };
}
