// What is to be seen on the ring at a moment: who holds what, who has answered, what you have heard.

import { labelOf, textOf } from "./copies.js";
import { YOU } from "./film.js";

/** `cluster` has the names of all nodes, those that are silent or cut off, the owners of the key, and whom you ask. */
export function scene({ names, silent, cut, owners, via }, copies, { film, at, isOver }) {
  const isWritten = (node) => film.isWrite && film.has.get(node) <= at && film.getsIt(node);
  const comes = !isOver && film.isWrite && [...film.has.values()].some((moment) => moment <= at);
  const newest = comes ? film.value : copies.newest;
  const held = (node) => {
    if (isOver) return copies.held.get(node);
    return isWritten(node) ? [{ text: film.value }] : film.before.get(node);
  };
  const hintOf = (node) => {
    const hint = owners.includes(node) ? null : copies.hints.get(node);
    const isKept = hint && !copies.held.get(hint.owner)?.some(({ text }) => text === hint.value);
    return isKept && (isOver || !film.isWrite || film.has.get(node) <= at) ? hint : null;
  };

  const nodes = new Map(
    names.map((name) => {
      const hint = hintOf(name);
      const values = held(name);
      const value = labelOf(values) || hint?.value || "";
      const isOld = value && !hint && textOf(values) !== newest;
      const states = {
        owner: owners.includes(name),
        other: !owners.includes(name),
        new: value && !isOld,
        old: isOld,
        cut: name in cut,
        down: silent.includes(name),
        asked: name === via,
      };
      const notes = [
        [name in cut, `cut off, ${Math.ceil(cut[name])} s`],
        [silent.includes(name), "silent"],
        [hint, `hint for ${hint?.owner}`],
        [isOld, "old value"],
      ];
      const isCounting = !isOver && name === film.coordinator && at < film.answered;
      const answers = isCounting && film.counts.filter((one) => one.at <= at).length;
      return [
        name,
        {
          look: Object.keys(states)
            .filter((state) => states[state])
            .join(" "),
          value,
          note: notes.find(([isSo]) => isSo)?.[1],
          tally: isCounting && { needed: film.needed, has: Math.min(film.needed, answers) },
        },
      ];
    }),
  );
  nodes.set(YOU, you(film, at));
  return nodes;
}

/** What you have asked for, and what you hear. */
function you(film, at) {
  if (!film) return { look: "you" };
  if (at < film.answered) return { look: "you", value: film.isWrite ? film.value : "?" };
  const heard = film.isWrite ? "stored" : film.label || "nothing";
  return { look: `you ${film.look}`, value: film.look === "bad" ? "–" : heard };
}
