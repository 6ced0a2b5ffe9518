// The table of regions and their learners.

import { byId, h, matches, update } from "./dom.js";
import { ago, amount, capitalised, counted, duration, NOT_FINITE, number, percent, rate } from "./format.js";
import { isLost } from "./marks.js";
import { hasEnded } from "./overview.js";

const TONES = {
  silent: "bad", quarantined: "bad", crashed: "bad", failed: "bad", stalled: "warn", training: "good", starting: "info", draining: "info",
};
const RANKS = { bad: 0, warn: 1, good: 2, info: 2, idle: 3 };
const ROWS = 16; // shared by the regions until one is expanded: about one screen
const VANISHED_ROWS = 3; // for the learners of a region that vanished last, while any learner is live
const hasVanished = (learner) => ["silent", "left", "gone"].includes(learner.state);
const isDeserted = (region) => region.learners.every(hasVanished);
const byName = new Intl.Collator("en", { numeric: true }).compare;
const hasDiverged = (learner) => learner.not_finite.includes("loss");
const wasLost = (learner) => learner.state === "silent" || (learner.state === "gone" && isLost(learner.learner));

function stateText(learner) {
  if (learner.state === "silent") return `silent ${duration(learner.last_seen_seconds)}`;
  return wasLost(learner) ? "lost" : learner.state;
}

function tone(learner) {
  if (!learner.is_expected) return wasLost(learner) ? "warn" : "idle";
  return learner.state === "training" && hasDiverged(learner) ? "warn" : (TONES[learner.state] ?? "idle");
}

// Heading, classes and text. Narrow screens hide the `wide` and then the `medium` columns, and show what is `narrow`.
// A run that does not train has no `speed`.
const COLUMNS = [
  ["Worker", "name", (one) => [one.learner, h("small", { class: "narrow muted" }, one.host)]],
  ["State", "state", stateText],
  ["Host", "name medium", (one) => one.host || "–"],
  ["Device", "name wide", (one) => one.device || "–"],
  ["Tokens/s", "number speed", (one) => rate(one.tokens_per_second || null)],
  ["Tokens", "number wide", (one) => amount(one.tokens)],
  ["Merged share", "number", (one) => percent(one.merged_share)],
  ["Waiting", "number medium", (one) => percent(one.waiting_fraction)],
  ["Loss", "number medium", (one) => (hasDiverged(one) ? NOT_FINITE : number(one.loss))],
  ["Learning rate", "number wide", (one) => number(one.learning_rate)],
  ["Blocked", "number wide", (one) => percent(one.blocked_fraction)],
  ["Last contribution", "number medium", (one, state) => contributed(one.last_contribution_seconds, state)],
];

const table = byId("learners");
const filter = byId("learner-filter");
const expanded = new Set();
let shown;

filter.addEventListener("input", () => showLearners(shown));
table.addEventListener("click", ({ target }) => {
  if (!target.matches(".more")) return;
  if (!expanded.delete(target.name)) expanded.add(target.name);
  showLearners(shown);
});

export function showLearners(state) {
  shown = state;
  table.classList.toggle("ended", hasEnded(state));
  const heading = ([label, classes]) =>
    h("th", { scope: "col", class: classes.replace("state", "") }, label.replace("Tokens", capitalised(state.token_unit)));
  const head = h("tr", {}, COLUMNS.map(heading));
  const regions = state.regions.toSorted((a, b) => isDeserted(a) - isDeserted(b));
  const bodies = regions.map((region) => regionBody(region, state)).filter(Boolean);
  const empty = h("tbody", { class: "muted" }, fullRow(filter.value ? "No worker matches." : "No worker has joined yet."));
  update(table, h("thead", {}, head), bodies.length ? bodies : empty);
}

function contributed(seconds, state) {
  // Ages are relative to the figures, which are old if the run has ended.
  return ago(seconds == null || state.is_live ? seconds : seconds + Date.now() / 1000 - state.unix);
}

const fullRow = (content) => h("tr", {}, h("td", { colspan: COLUMNS.length }, content));

function regionBody(region, state) {
  const all = region.learners.toSorted((a, b) => byName(a.learner, b.learner));
  const found = all.filter((one) => matches(filter, one.learner, one.region, one.state, wasLost(one) ? "lost" : "", one.host, one.device));
  if (filter.value && !found.length) return null;
  const live = found.filter((learner) => !hasVanished(learner)).sort((a, b) => RANKS[tone(a)] - RANKS[tone(b)]);
  const vanished = found.filter(hasVanished).sort((a, b) => wasLost(b) - wasLost(a) || a.last_seen_seconds - b.last_seen_seconds);
  const problems = live.filter((one) => RANKS[tone(one)] < RANKS.good).length;
  const limit = Math.max(2, Math.ceil(ROWS / state.regions.length), Math.min(problems, ROWS));
  const vanishedLimit = filter.value || state.regions.every(isDeserted) ? limit : VANISHED_ROWS;
  const few = [...live.slice(0, limit), ...vanished.slice(0, vanishedLimit)];
  const isLong = found.length > few.length + 1;
  const isFolded = isLong && !expanded.has(region.region);
  const rows = isFolded ? few : [...live, ...vanished];
  const row = (one) => h("tr", { class: tone(one), "data-learner": one.learner },
    COLUMNS.map(([, classes, text]) => h("td", { class: classes }, text(one, state))));
  return h("tbody", {},
    regionHeading(region, all, state.token_unit),
    (hasEnded(state) ? all.filter((one) => rows.includes(one)) : rows).map(row),
    isLong && fullRow(h("button", { class: "more", name: region.region }, isFolded ? `Show all ${found.length}` : "Show fewer")));
}

function regionHeading(region, learners, unit) {
  const present = learners.filter((one) => one.is_expected);
  const summary = present.length
    ? `${region.num_working} of ${present.length} working · ${rate(region.tokens_per_second)} ${unit}/s`
    : counted(learners.length, "worker");
  const squares = present.map((one) => h("i", { class: tone(one), title: `${one.learner}: ${one.state}` }));
  return h("tr", {}, h("th", { class: "region", colspan: COLUMNS.length, scope: "rowgroup" }, h("div", {},
    h("b", {}, region.region),
    h("span", { class: "muted" }, summary),
    region.relays.map(relay),
    h("span", { class: "squares", "aria-hidden": true }, squares))));
}

function relay(one) {
  const link = one.is_live ? `${rate(one.round_trip_seconds * 1000)} ms round trip, ${one.num_waiting} queued` : "no link";
  return h("span", { class: one.is_live ? "muted" : "warn tinted" }, `relay ${one.relay}: ${link}`);
}
