// Number formats, in the units of `isles status`. An unknown value is shown as a dash.

const known = (format) => (value) => (value == null ? "–" : format(value));
const grouped = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 }).format;
const prefix = (value) => [[1e12, "T"], [1e9, "G"], [1e6, "M"], [1e3, "k"]].find(([size]) => value >= size) ?? [1, ""];

export const amount = known((value) => {
  if (value < 1e5) return grouped(value);
  const [size, letter] = prefix(value);
  return `${(value / size).toFixed(letter === "k" ? 0 : 2)} ${letter}`;
});

export const counted = (count, noun) => `${amount(count)} ${noun}${count === 1 ? "" : "s"}`;

export const rate = known((value) => (value >= 100 ? amount(value) : String(Number(value.toPrecision(3)))));

export const bytes = known((value) => {
  const [size, letter] = prefix(value);
  return `${rate(value / size)} ${letter}B`;
});

export const percent = known((share) => (share < 1 ? `${Math.min(share * 100, 99.9).toFixed(1)} %` : "100 %"));

export const number = known((value) => {
  const size = Math.abs(value);
  if (size !== 0 && (size < 0.01 || size >= 1e5)) return value.toExponential(2);
  return size >= 1000 ? grouped(value) : value.toPrecision(4);
});

export const NOT_FINITE = "not finite";

export const capitalised = (word) => word[0].toUpperCase() + word.slice(1);

export const duration = known((seconds) => {
  const whole = Math.max(0, Math.round(seconds));
  if (whole < 60) return `${whole} s`;
  if (whole < 600) return `${Math.floor(whole / 60)} min ${whole % 60} s`;
  if (whole < 3600) return `${Math.floor(whole / 60)} min`;
  if (whole < 86400) return `${Math.floor(whole / 3600)} h ${Math.floor((whole % 3600) / 60)} min`;
  return `${Math.floor(whole / 86400)} d ${Math.floor((whole % 86400) / 3600)} h`;
});

export const ago = known((seconds) => `${duration(seconds)} ago`);

function dateFormat(options) {
  const parts = { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23", ...options };
  const format = new Intl.DateTimeFormat("en-US", parts).format;
  return (unix) => format(unix * 1000);
}

export const date = dateFormat({ weekday: "short" });
export const timestamp = dateFormat({ second: "2-digit" });
