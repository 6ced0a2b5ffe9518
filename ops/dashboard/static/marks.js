// Marks on the charts over time, where a worker joined, left or was lost.

const KINDS = { "client.joined": "joined", "learner.returned": "joined", "client.left": "left", "learner.silent": "lost" };
const PLACES = 60; // across a chart; marks of one kind in the same place are drawn as one
const LINES_MAX = 20; // more lines than this would hide the curve, so only their symbols remain
const NAMES_SHOWN = 4;
export const SYMBOLS = { joined: "▲", left: "▽", lost: "✕" };

let changes = [];

/** Take the timeline, newest first. Plotly interprets tags, so a name keeps only the characters of an ID. */
export function setMarks(events) {
  changes = events.filter((one) => one.learner && one.event in KINDS).reverse()
    .map(({ unix, event, learner }) => ({ unix, kind: KINDS[event], name: learner.replace(/[^\w.-]/g, "") }));
}

/** Return the marks of a chart that spans these times. The first workers join before it begins. */
export function marksBetween(first, last) {
  const marks = new Map();
  for (const { unix, kind, name } of changes.filter((one) => one.unix > first)) {
    const key = `${kind} ${Math.floor((PLACES * (unix - first)) / Math.max(1, last - first))}`;
    if (!marks.has(key)) marks.set(key, { x: new Date(unix * 1000), kind, names: new Set() });
    marks.get(key).names.add(name);
  }
  return [...marks.values()];
}

/** Return the parts of a Plotly layout that draw the marks. */
export function marksLayout(marks, colours) {
  const line = ({ x, kind }) => (
    { type: "line", layer: "below", x0: x, x1: x, yref: "paper", y0: 0, y1: 1, line: { color: colours[kind], width: 1, dash: "dot" } });
  const symbol = ({ x, kind, names }) => ({
    x, yref: "paper", y: 1, yanchor: "bottom", borderpad: 0, showarrow: false, text: SYMBOLS[kind], font: { color: colours[kind], size: 10 },
    hovertext: `${[...names].slice(0, NAMES_SHOWN).join(", ")}${names.size > NAMES_SHOWN ? " and more" : ""}: ${kind}`,
  });
  return { shapes: marks.length <= LINES_MAX ? marks.map(line) : [], annotations: marks.map(symbol) };
}
