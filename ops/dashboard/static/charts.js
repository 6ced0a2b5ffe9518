// The charts. Plotly interprets tags in its labels, so it gets only numbers and fixed labels; titles are text nodes.

import { byId, h, update } from "./dom.js";
import { counted, NOT_FINITE, number } from "./format.js";
import { KINDS, marksBetween, marksLayout } from "./marks.js";

const MARKERS_MAX = 40; // more markers than this hide the line
const ROW_CHARTS = 3;
const EARLY = 0.25; // the share of the tokens so far in which a loss may lie above its chart
const SQUEEZE = 1.5; // only if it would make the scale this many times longer
const PADDING = 0.05; // of such a scale, for the markers at its ends
const FLAT_MARGIN = 0.1; // above and below a curve with a single value, as a share of it
const SPAN_SECONDS_MIN = 10;
const AXIS_PIXELS = 58; // left of a plot
const TICK_PIXELS = 80;
const TICKS_MIN = 5; // Plotly rounds their distance up by as much as 2.5 times, and an axis needs two labels
const NO_LOSS = "No loss yet. In a loop over learner.steps or learner.epochs, call learner.report(loss=loss). "
  + 'A loop that calls learner.step passes it metrics={"loss": loss}.';
const FROM_ZERO = { rangemode: "tozero" };
const SHARE = { ...FROM_ZERO, tickformat: ".2~%", hoverformat: ".1%" };
const RATE = { ...FROM_ZERO, tickformat: "~s", hoverformat: ".3~s" };

const charts = new Map();
const range = byId("range");
let library;
let run;
let newestUnix = 0;
let showsStart = false;
let outages = []; // the middle of each, since a validation may come before the first sample after it

range.addEventListener("change", redrawCharts);
window.addEventListener("beforeprint", drawAll);
matchMedia("print").addEventListener("change", drawAll); // the paper has another width

/** Take the run's state, which the next `showCharts` uses. */
export function setRun(state) {
  run = state;
}

function describe(history) {
  const unit = run.token_unit;
  const notFinite = new Set(run.not_finite);
  const diverged = [["loss", "training"], ["validation_loss", "validation"]].filter(([name]) => notFinite.delete(name));
  const loss = {
    problem: diverged.length && `${diverged.map(([, label]) => label).join(" and ")} loss ${NOT_FINITE}`,
    lines: { Training: history.train_loss, Validation: history.validation_loss },
    isLoss: true,
    empty: diverged.length ? "No finite value yet." : NO_LOSS,
  };
  const metric = ([name, curve], title = name, label = "Mean") => ({
    title,
    lines: { [label]: curve },
    ...(notFinite.delete(name) ? { problem: NOT_FINITE, empty: "No finite value yet." } : { note: number(curve.value.at(-1)) }),
  });
  const evaluation = (entry) => (
    { ...metric(entry, entry[0].replace(/^validation_/, "Validation "), "Validation"), byTokens: true, hasMarkers: true });
  const atSites = ([name, curve]) => ({
    title: `Validation ${name} at the sites`,
    byTokens: true,
    problem: run.site_mean?.metrics[name] === null && NOT_FINITE,
    lines: { "Weighted mean": curve, ...(name === "loss" && { "Worst site": history.worst_site_loss }) },
  });
  const siteMeans = Object.entries(history.site_means).sort(([a], [b]) => (b === "loss") - (a === "loss"));
  const evaluations = Object.entries(history.evaluations).map(evaluation);
  const metrics = Object.entries(history.metrics).map((entry) => metric(entry));
  const neverFinite = [...notFinite].map((name) => metric([name, { unix: [], tokens: [], value: [] }]));
  return {
    "validation-charts": [...siteMeans.slice(0, ROW_CHARTS).map(atSites), ...evaluations.slice(0, ROW_CHARTS)],
    "loss-charts": [{ title: `Loss by ${unit}`, byTokens: true, ...loss }, { title: "Loss over time", ...loss }],
    "run-charts": [
      {
        title: "Participation",
        lines: { "Per round": history.participation, Workers: history.learners },
        y: FROM_ZERO,
        secondDash: "dot", // in a healthy run the lines coincide
      },
      { title: "Goodput", note: `share of trained ${unit} merged`, lines: { Goodput: history.goodput }, y: SHARE },
      {
        title: "Bandwidth",
        lines: { Up: history.bytes_up_per_second, Down: history.bytes_down_per_second },
        y: { ...RATE, ticksuffix: "B/s" },
      },
      { title: "Throughput", note: `${unit} per second`, lines: { "Per second": history.tokens_per_second }, y: RATE },
      { title: "Time blocked", note: "in isles, without waits for rounds", lines: { Blocked: history.blocked_fraction }, y: SHARE },
      { title: "Learning rate", lines: { Mean: history.learning_rate }, y: { ...FROM_ZERO, tickformat: ".2~e" } },
    ],
    "metric-charts": [...evaluations.slice(ROW_CHARTS), ...metrics, ...neverFinite],
  };
}

export function showCharts(history) {
  newestUnix = Math.max(...Object.values(history).map((curve) => (Array.isArray(curve.unix) && curve.unix.at(-1)) || 0));
  outages = history.outages.unix.map((end, index) => end - history.outages.value[index] / 2);
  const unused = new Set(charts.keys());
  for (const [section, specs] of Object.entries(describe(history))) {
    for (const spec of specs) {
      const key = JSON.stringify([section, spec.title, Object.keys(spec.lines)]);
      if (!unused.delete(key)) charts.set(key, new Chart(byId(section)));
      charts.get(key).show(spec);
    }
  }
  for (const key of unused) {
    charts.get(key).remove();
    charts.delete(key);
  }
  redrawCharts();
}

export function redrawCharts() {
  for (const chart of charts.values()) chart.invalidate();
}

/** Draw every chart at once, also those off screen. */
function drawAll() {
  redrawCharts();
  for (const chart of charts.values()) chart.draw(true);
}

/** Load Plotly once, or again after a failure. It is large, so call this after the rest of the page is shown. */
export function loadLibrary() {
  if (library?.isConnected) return;
  library = document.head.appendChild(h("script", { src: "static/plotly.min.js" }));
  library.onload = redrawCharts;
  library.onerror = () => library.remove();
}

/** Resolve the theme's CSS variables to colours that Plotly can parse. */
function palette() {
  const probe = document.body.appendChild(h("i", { hidden: "" }));
  const entries = ["card", "line", "text", "muted", "first", "second", ...Object.keys(KINDS)].map((name) => {
    probe.style.color = `var(--${name})`;
    return [name, getComputedStyle(probe).color];
  });
  probe.remove();
  return Object.fromEntries(entries);
}

function fromIndex({ unix, tokens, value }, first) {
  return { unix: unix.slice(first), tokens: tokens.slice(first), value: value.slice(first) };
}

function inRange(curve) {
  const since = newestUnix - Number(range.value);
  return fromIndex(curve, curve.unix.findLastIndex((time) => time < since) + 1);
}

/** Leave out the first values above the scale, for which the x-axis would keep a blank part. */
function fromBelow(curve, top) {
  const first = curve.value.findIndex((y) => y <= top);
  return fromIndex(curve, first < 0 ? curve.value.length : first);
}

/** Return the limits of a loss chart's scale, and how many first values lie above it. Once a curve is in the scale, it stays. */
function lossScale(curves, isLog) {
  const points = curves.flatMap(({ tokens, value }) => value.map((y, index) => ({ x: tokens[index], y })));
  const end = Math.max(...points.map(({ x }) => x));
  const level = Math.max(...points.filter(({ x }) => x > EARLY * end).map(({ y }) => y));
  const later = curves.flatMap(({ value }) => (value.some((y) => y <= level) ? value.slice(value.findIndex((y) => y <= level)) : []));
  const [low, high] = [Math.min(...points.map(({ y }) => y)), Math.max(...points.map(({ y }) => y))];
  const top = Math.max(...later);
  if (later.length <= 2 || top <= low || high - low <= SQUEEZE * (top - low)) return {};
  const clips = limits(low, top, isLog);
  return { clips, numAbove: points.filter(({ y }) => y > clips.clipmax).length };
}

/** Return Plotly's limits for such a scale. With only the upper one, it would pad the bottom by the hidden values. */
function limits(low, top, isLog) {
  if (isLog && low <= 0) return { clipmax: top };
  const at = (share) => (isLog ? low * (top / low) ** share : low + (top - low) * share);
  return { clipmin: at(-PADDING), clipmax: at(1 + PADDING) };
}

/** Return the limits of the scale of curves with a single value, to which Plotly would add and subtract 1. */
function flatLimits(curves) {
  const [value, ...others] = new Set(curves.flatMap((curve) => curve.value));
  if (value === undefined || others.length) return {};
  const margin = FLAT_MARGIN * Math.abs(value);
  return { minallowed: value - margin, maxallowed: value + (margin || 1) };
}

/** Return a curve's points over time, with a null in each outage, at which Plotly breaks the line. */
function overTime({ unix, value }) {
  const points = unix.flatMap((time, index) => {
    const point = [new Date(time * 1000), value[index]];
    return outages.some((at) => unix[index - 1] < at && at <= time) ? [[point[0], null], point] : [point];
  });
  return { x: points.map(([x]) => x), y: points.map(([, y]) => y) };
}

class Chart {
  constructor(section) {
    this.heading = h("div", { class: "heading" });
    this.plot = h("div", { class: "plot", role: "img" });
    this.empty = h("p", { class: "no-data" });
    this.card = section.appendChild(h("div", { class: "card" }, this.heading, this.plot, this.empty));
    this.isLog = false;
    this.heading.addEventListener("click", ({ target }) => {
      if (!target.matches("button")) return;
      if (target.matches(".start")) showsStart = !showsStart;
      else this.isLog = !this.isLog;
      redrawCharts();
    });
    const onScroll = (entries) => {
      this.isVisible = entries.at(-1).isIntersecting;
      this.draw();
    };
    this.observers = [new IntersectionObserver(onScroll), new ResizeObserver(() => this.invalidate())];
    for (const observer of this.observers) observer.observe(this.card);
  }

  show(spec) {
    this.spec = spec;
    this.hasData = Object.values(spec.lines).some((curve) => curve.value.length);
    this.plot.setAttribute("aria-label", `Chart: ${spec.title}`);
    update(this.empty, !this.hasData && (spec.empty ?? "No data yet."));
  }

  /** Choose the points, the scale and the marks, and name them in the heading. */
  select() {
    const { spec } = this;
    this.lines = Object.entries(spec.lines).map(([name, curve]) => [name, inRange(curve)]);
    const curves = this.lines.map(([, curve]) => curve);
    const scale = spec.isLoss ? lossScale(curves, this.isLog) : {};
    const flat = spec.y?.rangemode ? {} : flatLimits(curves);
    const isClipped = scale.numAbove && !showsStart;
    this.limits = isClipped ? scale.clips : flat;
    if (isClipped) this.lines = this.lines.map(([name, curve]) => [name, fromBelow(curve, scale.clips.clipmax)]);
    const first = Math.min(...this.lines.map(([, { unix }]) => unix[0] ?? Infinity));
    this.marks = spec.byTokens ? [] : marksBetween(first, newestUnix, this.plot.clientWidth - AXIS_PIXELS);
    const kinds = Object.keys(KINDS).filter((kind) => spec.isLoss && this.marks.some(({ names }) => names.has(kind)));
    const key = ([label, curve], index) => curve.value.length && h("span", { class: index ? "key second" : "key" }, label);
    const startLabel = showsStart ? "Hide first values" : `Show ${counted(scale.numAbove, "hidden first value")}`;
    update(this.heading,
      h("h2", {}, spec.title),
      spec.note && h("span", { class: "muted" }, spec.note),
      spec.problem && h("strong", { class: "warn tinted" }, spec.problem),
      this.lines.length > 1 && this.lines.map(key),
      kinds.map((kind) => h("span", { style: `color: var(--${kind})` }, `${KINDS[kind].symbol} ${KINDS[kind].legend}`)),
      scale.numAbove && h("button", { name: "start", class: "start" }, startLabel),
      spec.isLoss && h("button", { name: "log", "aria-pressed": this.isLog, title: "Logarithmic scale" }, "log"));
  }

  invalidate() {
    this.isDrawn = false;
    this.select();
    // One task per chart keeps the page responsive. Charts off screen are drawn when the browser is idle, once.
    if (this.isVisible) setTimeout(() => this.draw());
    else if (!this.plot.data) window.requestIdleCallback?.(() => this.draw(true));
  }

  draw(isWanted = this.isVisible) {
    if (this.isDrawn || !isWanted || !window.Plotly || !this.plot.clientWidth) return;
    this.isDrawn = true;
    if (!this.hasData) return void Plotly.purge(this.plot);
    const colours = palette();
    const traces = this.lines.map(([name, curve], index) => ({
      name,
      ...(this.spec.byTokens ? { x: curve.tokens, y: curve.value } : overTime(curve)),
      mode: curve.value.length <= (this.spec.hasMarkers || (this.spec.isLoss && index) ? MARKERS_MAX : 1) ? "lines+markers" : "lines",
      line: { color: index ? colours.second : colours.first, width: 1.75, dash: index ? this.spec.secondDash : "solid" },
      marker: { size: 5 },
    }));
    Plotly.react(this.plot, traces, this.layout(colours), { displayModeBar: false, showTips: false, doubleClick: "autosize" });
  }

  /** Return the settings of the x-axis for curves with a single x, to which Plotly would add and subtract 1. */
  singleX() {
    const [x, ...others] = new Set(this.lines.flatMap(([, curve]) => (this.spec.byTokens ? curve.tokens : curve.unix)));
    if (others.length) return {};
    if (!this.spec.byTokens) return { range: [x - SPAN_SECONDS_MIN, x + SPAN_SECONDS_MIN].map((unix) => new Date(unix * 1000)) };
    const end = Math.max(x, run.totals.tokens_merged);
    return { range: [-PADDING * (end || 1), (1 + PADDING) * (end || 1)], ...(!end && { tickvals: [0] }) };
  }

  layout(colours) {
    const isTouch = matchMedia("(pointer: coarse)").matches; // dragging must scroll the page there
    const axis = { gridcolor: colours.line, linecolor: colours.line, zeroline: false, fixedrange: isTouch, ticklabelstandoff: 4 };
    const x = this.spec.byTokens ? { tickformat: "~s", hoverformat: ".4~s" } : {
      type: "date",
      hoverformat: "%b %-d, %H:%M:%S",
      tickformatstops: [
        { dtickrange: [null, 59e3], value: "%H:%M:%S" },
        { dtickrange: [59e3, 6 * 3600e3], value: "%H:%M" },
        { dtickrange: [6 * 3600e3, 23 * 3600e3], value: "%a %H:%M" },
        { dtickrange: [23 * 3600e3, null], value: "%b %-d" },
      ],
    };
    const width = this.plot.clientWidth;
    return {
      width,
      height: this.plot.clientHeight,
      margin: { l: this.spec.isLoss ? 36 : AXIS_PIXELS, r: 24, t: 14, b: 24 },
      ...marksLayout(this.marks, colours),
      paper_bgcolor: colours.card,
      plot_bgcolor: colours.card,
      font: { family: getComputedStyle(this.card).fontFamily, size: 11, color: colours.muted },
      showlegend: false,
      dragmode: isTouch ? false : "zoom",
      hovermode: "x unified",
      hoverlabel: { bgcolor: colours.card, bordercolor: colours.line, font: { color: colours.text } },
      uirevision: `${this.isLog} ${showsStart} ${range.value}`, // keeps the zoom when new points arrive
      xaxis: {
        ...axis, ...x, ...this.singleX(), showgrid: false, nticks: Math.max(TICKS_MIN, Math.round(width / TICK_PIXELS)), tickangle: 0,
        spikecolor: colours.muted, spikethickness: 1,
      },
      yaxis: {
        ...axis, type: this.isLog ? "log" : "linear", showline: false, automargin: true, nticks: 6,
        exponentformat: "e", minorloglabels: "complete", hoverformat: ".5~g", autorangeoptions: this.limits, ...this.spec.y,
      },
    };
  }

  remove() {
    for (const observer of this.observers) observer.disconnect();
    window.Plotly?.purge(this.plot);
    this.card.remove();
  }
}
