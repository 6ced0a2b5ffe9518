// The top of the page: health, time left and the main figures.

import { byId, h, prose, update } from "./dom.js";
import { ago, amount, bytes, capitalised, counted, date, duration, NOT_FINITE, number, percent, rate, timestamp } from "./format.js";

const VERDICTS = {
  healthy: ["Healthy", "good"],
  warning: ["Needs attention", "warn"],
  critical: ["Not advancing", "bad"],
  waiting: ["Waiting to start", "info"],
  finished: ["Finished", "info"],
  failed: ["Failed", "bad"],
  stopped: ["Stopped", "idle"],
  unreachable: ["Broker unreachable", "bad"],
  disconnected: ["Disconnected", "idle"],
};
const LEVELS = { info: "info", warning: "warn", critical: "bad" };
const CRASHES = ["child.crashed", "child.abandoned"];
const YEAR_SECONDS = 365 * 86400;

export const hasEnded = ({ health }) => ["finished", "failed", "stopped"].includes(health.verdict);
export const isActive = (state) => state.is_live && !hasEnded(state);

export function showOverview(state) {
  const { verdict, summary, findings } = state.health;
  const hasCrash = findings.some(({ name }) => CRASHES.includes(name));
  const [label, tone] = verdict === "finished" && hasCrash ? ["Finished with errors", "warn"] : VERDICTS[verdict];
  document.title = [label, state.run && percent(state.progress), state.name, "isles"].filter(Boolean).join(" · ");
  document.body.classList.toggle("outdated", verdict === "unreachable" || verdict === "disconnected");
  byId("health").className = `card ${tone}`;
  byId("figures").hidden = !state.run;
  update(byId("run"), state.name);
  byId("run").title = state.name ?? "";
  update(byId("about"), state.run && `${amount(state.num_parameters)} parameters · `, state.place);
  update(byId("verdict"), label);
  update(byId("summary"), !findings.some((one) => one.text === summary) && prose(summary));
  update(byId("findings"), findings.map(finding));
  update(byId("progress"), state.run && progress(state));
  update(byId("tiles"), state.run && tiles(state));
  update(byId("sync"), state.run && state.sync.map(syncPart));
}

function syncPart({ name, value, mode }) {
  return h("div", {}, h("dt", {}, name), h("dd", {}, h("b", {}, value), ` ${mode}`));
}

function finding({ level, text, remedy }) {
  return h("li", { class: LEVELS[level] }, h("b", {}, prose(text)), h("p", {}, prose(remedy)));
}

function progress(state) {
  const [left, end] = timeLeft(state);
  const done = 100 * Math.min(1, state.progress);
  const { tokens_merged, rounds_committed } = state.totals;
  const merged = `${amount(tokens_merged)} ${state.token_unit} merged in ${counted(rounds_committed, "round")}`;
  const bar = { class: "bar", role: "progressbar", "aria-label": "Progress", "aria-valuenow": Math.floor(done) };
  return [
    h("p", {}, h("b", {}, `${percent(state.progress)} done`), h("b", { id: "eta" }, left)),
    h("div", bar, h("div", { style: `width: ${done}%` })),
    h("p", { class: "muted" }, h("span", { id: "merged" }, merged), h("span", {}, end)),
  ];
}

function timeLeft({ health, is_live, eta_seconds, unix }) {
  if (!is_live) return ["", unix && `As of ${timestamp(unix)}`];
  if (hasEnded({ health })) return ["", ""];
  if (eta_seconds == null) return ["Time left unknown", ""];
  if (eta_seconds > YEAR_SECONDS) return ["More than a year left", ""];
  return [`${duration(eta_seconds)} left`, `Finishes around ${date(unix + eta_seconds)}`];
}

/** Describe the last validation: its loss, or else its first other metric. */
function validation({ site_mean, validation_loss, evaluations, not_finite }) {
  const mean = site_mean?.metrics.loss;
  if (mean !== undefined) return `validation ${mean === null ? NOT_FINITE : number(mean)} at the sites`;
  const hasLoss = validation_loss != null || not_finite.includes("validation_loss");
  const [name, value] = (!hasLoss && Object.entries(evaluations)[0]) || ["validation_loss", validation_loss];
  const label = name === "validation_loss" ? "validation" : name.replace(/^validation_/, "validation ");
  return `${label} ${not_finite.includes(name) ? NOT_FINITE : number(value)}`;
}

function tiles(state) {
  const { totals, regions } = state;
  const working = regions.reduce((sum, region) => sum + region.num_working, 0);
  const learners = regions.flatMap((region) => region.learners);
  const present = learners.filter((learner) => learner.is_expected).length;
  const isInUse = (region) => region.learners.some((learner) => learner.is_expected);
  const unit = capitalised(state.token_unit);
  const tile = (id, label, value, note) =>
    h("div", { id, class: "card" }, h("dt", {}, label), h("dd", { class: "value" }, value), h("dd", {}, note));
  return [
    tile("loss", "Training loss", state.not_finite.includes("loss") ? NOT_FINITE : number(state.train_loss), validation(state)),
    isActive(state)
      ? tile("speed", `${unit} per second`, rate(state.tokens_per_second), `${amount(totals.tokens_produced)} trained`)
      : tile("speed", `${unit} trained`, amount(totals.tokens_produced), "by all workers"),
    isActive(state)
      ? tile("working", "Active workers", `${working} of ${present}`, `in ${counted(regions.filter(isInUse).length, "region")}`)
      : tile("working", "Workers", amount(state.num_learners), `in ${counted(regions.length, "region")}`),
    tile("participation", "Workers per round", rate(state.participation),
      isActive(state) ? `last round ${ago(state.last_round_seconds)}` : counted(totals.merged, "contribution")),
    tile("goodput", "Goodput", percent(state.goodput), `${amount(totals.rejected)} rejected, ${amount(totals.expired)} expired`),
    isActive(state)
      ? tile("bandwidth", "Bandwidth up", `${bytes(state.bytes_up_per_second)}/s`, `down ${bytes(state.bytes_down_per_second)}/s`)
      : tile("bandwidth", "Uploaded", bytes(state.traffic.up), `downloaded ${bytes(state.traffic.down)}`),
  ];
}
