// Draws the view that view.py builds. All text goes through DOM text nodes, never through innerHTML.
"use strict";
(() => {
  const POLL_MS = 2000;
  const ENDING_POLL_MS = 200; // `diloco up` stops the server right after the end, which the page must not miss
  const SHOWN_LEARNERS = 12;
  const SHOWN_ALERTS = 4;
  const LEARNER_COLORS = 8; // --learner-0 and so on in page.css
  const START_SECONDS = 2; // a learner that is first listed by then has started the run, and not joined it
  // In the order in which learners are listed: those that need attention first.
  const ACTIVITIES = {
    losing: { label: "Losing work", tone: "warning", fill: "amber" },
    lost: { label: "Lost", tone: "critical", fill: "red" },
    stalled: { label: "Stalled", tone: "warning", fill: "violet" },
    joining: { label: "Joining", tone: "neutral", fill: "idle" },
    training: { label: "Training", tone: "neutral", fill: "soft" },
    left: { label: "Left", tone: "neutral" },
  };
  const STATES = {
    starting: ["Starting", "neutral"],
    waiting: ["Waiting for learners", "neutral"],
    seeding: ["Seeding the model", "info"],
    running: ["Running", "ok"],
    draining: ["Draining", "ok"],
    finished: ["Finished", "info"],
    stopping: ["Stopping", "neutral"],
    stopped: ["Stopped", "neutral"],
    unknown: ["No signal", "critical"],
  };
  const CAUSES = {
    overwritten: "Overlap with merges",
    late: "Late deltas",
    down: "Learner lost or stalled",
    left: "Unmerged at exit",
    rejected: "Invalid deltas",
    outage: "Hub outage",
  };
  const EVENTS = {
    syncer_started: ["Syncer started"],
    syncer_restarted: ["Syncer restarted", "warning"],
    resumed: ["Run resumed"],
    syncer_stopped: ["Syncer stopped"],
    finished: ["Run finished", "ok"],
    ended_early: ["Run ended early"],
    sync_every_chosen: ["Sync interval chosen"],
    blocked: ["Run blocked", "critical"],
    unblocked: ["Run unblocked", "ok"],
    joined: ["joined"],
    returned: ["rejoined"],
    left: ["left"],
    lost: ["was lost", "critical"],
    work_lost: ["is losing work", "warning"],
    duplicate_batches: ["repeats another learner's batches", "warning"],
    rows_repeated: ["Rows are repeated", "warning"],
    outlier: ["is an outlier", "warning"],
    zero_deltas: ["sends empty deltas", "warning"],
    data_differs: ["has different data"],
    refused: ["was refused", "warning"],
    reset: ["was reset", "warning"],
    merge_failed: ["Merge failed", "critical"],
    log_failed: ["Storage failed", "critical"],
    log_recovered: ["Storage recovered", "ok"],
    checkpoint_failed: ["Checkpoint failed", "critical"],
    checkpoint_recovered: ["Checkpoints recovered", "ok"],
    checkpoint_damaged: ["Checkpoint damaged", "critical"],
    export_failed: ["Export failed", "critical"],
  };

  const embedded = JSON.parse(document.getElementById("view").textContent);
  const ui = { axis: "step", logScale: false, allLearners: false, offline: "" };
  const charts = new Map();
  let view, drawnInputs;

  // --- formatting ----------------------------------------------------------------------------------------------------
  const own = (table, key) => (Object.hasOwn(table, key) ? table[key] : undefined);
  const orDash = (format) => (value) => (value == null ? "–" : format(value));
  const numberFormat = (options) => orDash(new Intl.NumberFormat("en", options).format);
  const whole = numberFormat({ maximumFractionDigits: 0 });
  const compact = numberFormat({ notation: "compact", maximumSignificantDigits: 3 });
  const significant = (digits) =>
    orDash((x) => (x && (Math.abs(x) < 1e-3 || Math.abs(x) >= 1e5) ? x.toExponential(1) : `${+x.toPrecision(digits)}`));
  const precise = orDash((x) => (Math.abs(x) >= 0.1 && Math.abs(x) < 100 ? x.toFixed(3) : significant(4)(x)));
  const percent = orDash((x) => {
    const rounded = (100 * x).toFixed(x > 0 && x < 1 && (x < 0.1 || x > 0.99) ? 1 : 0);
    return x > 0 && x < 0.0005 ? "<0.1%" : x < 1 && +rounded === 100 ? ">99.9%" : `${rounded}%`;
  });
  const bytes = orDash((count) => {
    const power = Math.min(5, Math.max(0, Math.floor(Math.log10(+count.toPrecision(3) || 1) / 3)));
    return `${+(count / 1000 ** power).toPrecision(3)} ${["B", "kB", "MB", "GB", "TB", "PB"][power]}`;
  });
  const scaled = (unit, thousand) => orDash((x) => (x >= 995 ? `${significant(2)(x / 1000)} ${thousand}` : `${significant(2)(x)} ${unit}`));
  const bitRate = (mbit) => (mbit > 0 && mbit < 1 ? scaled("kbit/s", "Mbit/s")(1000 * mbit) : scaled("Mbit/s", "Gbit/s")(mbit));
  const duration = orDash((seconds) => {
    const s = Math.max(0, Math.round(seconds));
    const parts = [[s / 86400, "d"], [(s / 3600) % 24, "h"], [(s / 60) % 60, "m"], [s % 60, "s"]];
    const first = parts.findIndex(([count]) => count >= 1);
    const shown = parts.slice(first, first + 2).filter(([count]) => count >= 1);
    return first < 0 ? "0s" : shown.map(([count, unit]) => Math.floor(count) + unit).join(" ");
  });
  const dateFormat = new Intl.DateTimeFormat("en", {
    month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23",
  });
  const date = (at) => (Math.abs(at) < 8e12 ? dateFormat.format(at * 1000) : "–");
  const AXES = {
    step: { tick: compact, label: (x) => `Step ${whole(x)}` },
    tokens_reported: { tick: compact, label: (x) => `${compact(x)} tokens` },
    seconds: { tick: duration, label: duration },
  };
  const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800]
    .concat([1, 2, 3, 6, 12, 24, 48, 168, 336, 720, 2400, 8760].map((hours) => hours * 3600));
  const COUNT_STEPS = [...Array(19).keys()].flatMap((power) => [1, 2, 5].map((digit) => digit * 10 ** power));

  // --- DOM -----------------------------------------------------------------------------------------------------------
  const $ = (id) => document.getElementById(id);
  const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

  function el(spec, properties, ...children) {
    const [tag, ...classes] = spec.split(".");
    const node = document.createElement(tag || "div");
    if (classes.length) node.className = classes.join(" ");
    const { fill, style, ...attributes } = properties ?? {};
    if (fill) node.style.setProperty("--fill", `var(--${fill})`);
    Object.assign(node.style, style);
    for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
    node.append(...children.flat().filter((child) => child));
    return node;
  }

  // Leaves unchanged children in place, so that a selection or a tooltip survives an update.
  function show(id, ...children) {
    const parent = $(id);
    const fresh = children.flat().filter((child) => child);
    fresh.forEach((child, i) => {
      const old = parent.children[i];
      if (!old) parent.append(child);
      else if (!old.isEqualNode(child)) old.replaceWith(child);
    });
    while (parent.children.length > fresh.length) parent.lastChild.remove();
  }

  const key = (fill, label) => el("span.key", { fill }, label);
  const pair = (label, value) => el(".pair", null, label, el("span", null, value));
  const meter = (parts) =>
    el(".meter", null, parts.map(([fill, share]) => share > 0 && el("i", { fill, style: { width: `${100 * share}%` } })));
  // Punctuation stays on the line of the code that it follows.
  const withCode = (text) =>
    text.split(/((?:`[^`]+`|--[a-z][a-z-]+(?: \d+)?)[.,;:]?)/).map((part, i) => {
      if (i % 2 === 0) return part;
      const [, code, punctuation] = part.match(/^`?(.*?)`?([.,;:]?)$/s);
      return el("span.unbroken", null, el("code", null, code), punctuation);
    });

  // Messages are written for a terminal. A first word that may be a learner's name keeps its case.
  function capitalized(text) {
    const isName = view.learners.some((row) => text.startsWith(row.name));
    return withCode((isName ? text : text.charAt(0).toUpperCase() + text.slice(1)) + (/[.?]$/.test(text) ? "" : "."));
  }

  // --- derived values ------------------------------------------------------------------------------------------------
  const isOver = () => ["finished", "stopped"].includes(view.run.state);
  const isStale = () => !isOver() && (view.run.state === "unknown" || !view.is_live || ui.offline);
  const known = (points) => points.filter(([, y]) => y != null);
  const column = (values) => view.history.step.map((step, i) => [step, values[i]]);

  // Colors follow the order of the first joins, so a learner keeps its color when others come and go.
  function learnerFill(name) {
    const index = view.history.join_order.indexOf(name);
    return index < 0 ? "idle" : `learner-${index % LEARNER_COLORS}`;
  }
  const learnerDot = (name) => el("span.dot", { fill: learnerFill(name) });

  function loggedCurves() {
    const curves = new Map(Object.entries(view.history.logged));
    for (const [name, point] of Object.entries(view.logged)) {
      const points = curves.get(name) ?? [];
      if (!(points.at(-1)?.[0] >= point[0])) curves.set(name, [...points, point]);
    }
    return curves;
  }

  // The global model's loss comes from the evaluator, or else from session.log().
  function globalLoss() {
    if (view.history.validation.length) return { name: "Validation", points: view.history.validation };
    const curves = loggedCurves();
    const name = [...curves.keys()].find((each) => /^(eval|val|valid|validation|test)[_/.-]loss$/i.test(each));
    return name && { name, points: curves.get(name) };
  }

  // Evaluations are dated by step, and joins by time. The samples around them give their place on the other axes.
  function onAxis(points, datedBy = "step") {
    const dates = [0, ...view.history[datedBy], view.run[datedBy] ?? 0];
    const values = [0, ...view.history[ui.axis], view.run[ui.axis] ?? 0];
    return points.map(([at, y]) => {
      const i = dates.findIndex((each) => each >= at);
      if (ui.axis === datedBy || i === 0) return [at, y];
      if (i < 0) return [Math.max(...values), y];
      return [values[i - 1] + ((values[i] - values[i - 1]) * (at - dates[i - 1])) / (dates[i] - dates[i - 1]), y];
    });
  }
  const sampled = (values) => view.history[ui.axis].map((x, i) => [x, values[i]]);

  function lostShare() {
    const settled = view.run.tokens_merged + view.run.tokens_lost;
    return settled && view.run.tokens_reported ? view.run.tokens_lost / view.run.tokens_reported : null;
  }

  const lostByCause = () =>
    Object.entries(CAUSES)
      .map(([cause, label]) => ({ cause, label, tokens: view.run[`tokens_lost_${cause}`] }))
      .filter(({ tokens }) => tokens > 0)
      .sort((a, b) => b.tokens - a.tokens);

  function trafficRatio() {
    const sent = view.run.bytes_up + view.run.bytes_down;
    const ratio = sent && view.run.bytes_f32_allreduce / sent;
    if (!ratio) return "";
    const times = (x) => (x < 10 ? x.toFixed(1) : whole(x));
    return ratio >= 1 ? `${times(ratio)}× less traffic than data-parallel` : `${times(1 / ratio)}× more traffic than data-parallel`;
  }

  function checkpointAge() {
    if (!view.run.saved_at) return view.is_live ? "none yet" : "unknown";
    return embedded ? date(view.run.saved_at) : `${duration(view.now - view.run.saved_at)} ago`;
  }

  // --- the four questions --------------------------------------------------------------------------------------------
  // Each answer is [tone, value, unit, explanation].
  function isLearning() {
    const [tone, loss, name, note] = view.learning; // see monitor/verdict.py
    return [tone, tone === "critical" ? "NaN" : precise(loss), name, note];
  }

  function isContributing() {
    const having = (activity) => view.learners.filter((row) => row.activity === activity);
    const describe = (rows, what) =>
      rows.length > 0 && (rows.length === 1 ? `${rows[0].name} ${what}` : `${rows.length} ${what}`);
    if (!view.learners.length) return ["neutral", "–", "", isOver() ? "No summary of the learners" : isStale() ? "No current data" : "No learner has joined yet"];
    const outliers = view.learners.filter((row) => row.outlier_reason && (isOver() || row.activity !== "left"));
    const outlierNote = describe(outliers, outliers.length === 1 ? "is an outlier" : "are outliers");
    if (isOver()) {
      const poor = view.learners.filter((row) => !(row.merged_share >= 0.5));
      const count = `${view.learners.length - poor.length} of ${view.learners.length}`;
      const losers = poor.filter((row) => row.merged_share != null);
      const explanation = describe(losers, "lost most work") || describe(poor, "had no work merged") || outlierNote || describe(having("lost"), "lost before the end");
      return [poor.length || outlierNote ? "warning" : "ok", count, "contributed", explanation || "All had most of their work merged"];
    }
    const problems = ["lost", "losing", "stalled"].map((each) => describe(having(each), ACTIVITIES[each].label.toLowerCase())).concat(outlierNote);
    const notes = [...problems, describe(having("joining"), "joining")].filter((note) => note);
    const training = having("training").length;
    const tone = problems.some((note) => note) ? (training ? "warning" : "critical") : training && !view.run.blocked ? "ok" : "neutral";
    const present = view.learners.length - having("left").length;
    const fine = training ? `Merges include ${percent(view.run.merge_participation)} of learners on average` : "All learners have left";
    if (isStale()) return ["neutral", `${training} of ${present}`, "when last seen", notes.join(", ") || "No current data"];
    if (view.run.blocked) return [tone, `${training} of ${present}`, "training", notes.join(", ") || "Nothing is being merged"];
    return [tone, `${training} of ${present}`, "contributing", notes.join(", ") || fine];
  }

  function isWorkLost() {
    const share = lostShare();
    if (share == null) return ["neutral", "–", "", "Nothing merged yet"];
    const [cause] = lostByCause();
    const isLosing = view.alerts.some((alert) => alert.kind === "work_lost");
    const isNormal = cause?.cause === "overwritten" && !view.main_loss.cause && !isLosing;
    const explanation = cause ? `Main cause: ${cause.label.toLowerCase()}${isNormal ? " (normal)" : ""}` : share ? "Cause unknown" : "All finished work is in the model";
    // With --adopt overwrite, a healthy run loses the few steps that overlap with each merge.
    const avoidable = share && share * (1 - view.run.tokens_lost_overwritten / view.run.tokens_lost);
    return [share >= 0.25 || avoidable >= 0.1 || isLosing ? "warning" : "ok", percent(share), "of tokens lost", explanation];
  }

  function isSafe() {
    const run = view.run;
    const storage = view.alerts.find((alert) => alert.kind === "storage");
    const checkpoint = `Last checkpoint: ${checkpointAge()}`;
    if (storage) return ["critical", isOver() ? "Not saved" : "Not saving", "", checkpoint];
    if (run.state === "unknown") return ["critical", "No syncer", "", checkpoint];
    if (run.state === "finished") return ["ok", "Saved", "final model", `After step ${whole(run.step)}`];
    if (run.state === "stopped") return ["neutral", "Stopped", `at step ${whole(run.step)}`, checkpoint];
    if (run.blocked) return ["critical", "Blocked", `for ${duration(run.blocked_seconds)}`, checkpoint];
    if (!run.durable_version) return ["neutral", "–", "", run.saved_at || isStale() ? checkpoint : "Nothing to save yet"];
    return ["ok", "Saved", `through step ${whole(run.step)}`, run.saved_at ? checkpoint : "Every merge is logged to storage"];
  }

  function drawAnswers() {
    const questions = [
      ["loss", "Is the model learning?", isLearning],
      ["learners", "Is every machine contributing?", isContributing],
      ["work", "Is work being lost?", isWorkLost],
      ["safety", "Is the run safe?", isSafe],
    ];
    show("answers", questions.map(([target, question, answer]) => {
      const [tone, value, unit, explanation] = answer();
      const shownTone = tone === "ok" && isStale() ? "neutral" : tone; // old values must not look reassuring
      return el(`a.answer.${shownTone}`, { href: `#${target}`, id: `answer-${target}` },
        el("h2", null, question, el("span.icon", { role: "img", "aria-label": shownTone })),
        el("p.value", null, el("b", null, value), unit),
        el("p.note", null, explanation));
    }));
  }

  // --- header and alerts ---------------------------------------------------------------------------------------------
  function drawHeader() {
    const run = view.run;
    let [label, tone] = own(STATES, run.state) ?? [run.state, "neutral"];
    if (run.blocked && run.state !== "unknown") [label, tone] = ["Blocked", "critical"];
    if (isStale() && tone !== "critical") [label, tone] = ["No live data", "warning"];
    if (view.alerts.some((alert) => alert.kind === "failed")) [label, tone] = ["Failed", "critical"];
    if (ui.offline && !isOver()) [label, tone] = ["Disconnected", "neutral"];
    const timeShare = run.max_time_seconds ? run.time_used_seconds / run.max_time_seconds : 0;
    const done = run.steps_total ? Math.min(1, Math.max(run.step / run.steps_total, timeShare)) : 0;
    document.title = `${run.run} · ${label}`;
    $("name").textContent = run.run;
    Object.assign($("state"), { textContent: label, className: `pill ${tone}`, hidden: false });
    const total = run.steps_total ? ` of ${whole(run.steps_total)}` : "";
    $("position").textContent = total || run.step ? `Step ${whole(run.step)}${total}` : isStale() ? "" : "Not started";
    const isMoving = !isOver() && !isStale() && !run.blocked;
    $("pace").textContent = [
      run.passes != null && run.passes_total && `pass ${run.passes.toFixed(2)} of ${run.passes_total.toFixed(2)}`,
      isMoving && run.tokens_per_second && `${compact(run.tokens_per_second)} tokens/s`,
      run.seconds && `${duration(run.seconds)} elapsed`,
      isMoving && run.seconds_left != null && `${duration(run.seconds_left)} left`,
    ].filter((part) => part).join(" · ");
    $("progress").setAttribute("aria-valuenow", Math.floor(100 * done));
    $("progress").firstChild.style.width = `${100 * done}%`;
    $("footer").textContent = `Decoupled DiLoCo ${view.version} · ${embedded ? "Report from" : "Updated"} ${date(view.now)}`;
  }

  function drawAbout() {
    const run = view.run;
    const batches = view.learners.map((row) => row.batch_tokens).filter((tokens) => tokens > 0);
    const [least, most] = [Math.min(...batches), Math.max(...batches)];
    const tokens = most > 1.1 * least ? `${whole(least)} to ${whole(most)}` : whole(most);
    const facts = [
      ["Model", run.model_name, run.parameters && `${compact(run.parameters)} trainable parameters`],
      ["Data", view.data_name, run.dataset_rows && `${whole(run.dataset_rows)} ${run.batch_sequences ? "sequences" : "rows"}`],
      ["Distinct rows", run.tokens_reported && (run.distinct_rows ? `at most ${Math.round(100 * run.distinct_rows)}%` : "unknown")],
      ["Batch per learner", run.batch_sequences && `${whole(run.batch_sequences)} sequence${run.batch_sequences > 1 ? "s" : ""}`, batches.length && `${tokens} tokens`],
      ["Peak learning rate", run.peak_lr && (run.peak_lr < 0.01 ? (+run.peak_lr.toPrecision(3)).toExponential() : significant(3)(run.peak_lr))],
    ].map(([label, ...parts]) => [label, parts.filter((part) => part).join(", ")]);
    show("about", facts.map(([label, text]) => text && el("div", null, el("dt", null, label), el("dd", null, text))));
    $("worth").hidden = !view.worth;
    show("worth", el("h2", null, isOver() ? "Was it worth it?" : "Is it worth it?"), el("p", null, `${view.worth}.`));
  }

  function drawAlerts() {
    const levels = ["critical", "warning", "info"];
    const alerts = [...(view?.alerts ?? [])].sort((a, b) => levels.indexOf(a.level) - levels.indexOf(b.level));
    if (ui.offline && !(view && isOver())) alerts.unshift({ level: "warning", title: "Not connected", message: ui.offline });
    const rest = alerts.length > SHOWN_ALERTS + 1 ? alerts.splice(SHOWN_ALERTS) : [];
    if (rest.length) alerts.push({ level: rest[0].level, title: `${rest.length} more`, message: rest.map((each) => each.title).join("; ") });
    show("alerts", alerts.map(({ level, title, message }) =>
      el(`.alert.${level}`, null, el("span.icon"), el("p", null, el("strong", null, title), view ? capitalized(message) : message))));
  }

  // --- charts --------------------------------------------------------------------------------------------------------
  // A curve is {label, fill, points, width, faint, dots}. Faint curves appear in the tooltip only near the pointer.
  function drawChart(box, curves, { empty, logScale = false, fromZero = false, baselines = {}, joins = [] }) {
    const usable = (y) => y != null && (!logScale || y > 0);
    const drawn = curves.filter((curve) => curve.points.some(([, y]) => usable(y)));
    const shape = JSON.stringify([ui.axis, logScale, color("text"), baselines, drawn.map(({ points, ...style }) => style)]);
    let chart = charts.get(box);
    if (chart?.shape !== shape) {
      chart?.plot?.destroy();
      box.replaceChildren(drawn.length ? "" : el("p.empty", null, withCode(empty)));
      charts.set(box, (chart = { shape, zoomed: false }));
    }
    if (!drawn.length) return;
    chart.joins = joins;
    const data = uPlot.join(drawn.map(({ points }) => {
      const sorted = [...new Map(points)].sort((a, b) => a[0] - b[0]);
      return [sorted.map(([x]) => x), sorted.map(([, y]) => (usable(y) ? y : null))];
    }));
    if (!chart.plot) chart.plot = createPlot(box, chart, drawn, data, { logScale, fromZero, baselines });
    else if (!chart.zoomed) chart.plot.setData(data);
  }

  function createPlot(box, chart, curves, data, { logScale, fromZero, baselines }) {
    const family = getComputedStyle(document.body).fontFamily;
    const axis = { stroke: color("muted"), font: `12px ${family}`, ticks: { show: false } }; // uPlot scales only whole sizes
    const tooltip = el(".tooltip", { hidden: "" });
    const linear = (_, min, max) => (fromZero ? [0, max * 1.1 || 1] : uPlot.rangeNum(min, max, 0.08, true));
    const plot = new uPlot({
      width: box.clientWidth,
      height: box.clientHeight,
      padding: [8, 18, 0, 0],
      legend: { show: false },
      cursor: { y: false, points: { show: false } },
      scales: {
        x: { time: false, range: (_, min, max) => (chart.zoomed ? [min, max] : [0, Math.max(1, data[0].at(-1), max)]) },
        y: logScale ? { distr: 3, range: (_, min, max) => [min / 1.1, max * 1.1] } : { range: linear },
      },
      axes: [
        {
          ...axis, size: 24, space: 70, grid: { show: false }, incrs: ui.axis === "seconds" ? TIME_STEPS : COUNT_STEPS,
          values: (_, ticks) => ticks.map(AXES[ui.axis].tick),
        },
        {
          ...axis, size: 50, space: 36, grid: { stroke: color("line"), width: 1 }, filter: (_, ticks) => ticks,
          values: (_, ticks) => ticks.map(significant(4)), ...(logScale && { splits: logTicks }),
        },
      ],
      series: [{}, ...curves.map((curve) => ({
        stroke: color(curve.fill),
        width: curve.width ?? 2,
        alpha: curve.faint ? Math.max(0.25, 1.7 / Math.sqrt(curves.length + 1)) : 1,
        points: { show: curve.dots ?? false, size: 6, fill: color(curve.fill) },
      }))],
      hooks: {
        drawAxes: [(u) => drawBaselines(u, baselines, family)],
        draw: [(u) => drawJoins(u, chart.joins)],
        setCursor: [(u) => drawTooltip(u, curves, chart.joins, tooltip)],
      },
    }, data, box);
    plot.over.append(tooltip);
    // Dragging zooms in and freezes the chart. A double click returns to the live view.
    plot.over.addEventListener("mousemove", () => (chart.zoomed ||= plot.select.width > 0));
    plot.over.addEventListener("dblclick", () => ((chart.zoomed = false), drawCharts()));
    return plot;
  }

  function logTicks(_plot, _axis, min, max) {
    return [...new Set([0.05, 0.275, 0.5, 0.725, 0.95].map((at) => +(min * (max / min) ** at).toPrecision(2)))];
  }

  function drawBaselines(plot, baselines, family) {
    const { ctx, bbox } = plot;
    ctx.save();
    Object.assign(ctx, {
      strokeStyle: color("idle"), fillStyle: color("muted"), lineWidth: uPlot.pxRatio,
      font: `${11 * uPlot.pxRatio}px ${family}`, textAlign: "right", textBaseline: "bottom",
    });
    ctx.setLineDash([4 * uPlot.pxRatio, 4 * uPlot.pxRatio]);
    for (const [name, loss] of Object.entries(baselines)) {
      const y = Math.round(plot.valToPos(loss, "y", true));
      if (!(y > bbox.top + 8 * uPlot.pxRatio && y < bbox.top + bbox.height)) continue;
      ctx.stroke(new Path2D(`M${bbox.left} ${y}h${bbox.width}`));
      ctx.fillText(`${name} baseline`, bbox.left + bbox.width, y - 2 * uPlot.pxRatio);
    }
    ctx.restore();
  }

  // A join is [x, name]. Many joins get only a marker each, and a label is left out if it would cover another one.
  function drawJoins(plot, joins) {
    const { min, max } = plot.scales.x;
    const visible = joins.filter(([x]) => x >= min && x <= max);
    const areFew = visible.length <= LEARNER_COLORS;
    for (const old of plot.over.querySelectorAll(".join-mark")) old.remove();
    let labeledUntil = 0;
    for (const [x, name] of visible) {
      const left = plot.valToPos(x, "x");
      const label = areFew && el("span", null, `${name} joined`);
      plot.over.append(el(areFew ? ".join-mark.line" : ".join-mark", { fill: learnerFill(name), style: { left: `${left}px` } }, label));
      if (!label) continue;
      const width = label.offsetWidth;
      const start = left + width <= plot.over.clientWidth ? left : left - width;
      label.style.left = `${start - left}px`;
      if (start < labeledUntil) label.remove();
      else labeledUntil = start + width;
    }
  }

  function drawTooltip(plot, curves, joins, tooltip) {
    const { idx, left, top } = plot.cursor;
    tooltip.hidden = idx == null;
    if (idx == null) return;
    const rows = curves.flatMap((curve, i) => {
      const at = plot.data[i + 1].findLastIndex((y, j) => j <= idx && y !== undefined);
      const y = plot.data[i + 1][at];
      return y == null ? [] : [{ curve, y, distance: curve.faint ? Math.abs(plot.valToPos(y, "y") - top) : -1 }];
    });
    const nearest = rows.sort((a, b) => a.distance - b.distance).slice(0, 6);
    const nearJoins = joins.filter(([x]) => Math.abs(plot.valToPos(x, "x") - left) < 6).slice(0, 3);
    tooltip.replaceChildren(
      el("p.note", null, AXES[ui.axis].label(plot.data[0][idx])),
      ...nearJoins.map(([, name]) => el("p", null, el("span.key.join", { fill: learnerFill(name) }, `${name} joined`))),
      ...nearest.map(({ curve, y }) => pair(key(curve.fill, curve.label), precise(y))));
    const flipped = left + 12 + tooltip.offsetWidth > plot.over.clientWidth;
    tooltip.style.left = `${flipped ? Math.max(0, left - 12 - tooltip.offsetWidth) : left + 12}px`;
  }

  function drawCharts() {
    const history = view.history;
    const evaluated = globalLoss();
    const isSparse = (points) => known(points).length < 40;
    const learners = Object.entries(history.losses).map(([label, losses]) => (
      { label, fill: learnerFill(label), faint: true, width: 1.25, points: sampled(losses) }));
    const main = [
      { label: "Training (mean)", fill: evaluated ? "muted" : "accent", width: evaluated ? 1.5 : 2,
        points: sampled(history.loss), dots: known(sampled(history.loss)).length === 1 },
      evaluated && { label: evaluated.name, fill: "accent", width: 2.5, points: onAxis(evaluated.points), dots: isSparse(evaluated.points) },
    ].filter((curve) => curve && known(curve.points).length);
    const unit = (curve) => (curve.label === "Validation" ? "Validation (nats/byte)" : curve.label);
    show("loss-legend", [...main].reverse().map((curve) => key(curve.fill, unit(curve))));
    const joins = onAxis(history.joins.filter(([seconds]) => seconds > START_SECONDS), "seconds");
    const hasLegend = learners.length > 1 && learners.length <= LEARNER_COLORS;
    show("learner-legend",
      hasLegend && learners.map(({ fill, label }) => key(fill, label)),
      learners.length > LEARNER_COLORS && el("span", null, "Thin lines: each learner"),
      main.length > 0 && joins.length > 0 && el("span.key.join", { fill: "muted" }, "A learner joined"));
    drawChart($("loss-chart"), [...(learners.length > 1 ? learners : []), ...main], {
      logScale: ui.logScale,
      baselines: history.baselines,
      joins,
      empty: view.run.merges ? "No loss was reported. Pass it to `session.step(loss=...)`." : "The loss appears after the first steps.",
    });
    const norms = sampled(history.delta_norm);
    drawChart($("norm-chart"), [{ label: "Delta norm", fill: "accent", width: 1.5, points: known(norms), dots: known(norms).length === 1 }], {
      fromZero: true, empty: "Appears once every fragment has been merged.",
    });

    const metrics = [...loggedCurves()].filter(([name]) => name !== evaluated?.name).sort(([a], [b]) => a.localeCompare(b));
    const cards = new Map([...$("metrics").children].map((card) => [card.dataset.name, card]));
    for (const [name, points] of metrics) {
      const card = cards.get(name) ?? $("metrics").appendChild(
        el(".card", { "data-name": name }, el(".head", null, el("h2", null, name), el("span")), el(".chart")));
      cards.delete(name);
      card.firstChild.lastChild.textContent = points.at(-1)[1] == null ? "NaN" : precise(points.at(-1)[1]);
      drawChart(card.lastChild, [{ label: name, fill: "accent", points: onAxis(points), dots: isSparse(points) }], { empty: "No finite value." });
    }
    for (const card of cards.values()) {
      charts.get(card.lastChild).plot?.destroy();
      charts.delete(card.lastChild);
      card.remove();
    }
  }

  // --- tokens, traffic, durability -----------------------------------------------------------------------------------
  function drawWork() {
    const run = view.run;
    const total = run.tokens_reported;
    $("work-total").textContent = total ? `${compact(total)} trained` : "";
    if (!total) return show("work-body", el("p.empty", null, "No tokens have been trained yet."));
    const settled = run.tokens_merged + run.tokens_lost;
    const parts = [["accent", "Merged", run.tokens_merged], ["idle", "Pending", total - settled], ["amber", "Lost", run.tokens_lost]];
    const share = (label, tokens, note) =>
      el(".share", null, label, el("span", null, compact(tokens)), el("span", null, percent(tokens / total)), note);
    const causes = lostByCause().map(({ cause, label, tokens }) =>
      share(key("amber", label), tokens, cause === view.main_loss.cause && el("p.note.remedy", null, withCode(`${view.main_loss.message}.`))));
    show("work-body",
      meter(parts.map(([fill, , tokens]) => [fill, tokens / total])),
      parts.map(([fill, label, tokens]) => share(key(fill, label), tokens)),
      el(".causes", null, el("p.note", null, run.tokens_lost ? "Lost tokens by cause" : "No work has been lost."), causes));
  }

  function drawTraffic() {
    const { bytes_up: up, bytes_down: down, bytes_f32_allreduce: parallel } = view.run;
    const sent = up + down;
    if (!sent) return show("traffic-body", el("p.empty", null, "No traffic yet."));
    const most = Math.max(sent, parallel);
    show("traffic-body",
      pair("This run", bytes(sent)), meter([["accent", sent / most]]),
      parallel > 0 && [pair("Data-parallel, f32 all-reduce", bytes(parallel)), meter([["idle", parallel / most]])],
      el("p", null, trafficRatio()),
      el("p.note", null, `Learners sent ${bytes(up)} and received ${bytes(down)}.`));
  }

  function drawFacts() {
    const run = view.run;
    const facts = [
      ["Leader", run.leader && !isOver() ? `${run.leader}, term ${run.term}` : null],
      ["Last checkpoint", run.saved_at && checkpointAge()],
      ["Merges", run.merges != null && whole(run.merges)],
      ["Sync interval", run.sync_every && `${whole(run.sync_every)} steps${run.sync_choice ? " (adaptive)" : ""}`],
      ["Quorum", run.quorum && (run.quorum_state === "met" || isOver() ? whole(run.quorum) : run.quorum_state)],
      ["Uptime (merges on schedule)", run.merges && percent(run.uptime)],
      ["Goodput (time spent training)", run.goodput && percent(run.goodput)],
      ["Final model", run.state === "finished" && run.model_hash?.slice(0, 16)],
    ].filter(([, value]) => value);
    show("facts", facts.length
      ? facts.map(([label, value]) => el(".pair", null, el("dt", null, label), el("dd", null, value)))
      : el("p.empty", null, "The syncer has not reported yet."));
  }

  // --- learners and events -------------------------------------------------------------------------------------------
  function describeEvent(event) {
    const name = event.event === "syncer_started" && event.resumed ? "syncer_restarted" : event.event;
    const [label, tone = "neutral"] = own(EVENTS, name) ?? [name];
    const detail = `${event.message ?? event.error ?? event.reason ?? event.detail ?? ""}`;
    const hasFailed = name === "syncer_stopped" && event.error;
    return { title: event.learner ? `${event.learner} ${label}` : label, tone: hasFailed ? "critical" : tone, detail };
  }

  // Merges per interval, interpolated between the samples, with the faults of the whole run on top.
  function mergeLane(end, at) {
    const seconds = [0, ...view.history.seconds, end];
    const merges = [0, ...view.history.merges, view.run.merges ?? 0];
    const total = (time) => {
      const i = seconds.findIndex((each) => each >= time);
      if (i <= 0) return i ? merges.at(-1) : 0;
      return merges[i - 1] + ((merges[i] - merges[i - 1]) * (time - seconds[i - 1])) / (seconds[i] - seconds[i - 1]);
    };
    const bars = Math.max(1, Math.min(innerWidth < 620 ? 48 : 80, view.history.seconds.length, merges.at(-1)));
    const counts = Array.from({ length: bars }, (_, i) => total(((i + 1) * end) / bars) - total((i * end) / bars));
    // The end of a run merges all fragments at once, which must not flatten the other bars.
    const busy = counts.filter((count) => count > 0).sort((a, b) => a - b);
    const most = Math.min(busy.at(-1), 2 * busy[busy.length >> 1]);
    const faults = view.history.events
      .filter((event) => !event.learner)
      .map((event) => ({ ...describeEvent(event), seconds: event.seconds }))
      .filter(({ tone }) => tone === "critical" || tone === "warning");
    return el(".lane.merges", { role: "cell" },
      counts.map((count, i) => count > 0.01 * most && el("i", {
        fill: "idle",
        title: `${significant(3)((60 * count * bars) / end)} merges per minute`,
        style: { left: `${(100 * i) / bars}%`, width: `calc(${100 / bars}% - 2px)`, height: `${Math.round(100 * Math.min(1, count / most))}%` },
      })),
      faults.map(({ title, tone, seconds: time }) =>
        el("i.fault", { fill: tone === "critical" ? "red" : "amber", title: `${title} at ${duration(time)}`, style: { left: at(time) } })));
  }

  function drawLearners() {
    const end = Math.max(view.run.seconds ?? 0, view.history.seconds.at(-1) ?? 0, 1);
    const at = (seconds) => `${Math.min(100, (100 * seconds) / end).toFixed(1)}%`;
    const cell = (spec, text, label) => el(`span.${spec}`, { role: "cell", ...(label && { "data-label": label }) }, text);
    const order = Object.keys(ACTIVITIES);
    const rank = (row) => (isOver() && row.merged_share < 0.5 ? -1 : order.indexOf(row.activity));
    const lastKnown = ([name, changes]) => ({ name, activity: !isOver() && own(ACTIVITIES, changes.at(-1)[1]) ? changes.at(-1)[1] : "left" });
    const listed = view.learners.length ? view.learners : Object.entries(view.history.states).map(lastKnown);
    const learners = [...listed].sort((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name, "en", { numeric: true }));
    const hasHosts = new Set(learners.map((row) => row.host)).size > 1;
    const labels = ["Merged", "Weight", "Tokens/s", "Loss", "RTT", "Uplink"];

    const rows = (ui.allLearners ? learners : learners.slice(0, SHOWN_LEARNERS)).map((row) => {
      const changes = own(view.history.states, row.name) ?? [];
      const periods = changes.map(([from, state], i) => {
        const [activity, to] = [own(ACTIVITIES, state), changes[i + 1]?.[0] ?? end];
        return activity?.fill && (to > from || i === changes.length - 1) && el("i", {
          fill: activity.fill,
          title: `${activity.label} from ${duration(from)}${changes[i + 1] ? ` to ${duration(to)}` : ""}`,
          style: { left: at(from), right: at(Math.max(0, end - to)) },
        });
      });
      const { label, tone } = ACTIVITIES[row.activity];
      const values = [
        percent(row.merged_share),
        percent(row.weight_share),
        compact(row.tokens_per_second),
        precise(row.loss),
        scaled("ms", "s")(row.rtt_ms),
        bitRate(row.uplink_mbit),
      ];
      const isFlagged = [row.merged_share != null && row.merged_share < 0.5, Boolean(row.outlier_reason)];
      return el(".row", { role: "row", "data-learner": row.name },
        el("span.name", { role: "rowheader", title: [row.name, row.host, row.device].filter((part) => part).join(" · ") },
          learnerDot(row.name), row.name, hasHosts && el("span.note", null, row.host)),
        cell(`toned.${tone}`, view.run.state === "finished" && row.activity === "left" ? "Done" : label),
        el(".lane", { role: "cell" }, periods),
        values.map((value, i) => cell(isFlagged[i] ? "toned.warning" : "number", value, labels[i])));
    });

    const tick = TIME_STEPS.find((step) => end / step <= (innerWidth < 1200 ? 4 : 8)) ?? end;
    const ticks = Array.from({ length: Math.ceil((0.92 * end) / tick) }, (_, i) => el("span", { style: { left: at(i * tick) } }, duration(i * tick)));
    const header = (text) => el("span", { role: "columnheader" }, text);
    show("learner-rows", learners.length ? [
      el(".row.heading", { role: "row" }, header("Name"), header("State"), el(".ticks", { role: "columnheader" }, ticks), labels.map(header)),
      el(".row.rate", { role: "row" }, cell("note", "Merge rate of the run"), cell("note", ""), mergeLane(end, at)),
      ...rows,
    ] : el("p.empty", null, isOver() || isStale() ? "No learner was recorded." : withCode("No learner has joined yet. Start one with `diloco learner`.")));
    show("timeline-legend",
      ["training", "joining", "stalled", "losing", "lost"].map((each) => key(ACTIVITIES[each].fill, ACTIVITIES[each].label)),
      $("learner-rows").querySelector(".fault") && el("span.key.diamond", { fill: "amber" }, "Hub fault"));
    $("more").hidden = learners.length <= SHOWN_LEARNERS;
    $("more").textContent = ui.allLearners ? "Show fewer" : `Show all ${learners.length} learners`;
  }

  function drawEvents() {
    const rows = view.history.events.map((event) => {
      const { title, tone, detail } = describeEvent(event);
      return el("li", null, el("time", null, date(event.at)),
        el("p", null, event.learner && learnerDot(event.learner), el(`b.toned.${tone}`, null, title), detail && el("span.note", null, capitalized(detail))));
    });
    show("event-rows", rows.length ? rows.reverse() : el("li.empty", null, "No events yet."));
  }

  // --- main ----------------------------------------------------------------------------------------------------------
  function draw() {
    document.querySelector("main").hidden = !view;
    if (!view) return void ($("name").textContent = ui.offline || "Loading…");
    for (const part of [drawHeader, drawAbout, drawAlerts, drawAnswers, drawWork, drawLearners, drawFacts, drawTraffic]) part();
    // The history of a long run changes rarely, and is the expensive part to draw.
    const inputs = JSON.stringify([view.history.revision, view.logged, ui, color("text")]);
    if (inputs !== drawnInputs) for (const part of [drawEvents, drawCharts]) part();
    drawnInputs = inputs;
  }

  async function poll() {
    if (!document.hidden || !view) {
      try {
        const url = `api/view?revision=${view?.history.revision ?? ""}`;
        const response = await fetch(url, { signal: AbortSignal.timeout(20000) });
        if (!response.ok) throw new Error(response.status === 401 ? "its token has changed" : `HTTP ${response.status}`);
        const fresh = await response.json();
        view = { ...fresh, history: fresh.history ?? view.history };
        ui.offline = "";
      } catch (error) {
        const since = view ? ` These values are from ${date(view.now)}.` : "";
        ui.offline = `The dashboard server does not answer (${error.message}).${since} Retrying.`;
      }
      queueMicrotask(draw); // so that an error in it cannot end the polling
    }
    const isEnding = view && !ui.offline && !isOver() && (view.run.state === "draining" || (view.run.seconds_left ?? Infinity) < 5);
    setTimeout(poll, isEnding ? ENDING_POLL_MS : POLL_MS);
  }

  for (const button of $("axis").children) {
    button.onclick = () => {
      ui.axis = button.dataset.axis;
      for (const other of $("axis").children) other.setAttribute("aria-pressed", other === button);
      draw();
    };
  }
  $("scale").firstChild.onclick = ({ target }) => {
    target.setAttribute("aria-pressed", (ui.logScale = !ui.logScale));
    draw();
  };
  $("more").onclick = () => {
    ui.allLearners = !ui.allLearners;
    draw();
  };
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  const resized = new ResizeObserver(() => {
    for (const [box, { plot }] of charts) plot?.setSize({ width: box.clientWidth, height: box.clientHeight });
  });
  for (const box of [document.body, $("loss-chart")]) resized.observe(box);

  if (embedded) {
    view = embedded;
    draw();
  } else {
    poll();
  }
})();
