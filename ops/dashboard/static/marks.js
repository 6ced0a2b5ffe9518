// Marks on the charts over time, where the broker restarted, or a worker was lost, left or joined.

const EVENT_KINDS = {
  "broker.started": "restarted",
  "learner.silent": "lost",
  "learner.expired": "lost", // the only sign of a worker that vanished together with the broker
  "client.left": "left",
  "client.joined": "joined",
  "learner.returned": "joined",
};
const SYMBOL_PIXELS = 12;
const LINES_MAX = 20; // more lines than this would hide the curve, so only their symbols remain
const NAMES_SHOWN = 4;
export const SYMBOLS = { restarted: "◆", lost: "✕", left: "▽", joined: "▲" };

let changes = [];
const lastKinds = new Map(); // by worker

export const kindOf = ({ event, learner }) => (learner || event === "broker.started" ? EVENT_KINDS[event] : undefined);
export const isLost = (learner) => lastKinds.get(learner) === "lost";

/** Take the timeline, newest first. Plotly interprets tags, so a name keeps only the characters of an ID. */
export function setMarks(events) {
  changes = [];
  lastKinds.clear();
  for (const event of events.filter(kindOf).reverse()) {
    const { unix, learner } = event;
    const kind = kindOf(event);
    const isRepeated = isLost(learner) ? kind === "lost" : event.is_reconnect;
    if (!isRepeated) changes.push({ unix, kind, name: learner.replace(/[^\w.-]/g, "") || "broker" });
    lastKinds.set(learner, kind);
  }
}

/** Return the marks of a chart that spans these times. Changes that would overlap share a mark, with the names by kind. */
export function marksBetween(first, last, width) {
  const symbolSeconds = (SYMBOL_PIXELS * (last - first)) / width;
  const marks = [];
  for (const { unix, kind, name } of changes.filter((one) => one.unix > first)) { // the first workers join earlier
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
    text: [...names.keys()].map((kind) => `<span style="color:${colours[kind]}">${SYMBOLS[kind]}</span>`).join(""),
    hovertext: [...names].map(([kind, its]) => `${few(its)}: ${kind}`).join("<br>"),
  });
  return { shapes: marks.length <= LINES_MAX ? marks.map(line) : [], annotations: marks.map(symbols) };
}
