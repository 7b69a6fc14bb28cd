// Formatting of times, names and sentences.

const second = 1000, minute = 60 * second, hour = 60 * minute;
// The maximum number of lines in a list, and of names in a sentence.
const maxLines = 20, maxNames = 4;

const clock = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" }).format;
const count = (number, what) => number + " " + what + (number === 1 ? "" : "s");
const joined = (parts, separator) => parts.filter(part => part).join(separator);
const tagsOf = ({ tags }) => Object.entries(tags).map(([tag, value]) => tag + "=" + value).join(" ");
const byName = new Intl.Collator(undefined, { numeric: true }).compare;
const namesOf = members => members.map(({ name }) => name).sort(byName);

// Formats a list such as `n1, n2 and n3`. `total` is the length of the full list, if `names` is only a part of it.
const listed = (names, total = names.length) => {
  const parts = names.slice(0, total > maxNames ? maxNames - 1 : maxNames);
  if (total > parts.length) parts.push(total - parts.length + " more");
  return joined([parts.slice(0, -1).join(", "), parts.at(-1)], " and ");
};

// Formats a duration, such as `3 min 20 s`.
const span = milliseconds => {
  const seconds = Math.max(0, Math.round(milliseconds / second));
  const units = [[seconds / 86400, "d"], [(seconds / 3600) % 24, "h"], [(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
  const parts = units.map(([number, unit]) => [Math.floor(number), unit]), first = parts.findIndex(([number]) => number);
  return first < 0 ? "0 s" : parts.slice(first, first + 2).filter(([number]) => number).map(part => part.join(" ")).join(" ");
};

// Splits a sorted list into runs. `continues(previous, next)` decides whether an item belongs to the current run.
const runs = (all, continues) => {
  const runs = [];
  all.forEach((item, index) => (index && continues(all[index - 1], item) ? runs.at(-1).push(item) : runs.push([item])));
  return runs;
};
