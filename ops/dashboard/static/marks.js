// Marks on the charts over time: where the broker restarted, rounds paused, or a worker was lost, left, joined or diverged.

import { duration } from "./format.js";

const EVENT_KINDS = {
  "broker.started": "restarted",
  "learner.expired": "lost",
  "child.died": "lost",
  "remote.crashed": "lost",
  "client.left": "left",
  "client.joined": "joined",
  "learner.returned": "joined",
  "loss.not_finite": "diverged",
};
const SYMBOL_PIXELS = 12;
const LINES_MAX = 20; // more lines than this would hide the curve, so only their symbols remain
const NAMES_SHOWN = 4;
const EXIT_SECONDS = 60; // a script that raises leaves the run first, and then dies
export const KINDS = {
  restarted: { symbol: "◆", legend: "broker restarted" },
  paused: { symbol: "■", legend: "rounds paused" },
  lost: { symbol: "✕", legend: "worker lost" },
  left: { symbol: "▽", legend: "worker left" },
  joined: { symbol: "▲", legend: "worker joined" },
  diverged: { symbol: "●", legend: "loss not finite" },
};

let changes = [];
let pauses = [];
const eventKinds = new Map();
const lastChanges = new Map(); // by worker

export const kindOf = (event) => eventKinds.get(event);
export const isLost = (learner) => lastChanges.get(learner)?.kind === "lost";

/** Take the timeline, newest first. A silence is a loss only if the worker's lease then ends, or another process replaces it. */
export function setMarks(events) {
  changes = [];
  eventKinds.clear();
  lastChanges.clear();
  const silences = new Map();
  const workers = new Set(events.map(({ learner }) => learner).filter(Boolean));
  for (const event of events.toReversed()) {
    const name = event.learner || (workers.has(event.child) && event.child) || "";
    const kind = name || event.event === "broker.started" ? EVENT_KINDS[event.event] : undefined;
    if (event.event === "learner.silent") silences.set(name, event);
    if (!kind) continue;
    const isSameProcess = event.is_reconnect || event.event === "learner.returned";
    if (silences.has(name) && (kind === "lost" || (kind === "joined" && !isSameProcess))) addChange(silences.get(name), "lost", name);
    silences.delete(name);
    if (!isSameProcess || isLost(name)) addChange(event, kind, name);
  }
}

function addChange(event, kind, name) {
  eventKinds.set(event, kind);
  const last = lastChanges.get(name);
  const hasJustLeft = last?.kind === "left" && event.unix - last.unix < EXIT_SECONDS;
  if (kind === "lost" && (isLost(name) || hasJustLeft)) return void (last.kind = kind);
  // Plotly interprets tags, so a name keeps only the characters of an ID.
  changes.push({ unix: event.unix, kind, name: name.replace(/[^\w.-]/g, "") || "broker" });
  if (kind !== "diverged") lastChanges.set(name, changes.at(-1));
}

/** Take the times without rounds. */
export function setPauses({ unix, value }) {
  pauses = unix.map((start, index) => ({ unix: start, kind: "paused", name: duration(value[index]) }));
}

/** Return the marks of a chart that spans these times. Changes that would overlap share a mark, with the names by kind. */
export function marksBetween(first, last, width) {
  const symbolSeconds = (SYMBOL_PIXELS * (last - first)) / width;
  const marks = [];
  const later = [...changes, ...pauses].filter((one) => one.unix > first); // the first workers join earlier
  for (const { unix, kind, name } of later.sort((a, b) => a.unix - b.unix)) {
    const previous = marks.at(-1);
    if (!previous || unix > previous.unix + previous.names.size * symbolSeconds) marks.push({ unix, names: new Map() });
    const { names } = marks.at(-1);
    names.set(kind, (names.get(kind) ?? new Set()).add(name));
  }
  return marks;
}

const few = (names) => [...names].slice(0, NAMES_SHOWN).join(", ") + (names.size > NAMES_SHOWN ? " and more" : "");

/** Return the parts of a Plotly layout that draw the marks. */
export function marksLayout(marks, colours) {
  const line = ({ unix, names }) => {
    const x = new Date(unix * 1000);
    const [kind] = names.keys();
    return { type: "line", layer: "below", x0: x, x1: x, yref: "paper", y0: 0, y1: 1, line: { color: colours[kind], width: 1, dash: "dot" } };
  };
  const symbols = ({ unix, names }) => ({
    x: new Date(unix * 1000), xanchor: "left", xshift: -SYMBOL_PIXELS / 2, yref: "paper", y: 1, yanchor: "bottom",
    borderpad: 0, showarrow: false, font: { size: 10 },
    text: [...names.keys()].map((kind) => `<span style="color:${colours[kind]}">${KINDS[kind].symbol}</span>`).join(""),
    hovertext: [...names].map(([kind, its]) => `${few(its)}: ${KINDS[kind].legend.replace(/^(worker|broker) /, "")}`).join("<br>"),
  });
  return { shapes: marks.length <= LINES_MAX ? marks.map(line) : [], annotations: marks.map(symbols) };
}
