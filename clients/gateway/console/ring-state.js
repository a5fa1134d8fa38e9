// Computes what the ring diagram shows for each node at the current playback position.

import { CLIENT } from "./animation.js";
import { valuesLabel, valuesText } from "./replicas.js";

/** Returns a map from each node and the client to `{ classes, value, note, progress }`. */
export function ringState({ names, unreachable, isolated, owners, via }, replicas, player) {
  const { animation, position, isFinished } = player;
  const isWriting = !isFinished && animation.isWrite;
  const hasCompleted = (node) => animation.completedAt.get(node) <= position;
  const isWriteVisible = isWriting && names.some(hasCompleted);
  const newestText = isWriteVisible ? animation.writtenValue : replicas.newestText;

  const valuesOn = (node) => {
    if (isFinished) return replicas.values.get(node);
    const hasWrite = isWriting && hasCompleted(node) && animation.receivesWrite(node);
    return hasWrite ? [{ text: animation.writtenValue }] : animation.valuesBefore.get(node);
  };
  const hintOn = (node) => {
    const hint = owners.includes(node) ? null : replicas.hints.get(node);
    if (!hint || (isWriting && !hasCompleted(node))) return null;
    const isDelivered = replicas.values.get(hint.owner)?.some(({ text }) => text === hint.value);
    return isDelivered ? null : hint;
  };
  const progressOf = (node) => {
    if (isFinished || node !== animation.coordinator || position >= animation.replyReceivedAt)
      return null;
    const received = animation.acks.filter(({ time }) => time <= position).length;
    return { needed: animation.quorum, received: Math.min(animation.quorum, received) };
  };

  const nodeState = (name) => {
    const hint = hintOn(name);
    const values = valuesOn(name);
    const value = valuesLabel(values) || hint?.value || "";
    const isStale = value && !hint && valuesText(values) !== newestText;
    const flags = {
      owner: owners.includes(name),
      "non-owner": !owners.includes(name),
      current: value && !isStale,
      stale: isStale,
      isolated: name in isolated,
      unreachable: unreachable.includes(name),
      selected: name === via,
    };
    const notes = [
      flags.unreachable && "unreachable",
      flags.isolated && `isolated, ${Math.ceil(isolated[name])} s left`,
      hint && `hint for ${hint.owner}`,
      isStale && "stale",
    ];
    const classes = Object.keys(flags).filter((flag) => flags[flag]);
    return {
      classes: classes.join(" "),
      value,
      note: notes.find(Boolean),
      progress: progressOf(name),
    };
  };
  return new Map([
    ...names.map((name) => [name, nodeState(name)]),
    [CLIENT, clientState(animation, position)],
  ]);
}

/** Shows the client's request until the reply arrives, and the result afterwards. */
function clientState(animation, position) {
  if (!animation) return { classes: "client" };
  const { isWrite, writtenValue, readLabel, outcome, replyReceivedAt } = animation;
  if (position < replyReceivedAt) return { classes: "client", value: isWrite ? writtenValue : "?" };
  const result = outcome === "error" ? "error" : isWrite ? "OK" : readLabel || "no value";
  return { classes: `client ${outcome}`, value: result };
}
