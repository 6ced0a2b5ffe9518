// The table of sites, in a run with private data.

import { byId, h, update } from "./dom.js";
import { amount, NOT_FINITE, number, percent } from "./format.js";
import { hasEnded } from "./overview.js";

const METRICS_SHOWN = 4;

// Heading, classes and text, as for the learners.
const COLUMNS = [
  ["Site", "name", (site) => site.site],
  ["Examples", "number", (site) => amount(site.num_examples)],
  ["Workers", "number medium", (site, isActive) => (isActive ? `${site.num_live} of ${site.num_workers}` : amount(site.num_workers))],
  ["Intended share", "number medium", (site) => percent(site.intended_share)],
  ["Actual share", "number", (site) => percent(site.actual_share)],
  ["Passes", "number medium", (site) => site.passes?.toFixed(1) ?? "–"],
];

export function showSites({ sites, site_mean: mean, is_live, health, token_unit }) {
  byId("sites-card").hidden = !sites.length;
  const isActive = is_live && !hasEnded({ health });
  const metrics = metricColumns(sites);
  const cell = (classes, ...content) => h("td", { class: classes }, content);
  const values = (validation) => metrics.map(({ name, classes }) => cell(classes, value(validation, name)));
  const heading = (label, classes) => h("th", { scope: "col", class: classes }, label);
  const row = (site) => h("tr", { class: isActive && !site.num_live ? "warn" : "", "data-site": site.site },
    COLUMNS.map(([, classes, text]) => cell(classes, text(site, isActive))),
    values(site.validation),
    cell("number wide", validatedAt(site, token_unit)));
  update(byId("sites"),
    h("thead", {}, h("tr", {},
      COLUMNS.map(([label, classes]) => heading(label, classes)),
      metrics.map(({ name, classes }) => heading(name === "loss" ? "Validation loss" : name, `${classes} metric`)),
      heading("Validated at", "number wide"))),
    h("tbody", {}, sites.map(row)),
    mean && h("tfoot", {}, h("tr", {},
      COLUMNS.map(([, classes], index) => cell(classes, !index && "Weighted mean")),
      values(mean.metrics),
      cell("number wide"))));
  update(byId("worst-site"), mean?.worst_site && sites.length > 1
    && ["Worst site: ", h("b", {}, mean.worst_site), `, loss ${finite(mean.worst_loss)}`]);
  update(byId("site-notes"), [...states(sites, isActive), ...(mean?.notes ?? [])].map((note) => h("li", {}, note)));
}

/** Say which site sets the pace, and which sites no longer count. */
function* states(sites, isActive) {
  const paced = sites.filter((site) => site.paced_by);
  if (isActive && paced.length) yield `${paced[0].paced_by} sets the pace for ${paced.map(({ site }) => site).join(", ")}.`;
  for (const { site, retired } of sites) {
    if (retired) yield `${site} is not in the weights or the mean: ${retired === "revoked" ? "its key is revoked" : "it has long been away"}.`;
  }
}

/** Return the loss, and then the metrics that most sites report. */
function metricColumns(sites) {
  const counts = new Map();
  for (const name of sites.flatMap((site) => Object.keys(site.validation))) counts.set(name, (counts.get(name) ?? 0) + 1);
  counts.delete("num_examples");
  const names = [...counts.keys()].sort((a, b) => (b === "loss") - (a === "loss") || counts.get(b) - counts.get(a));
  return names.slice(0, METRICS_SHOWN).map((name, index) => ({ name, classes: index ? "number wide" : "number" }));
}

const finite = (figure) => (figure === null ? NOT_FINITE : number(figure));
const value = (validation, name) => (Object.hasOwn(validation, name) ? finite(validation[name]) : "–");

function validatedAt({ is_final, validated_tokens, validation }, unit) {
  if (validated_tokens === null) return "never";
  const model = is_final ? "final model" : `${amount(validated_tokens)} ${unit}`;
  return validation.num_examples ? `${model}, on ${amount(validation.num_examples)} rows` : model;
}
