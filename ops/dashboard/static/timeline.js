// The list of joins, faults and rejections, newest first.

import { byId, h, matches, prose, update } from "./dom.js";
import { timestamp } from "./format.js";
import { kindOf } from "./marks.js";

const TONES = { warning: "warn", error: "bad" };
const PAGE_ROWS = 100;

const list = byId("events");
const filter = byId("event-filter");
const problemsOnly = byId("problems-only");
let shown = [];
let limit = PAGE_ROWS;

for (const input of [filter, problemsOnly]) input.addEventListener("input", () => showTimeline(shown));
list.addEventListener("click", ({ target }) => {
  if (!target.matches(".more")) return;
  limit += PAGE_ROWS;
  showTimeline(shown);
});

export function showTimeline(events) {
  shown = events;
  const found = events.filter(
    (one) => (!problemsOnly.checked || one.level in TONES) && matches(filter, one.event, one.text, one.learner, one.region, kindOf(one)),
  );
  update(list,
    found.slice(0, limit).map(row),
    found.length > limit && h("li", {}, h("button", { class: "more", name: "older" }, "Show older events")),
    !found.length && h("li", { class: "muted" }, "No events."));
}

function row({ level, unix, event, text }) {
  return h("li", { class: TONES[level] ?? "idle" },
    h("time", {}, timestamp(unix)), h("span", { class: "event" }, event), h("p", {}, prose(text)));
}
