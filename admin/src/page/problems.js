// The headline and the list of problems. A problem has the fields of a `doctor` finding, with `since` as a number.

// As in `doctor`, at least `partitionSize` deaths, each within `partitionWindow` of the last, suggest a partition.
const partitionWindow = 30 * second, partitionSize = 3;
// A headline with more characters than this gets a smaller font.
const longHeadline = 70;
const severities = { critical: "Critical", warning: "Warning" };
// The event stream reports the start and the end of these problems sooner than `doctor` does.
const streamedKinds = ["dead", "cut", "unreachable"];
const predicates = { dead: "dead", unreachable: "unreachable", suspect: "not responding" };

const findingsAbout = (...kinds) => (findings ?? []).filter(({ about }) => kinds.includes(about));
// If the node is isolated, the states that it reports for its peers are unreliable.
const isAlone = () => findingsAbout("alone").length > 0;
const currentMembers = () => [...members.values()].filter(({ state }) => state !== "left");

const fromFinding = ({ about, summary, culprits, reporters, reporter_count, since, advice, severity, symptoms }) => ({
  about, summary, culprits, reporters, reporter_count, advice, severity, symptoms,
  since: since && Date.parse(since),
  detail: reporters.length ? "Reported by " + listed(reporters, reporter_count) + "." : "",
});

// Returns the problems of the members in one state, most recent first. Members that failed together share one.
const fromState = (all, state, severity) => {
  const failed = all.filter(member => member.state === state).sort((one, other) => one.since - other.since);
  const together = runs(failed, (one, next) => next.since - one.since <= partitionWindow);
  const groups = together.flatMap(run => (run.length >= partitionSize ? [run] : run.map(member => [member])));
  const describe = members => listed(namesOf(members)) + (members.length === 1 ? " is " : " are ") + predicates[state];
  const headline = describe(failed);
  const kinds = { dead: ["dead", "cut"], unreachable: ["unreachable"], suspect: [] }[state];
  return groups.reverse().map(group => {
    const [{ since, why }] = group;
    const detail = group.length > 1 ? "They failed together, possibly in a network partition."
      : why ? "Evidence: " + why.evidence.text + "." : "";
    const { advice, symptoms } = findingsAbout(...kinds).find(({ culprits }) => group.some(({ name }) => culprits.includes(name))) ?? {};
    return { about: state, summary: describe(group), headline, culprits: namesOf(group), since, detail, advice, severity, symptoms };
  });
};

// Returns all problems, most severe first.
const currentProblems = () => {
  if (isAlone()) return findingsAbout("alone").map(fromFinding);
  // If `doctor` has examined a dead member and does not report it, another finding has the cause.
  const reported = new Set(findingsAbout(...streamedKinds).flatMap(({ culprits }) => culprits));
  const isExplained = member => findings?.length && member.state === "dead" && examined.has(member) && !reported.has(member.name);
  const all = currentMembers().filter(member => !isExplained(member));
  const found = (findings ?? []).filter(({ about }) => !streamedKinds.includes(about)).map(fromFinding);
  return [
    ...fromState(all, "dead", "critical"),
    ...fromState(all, "unreachable", "critical"),
    ...found.filter(({ severity }) => severity === "critical"),
    ...fromState(all, "suspect", "warning"),
    ...found.filter(({ severity }) => severity !== "critical"),
  ];
};

// Returns the banner's headline, second line and style.
const banner = problems => {
  const [worst] = problems, all = currentMembers(), alive = all.filter(({ state }) => state === "alive");
  const hints = findings ? outOfService : [], drained = alive.filter(isDrained);
  const isWell = findings && !hints.length && !drained.length;
  const more = hints.length > 1 && count(hints.length - 1, "more hint");
  const healthy = joined([(isWell ? "All is well: " : "") + count(alive.length, "member") + " alive", hints[0]?.summary, more], "; ");
  const headline = worst?.headline ?? worst?.summary ?? healthy;
  if (!byId("login").hidden) return ["This node requires a token", refusal ?? "", ""];
  if (hasLostContact()) {
    const last = members.size ? "Last state, at " + clock(now()) + ": " + headline + "." : "";
    const silent = "No data for " + span(Date.now() - lastContact) + ". Retrying.";
    return [(refusal ? "Refused by " : "This page has lost contact with ") + node, joined([silent, refusal, last], " "), ""];
  }
  if (!members.size) return ["Connecting", "", ""];
  const facts = [
    severities[worst?.severity],
    problems.length > 1 && count(problems.length, "problem"),
    worst && !isAlone() && alive.length + " of " + count(all.length, "member") + " alive",
    !isAlone() && 2 * all.filter(({ state }) => state === "dead").length >= all.length && "no majority",
    drained.length && listed(namesOf(drained)) + " drained",
    label && "cluster " + label,
    "seen from " + node,
    !findings && (doctorError ? "the health check failed: " + doctorError : "checking the members"),
  ];
  return [headline, joined(facts, " · "), worst?.severity ?? (isWell ? "well" : "")];
};

// Shows the commands in an advice as code. A name that contains a backtick must not be mistaken for markup.
const adviceElement = ({ advice, culprits }) => {
  const parts = culprits.some(name => name.includes("`")) ? [advice] : advice.split("`");
  return parent("p", "advice", parts.map((part, index) => parent(index % 2 ? "code" : "span", "", unbroken(part))));
};

const symptomsElement = symptoms =>
  parent("details", "soft", [element("summary", count(symptoms.length, "symptom")), ...symptoms.map(({ summary }) => element("p", summary))]);

const problemElement = problem => {
  const { severity, summary, culprits, advice, symptoms } = problem, member = culprits.find(name => members.has(name));
  const title = parent("div", "title", [element("span", severities[severity], "badge " + severity), parent("strong", "", unbroken(summary + "."))]);
  if (member && culprits.length === 1) title.append(Object.assign(opener(member), { textContent: "Details", ariaLabel: "Details of " + member }));
  const extras = [advice && adviceElement(problem), symptoms?.length && symptomsElement(symptoms)].filter(Boolean);
  return parent("li", severity, [title, element("p", "", "detail soft"), ...extras]);
};

const drawProblems = problems => {
  const [headline, facts, style] = banner(problems);
  write(byId("verdict"), headline);
  byId("verdict").classList.toggle("long", headline.length > longHeadline);
  write(byId("place"), facts);
  update(document, { title: headline + " · " + node });
  byId("head").className = style;
  byId("main").classList.toggle("old", hasLostContact());

  const rows = problems.slice(0, maxLines), omitted = problems.length - rows.length;
  const keyed = rows.map((row, key) => ({ ...row, key, content: JSON.stringify([row.severity, row.summary, row.advice, row.symptoms?.length]) }));
  show(byId("wrong"), keyed, problemElement);
  rows.forEach(({ since, detail }, index) => {
    const start = since && "Since " + clock(since) + " (" + span(now() - since) + ").";
    write(byId("wrong").children[index].querySelector(".detail"), joined([start, detail], " "));
  });
  write(byId("omitted"), omitted ? "The list omits " + count(omitted, "more problem") + ". Run memberlist doctor to see all." : "");
};
