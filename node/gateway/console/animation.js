// Converts the trace in a receipt into an animation of the request.
//
// Each node records trace events relative to the arrival of the request, using its own clock. The
// interval between `sent to n2` and `answered by n2` contains the round trip and the events of n2,
// so those events are centered in it. Time is then stretched so that every message is slow enough
// to follow, while the measured order is preserved.

/** The trace event numbers, which are stable across versions. */
const EVENT = {
  arrived: 1,
  forwarded: 4,
  forwardReturned: 5,
  localRead: 10,
  sent: 11,
  sentToFallback: 12,
  written: 15,
  fsynced: 16,
  answered: 17,
  refused: 18,
  replied: 23,
};
const isRequest = ({ number }) =>
  [EVENT.forwarded, EVENT.sent, EVENT.sentToFallback].includes(number);
const isResponse = ({ number }) =>
  [EVENT.forwardReturned, EVENT.answered, EVENT.refused].includes(number);

/** The minimum playback time of a message. */
const MESSAGE_MS = 620;
/** The pause at the end of the animation. */
const FINAL_PAUSE_MS = 300;

/** The name of the client in the diagram and the timeline. */
export const CLIENT = "client";

/**
 * Builds the animation. All times are playback positions in milliseconds, except `latencyMicros`.
 *
 * - `messages`: `{ from, to, start, end, kind, isUnanswered }` for each message
 * - `completedAt`: maps each replica to the time when it read or stored the value
 * - `acks`: `{ node, time }` for each response that counts towards the quorum
 * - `microsAt(position)`: converts a playback position to the measured time
 */
export function buildAnimation(receipt, isWrite) {
  const { entryNode, messages, completedAt, acks, latencyMicros } = alignTrace(receipt, isWrite);

  const allTimes = [
    ...messages.flatMap(({ start, end }) => [start, end]),
    ...completedAt.values(),
    ...acks.map(({ time }) => time),
  ];
  const times = [...new Set(allTimes.filter(Number.isFinite))].sort((a, b) => a - b);
  const positions = [];
  const positionOf = (time) => positions[times.indexOf(time)];
  times.forEach((time, index) => {
    const elapsed = index ? time - times[index - 1] : 0;
    const earliest = index ? positions[index - 1] + 40 + 70 * Math.log10(1 + elapsed / 20) : 0;
    const arrivals = messages
      .filter(({ end }) => end === time)
      .map(({ start }) => positionOf(start) + MESSAGE_MS);
    positions.push(Math.max(earliest, ...arrivals));
  });

  const replyReceivedAt = positionOf(latencyMicros + 1);
  for (const message of messages) {
    message.start = positionOf(message.start);
    message.isUnanswered = message.end === Infinity;
    message.end = message.isUnanswered ? message.start + MESSAGE_MS : positionOf(message.end);
  }
  for (const [node, time] of completedAt) completedAt.set(node, positionOf(time));
  for (const ack of acks) ack.time = positionOf(ack.time);
  // The trace ends with the reply. Replicas that had not responded by then are shown afterwards.
  messages
    .filter((message) => message.isUnanswered && isWrite)
    .forEach(({ to }, index) =>
      completedAt.set(to, replyReceivedAt + MESSAGE_MS / 2 + index * 200),
    );

  const microsAt = (position) => {
    const next = positions.findIndex((other) => other > position);
    if (next < 1) return next ? latencyMicros : 0;
    const fraction = (position - positions[next - 1]) / (positions[next] - positions[next - 1]);
    const micros = times[next - 1] + fraction * (times[next] - times[next - 1]);
    return Math.min(latencyMicros, Math.max(0, micros));
  };
  return {
    isWrite,
    entryNode,
    coordinator: receipt.coordinator,
    quorum: receipt.needed,
    messages,
    completedAt,
    acks,
    replySentAt: positionOf(latencyMicros),
    replyReceivedAt,
    latencyMicros,
    microsAt,
    duration: Math.max(replyReceivedAt, ...completedAt.values()) + FINAL_PAUSE_MS,
  };
}

/** Converts the events of all nodes to microseconds on the clock of the first node contacted. */
function alignTrace(receipt, isWrite) {
  const events = receipt.trace?.steps ?? [];
  const eventsByNode = Map.groupBy(events, (event) => event.node);
  const busyTime = (node) => eventsByNode.get(node)?.at(-1)?.micros ?? 0;
  const contacted = new Set(events.filter(isRequest).map((event) => event.peer));
  const entryNode =
    events.find((event) => event.number === EVENT.arrived && !contacted.has(event.node))?.node ??
    receipt.coordinator;
  const [requestKind, responseKind] = isWrite ? ["value", "ack"] : ["query", "value"];

  const messages = [];
  const completedAt = new Map();
  const acks = [];
  const visit = (node, offset) => {
    const local = eventsByNode.get(node) ?? [];
    for (const request of local.filter(isRequest)) {
      const { peer } = request;
      const response = local.find(
        (event) => isResponse(event) && event.peer === peer && event.micros >= request.micros,
      );
      const sent = offset + request.micros;
      const received = response && offset + response.micros;
      const arrived = response
        ? sent + Math.max(1, (received - sent - busyTime(peer)) / 2)
        : Infinity;
      messages.push({ from: node, to: peer, start: sent, end: arrived, kind: requestKind });
      if (!response) continue;
      if (request.number === EVENT.forwarded || eventsByNode.has(peer)) visit(peer, arrived);
      const replied = Math.min(arrived + busyTime(peer), received - 1);
      messages.push({ from: peer, to: node, start: replied, end: received, kind: responseKind });
      if (response.number === EVENT.answered) {
        if (!completedAt.has(peer)) completedAt.set(peer, isWrite ? replied : arrived);
        if (node === receipt.coordinator) acks.push({ node: peer, time: received });
      }
    }
    const find = (number) => local.find((event) => event.number === number);
    const completion = isWrite
      ? (find(EVENT.fsynced) ?? find(EVENT.written))
      : find(EVENT.localRead);
    if (!completion) return;
    if (!completedAt.has(node)) completedAt.set(node, offset + completion.micros);
    if (node === receipt.coordinator) acks.push({ node, time: offset + completion.micros });
  };
  visit(entryNode, 0);

  const reply = eventsByNode.get(entryNode)?.findLast((event) => event.number === EVENT.replied);
  const end = reply?.micros ?? busyTime(entryNode);
  messages.unshift({ from: CLIENT, to: entryNode, start: -1, end: 0, kind: requestKind });
  messages.push({ from: entryNode, to: CLIENT, start: end, end: end + 1, kind: responseKind });
  acks.sort((a, b) => a.time - b.time);
  return { entryNode, messages, completedAt, acks, latencyMicros: end };
}
