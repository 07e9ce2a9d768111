// The interactive parts of a report: curves, costs against varied settings, and a sortable table. page_data.py writes the data.
"use strict";
const data = JSON.parse(document.getElementById("data").textContent);
const find = id => document.getElementById(id);
const units = ["", "k", "M", "G", "T"];

/** Format a number, with a unit for bytes and bits. */
function text(value, axis = "") {
  if (value == null) return "–";
  if (axis.startsWith("bytes") || axis.endsWith("bits")) {
    const power = Math.min(4, Math.max(0, Math.floor(Math.log10(Math.max(value, 1)) / 3)));
    return `${+(value / 1000 ** power).toPrecision(3)} ${units[power]}${axis.endsWith("bits") ? "bit" : "B"}`;
  }
  return value >= 1e4 ? value.toLocaleString("en", {maximumFractionDigits: 0}) : value && value < 1e-3 ? value.toExponential(1) : `${+value.toPrecision(3)}`;
}

function fill(select, options) {
  for (const [value, name] of options) select.add(new Option(name, value));
  select.parentElement.hidden = select.options.length < 2;
}

/** Ticks of a logarithmic axis: powers of ten, or more where there are few. */
function decades(low, high) {
  const first = Math.floor(Math.log10(low)), count = Math.ceil(Math.log10(high)) - first + 1, step = Math.ceil(count / 10);
  const each = count < 4 ? [1, 2, 5] : [1];
  return Array.from({length: count}, (_, k) => 10 ** (first + k)).filter((_, k) => (first + k) % step === 0)
    .flatMap(power => each.map(part => +(part * power).toPrecision(1))).filter(v => v >= low && v <= high);
}

/** Replace the plot in a box. `series` are options of uPlot. With `live`, the legend shows the values under the cursor. */
function plot(box, x, y, values, series, hooks, live) {
  box.plot?.destroy();
  const axis = (scale, size) => ({
    stroke: "#333", grid: {stroke: "#e6e6e6", width: 1}, ticks: {stroke: "#999", width: 1}, font: "12px system-ui", labelFont: "13px system-ui",
    label: scale.label, labelSize: 22, size, values: (u, splits) => splits.map(v => v == null ? "" : scale.text(v)),
    ...scale.log && {splits: (u, k, low, high) => decades(low, high), filter: (u, splits) => splits},
  });
  const scale = s => ({time: false, distr: s.log ? 3 : 1, range: s.range});
  box.plot = new uPlot({
    width: box.clientWidth, height: Math.max(300, Math.min(440, box.clientWidth * 0.6)), hooks,
    scales: {x: scale(x), y: scale(y)}, axes: [axis(x, 42), axis(y, 64)],
    cursor: {drag: {x: true, y: false}, points: {show: live}, focus: {prox: live ? 16 : -1}}, focus: {alpha: 0.35},
    legend: {live, markers: {dash: (u, k) => !u.series[k].dash?.[1] ? "solid" : u.series[k].dash[0] > 12 ? "dashed" : "dotted"}},
    series: [{label: x.label, value: (u, v) => x.text(v)}, ...series.map(s => ({value: (u, v) => y.text(v), ...s}))],
  }, values, box);
}

// Progress over a cost

const positions = (group, axis) =>
  typeof group.x[axis] === "number" ? group.rounds.map(k => k * group.x[axis]) : group.x[axis];

/** Interpolate a curve, stored as 1000 log10 of its values, at the points of a grid. It is null outside its range. */
function along(costs, values, grid) {
  const x = costs.filter((_, k) => values[k] != null), line = values.filter(value => value != null);
  let k = 0;
  return grid.map(at => {
    if (!x.length || at < x[0] || at > x[x.length - 1]) return null;
    while (k < x.length - 2 && x[k + 1] < at) k++;
    const part = x[k + 1] > x[k] ? (at - x[k]) / (x[k + 1] - x[k]) : 0;
    const value = part ? line[k] + part * (line[k + 1] - line[k]) : line[k];
    return 10 ** (value / 1000);
  });
}

/** The costs at which a group has a value of a metric. */
function recorded(group, metric, axis) {
  if (group.points[metric]) return group.points[metric].x[axis];
  return positions(group, axis).filter((_, k) => group.y[metric][0][k] != null);
}

/** The lines of a group at the points of a grid. A metric that is too sparse for a curve is null between its values. */
function linesOf(group, metric, axis, grid) {
  const points = group.points[metric];
  if (points) return [grid.map(at => points.y[points.x[axis].indexOf(at)] ?? null)];
  return group.y[metric].map(line => along(positions(group, axis), line, grid));
}

function star(ctx, x, y, color) {
  ctx.beginPath();
  for (let k = 0; k < 10; k++) {
    const radius = (k % 2 ? 4 : 10) * devicePixelRatio, angle = k * Math.PI / 5;
    ctx.lineTo(x + radius * Math.sin(angle), y - radius * Math.cos(angle));
  }
  ctx.fillStyle = color;
  ctx.fill();
}

function drawCurves() {
  const axis = find("axis").value, metric = find("metric").value, where = find("where").value, log = find("log").checked;
  const shown = data.groups.filter(group => group.where === where && (group.y[metric] || group.points[metric]) && group.rounds.length > 1)
    .sort((a, b) => data.looks[a.label].order - data.looks[b.label].order); // later ones are thinner, so that earlier ones show
  const all = [...new Set(shown.flatMap(group => recorded(group, metric, axis)))].filter(x => x > 0 || !log).sort((a, b) => a - b);
  const every = Math.ceil(all.length / 1500), last = all[all.length - 1];
  const scattered = shown.flatMap(group => group.points[metric]?.x[axis] ?? []);
  const grid = all.filter((x, k) => k % every === 0 || k === all.length - 1 || scattered.includes(x));
  const lines = shown.map(group => linesOf(group, metric, axis, grid));
  const arrived = shown.filter(group => group.arrivals[metric] > 0 && group.cost[axis][1] > 0);
  find("marks").textContent = `${arrived.length ? "Stars mark where every agent met the target." : ""} ${data.notes[metric]}`;
  const level = data.target[metric];
  const ends = shown.map(group => level && group.cost[axis][1]).filter(Boolean);
  const right = ends.length ? Math.min(1.03 * Math.max(last, ...ends), 1.25 * Math.max(...ends)) : last; // a method that stalls must not stretch the axis
  const start = Math.max(...lines.map(line => line[line.length >> 1].find(y => y != null) ?? 0));

  function path(u, x, y, more) {
    const {ctx} = u;
    ctx.save();
    ctx.beginPath();
    ctx.rect(u.bbox.left, u.bbox.top, u.bbox.width, u.bbox.height);
    ctx.clip();
    ctx.beginPath();
    x.forEach((at, k) => y[k] != null && ctx.lineTo(u.valToPos(at, "x", true), u.valToPos(y[k], "y", true)));
    more(ctx);
    ctx.restore();
  }
  const seen = (u, k) => u.series[k + 1].show;
  const bands = u => lines.forEach((line, k) => line.length === 3 && seen(u, k) &&
    path(u, [...grid, ...[...grid].reverse()], [...line[0], ...[...line[2]].reverse()], ctx => {
      ctx.globalAlpha = 0.18;
      ctx.fillStyle = data.looks[shown[k].label].color;
      ctx.fill();
    }));
  const stroke = (color, dash) => ctx => Object.assign(ctx, {strokeStyle: color, lineWidth: devicePixelRatio}).setLineDash(dash) ?? ctx.stroke();
  const rates = u => {
    if (level) path(u, [u.scales.x.min, u.scales.x.max], [level, level], ctx => {
      stroke("#666", [5, 4])(ctx);
      Object.assign(ctx, {font: `${12 * devicePixelRatio}px sans-serif`, fillStyle: "#666", textAlign: "left", textBaseline: "bottom"});
      ctx.fillText(`target ${text(level)}`, u.bbox.left + 4 * devicePixelRatio, u.valToPos(level, "y", true) - 2);
    });
    for (const group of arrived.filter(group => seen(u, shown.indexOf(group)))) path(u, [], [], ctx =>
      star(ctx, u.valToPos(group.cost[axis][1], "x", true), u.valToPos(group.arrivals[metric], "y", true), data.looks[group.label].color));
    if (find("expected").checked && data.expected.includes(metric)) shown.forEach((group, k) => {
      if (!group.expected || !group.y[metric] || !seen(u, k)) return;
      const x = positions(group, axis), end = x.length - 1, each = x[end] / group.rounds[end], first = 10 ** (group.y[metric].at(group.y[metric].length >> 1)[0] / 1000);
      const parts = Array.from({length: 51}, (_, i) => i / 50).slice(log ? 1 : 0);
      path(u, parts.map(t => t * each * group.expected), parts.map(t => first * 10 ** (-10 * t)), stroke(data.looks[group.label].color, [9, 6]));
    });
  };
  const markers = (u, k) => { // five on each curve, and at other places than on a curve that coincides with it
    const drawn = u.data[k].flatMap((value, i) => value == null ? [] : [i]);
    if (shown[k - 1].points[metric]) return drawn;
    return drawn.length ? [0, 1, 2, 3, 4].map(n => drawn[Math.floor((n + k / u.series.length) / 5 * drawn.length)]) : null;
  };
  const bottom = Math.min(level ?? Infinity, ...arrived.map(group => group.arrivals[metric])) / 2; // with room for the stars
  const valueText = v => v == null ? "–" : v.toExponential(v === 10 ** Math.round(Math.log10(v)) ? 0 : 1);
  const seriesOf = group => {
    const look = data.looks[group.label], known = new Set(recorded(group, metric, axis));
    return {label: group.label, stroke: look.color, dash: look.dash, width: look.width,
      value: (u, v, k, i) => (v == null || known.has(grid[i]) ? "" : "≈ ") + valueText(v),
      points: {show: false, filter: markers, size: 7, fill: look.color}, ...group.points[metric] && {paths: () => null}};
  };
  plot(find("curves"),
    {label: data.axes[axis], text: v => text(v, axis), log, range: (u, a, b) => b === grid[grid.length - 1] ? [a, right] : [a, b]},
    {label: data.metrics[metric], text: valueText, log: true,
      range: (u, a, b) => uPlot.rangeLog(Math.min(a, bottom), Math.min(b, 1e4 * start), 10, true)},
    [grid, ...lines.map(line => line[line.length >> 1])],
    shown.map(seriesOf),
    {drawAxes: [bands], draw: [rates]}, true);
}

// Cost against what varies

function drawCosts() {
  const property = find("property").value, cost = find("cost").value, only = find("only").value;
  const points = data.groups.filter(group => group.numbers[property] != null && group.cost[cost][1] != null && (!only || group.set.includes(only)))
    .sort((a, b) => a.numbers[property] - b.numbers[property]);
  const x = points.map(group => group.numbers[property]), labels = [...new Set(points.map(group => group.label))];
  const spot = (u, k, value) => [u.valToPos(x[k], "x", true), u.valToPos(value, "y", true)];
  const shown = (u, k) => u.series[labels.indexOf(points[k].label) + 1].show;
  const bars = u => { // quartiles, and lines between groups that differ in this property alone
    const before = {};
    points.forEach((group, k) => {
      if (!shown(u, k)) return;
      const [low, middle, high] = group.cost[cost], color = data.looks[group.label].color;
      const others = group.set.filter(set => !set.startsWith(`${property} = `)), key = [group.method, color, ...others].join();
      const line = (from, to, width) => {
        u.ctx.beginPath();
        u.ctx.moveTo(...from);
        u.ctx.lineTo(...to);
        Object.assign(u.ctx, {strokeStyle: color, lineWidth: width * devicePixelRatio}).stroke();
      };
      line(spot(u, k, low), spot(u, k, high ?? middle), 2);
      if (before[key] && others.length < group.set.length) line(before[key], spot(u, k, middle), 0.6);
      before[key] = spot(u, k, middle);
    });
  };
  const names = u => { // of the graphs, upright beside their markers, as far as there is room
    let free = 0;
    for (const value of new Set(x)) {
      const graphs = new Set(points.filter((group, k) => x[k] === value).map(group => group.where));
      const left = u.valToPos(value, "x", true);
      if (property !== "spectral gap" || left + 14 * devicePixelRatio < free) continue;
      u.ctx.save();
      u.ctx.translate(Math.max(left, free) + 7 * devicePixelRatio, u.bbox.top);
      u.ctx.rotate(-Math.PI / 2);
      Object.assign(u.ctx, {font: `${12 * devicePixelRatio}px sans-serif`, fillStyle: "#777", textAlign: "right", textBaseline: "top"});
      u.ctx.fillText([...graphs].slice(0, 3).join("; "), 0, 0, u.bbox.height);
      u.ctx.restore();
      free = Math.max(left, free) + 14 * devicePixelRatio;
    }
  };
  const near = u => { // says which point is under the mouse
    const far = points.map((group, k) => shown(u, k)
      ? Math.hypot(u.valToPos(x[k], "x") - u.cursor.left, u.valToPos(group.cost[cost][1], "y") - u.cursor.top) : Infinity);
    const k = far.indexOf(Math.min(...far)), group = points[k];
    find("point").textContent = far[k] < 30
      ? `${group.label}${group.where && `, ${group.where}`}: ${text(group.cost[cost][1], cost)}, quartiles ${text(group.cost[cost][0], cost)} to ${text(group.cost[cost][2], cost)}`
      : "Hover over a marker for details.";
  };
  const wide = x[0] > 0 && x[x.length - 1] > 4 * x[0];
  const room = (u, a, b) => wide ? [a / 1.15, b * 1.15] : [a - 0.05 * (b - a || 1), b + 0.05 * (b - a || 1)];
  plot(find("costs"), {label: property, text, log: wide, range: room}, {label: data.axes[cost], text: v => text(v, cost), log: true},
    [x, ...labels.map(label => points.map(group => group.label === label ? group.cost[cost][1] : null))],
    labels.map(label => ({label, stroke: data.looks[label].color, paths: () => null,
      points: {show: true, size: 9, width: 2, fill: data.looks[label].hollow ? "#fff" : data.looks[label].color}})),
    {drawAxes: [bars, names], setCursor: [near]}, false);
}

// The table

for (const head of document.querySelectorAll("table.sorts thead th")) {
  head.tabIndex = 0;
  head.onclick = () => {
    const body = head.closest("table").tBodies[0], k = head.cellIndex, down = head.ariaSort === "ascending" ? -1 : 1;
    const key = row => row.cells[k].dataset.value ?? row.cells[k].textContent;
    const order = (a, b) => !a || !b ? !a - !b : down * (isNaN(a) || isNaN(b) ? a.localeCompare(b) : a - b); // what is empty stays last
    for (const other of head.parentElement.cells) other.ariaSort = null;
    head.ariaSort = down > 0 ? "ascending" : "descending";
    body.append(...[...body.rows].sort((a, b) => order(key(a), key(b))));
  };
  head.onkeydown = event => event.key === "Enter" && head.click();
}

onbeforeprint = () => find("notes").open = true;

function start() {
  document.body.classList.add("lives");
  fill(find("metric"), Object.entries(data.metrics));
  fill(find("axis"), Object.entries(data.axes));
  fill(find("where"), [...new Set(data.groups.filter(group => group.rounds.length > 1).map(group => group.where))].map(where => [where, where]));
  fill(find("property"), data.properties.map(name => [name, name]));
  fill(find("cost"), Object.entries(data.axes));
  fill(find("only"), [["", "all"], ...[...new Set(data.groups.flatMap(group => group.set))].map(set => [set, set])]);
  find("metric").value = Object.keys(data.target).find(metric => metric in data.metrics) ?? Object.keys(data.metrics)[0];
  find("axis").value = find("cost").value = data.cost;
  const ends = data.groups.filter(group => group.where === find("where").value).map(group => group.cost[data.cost][1]).filter(Boolean);
  find("log").checked = Math.max(...ends) > 12 * Math.min(...ends);
  const varies = data.properties.length && data.groups.some(group => group.cost.rounds[1] != null);
  find("varied").hidden = !varies;
  find("expected").parentElement.hidden = !data.groups.some(group => group.expected);
  const draw = () => {
    if (Object.keys(data.metrics).length) drawCurves();
    if (varies) drawCosts();
  };
  for (const input of document.querySelectorAll(".live select, .live input")) input.onchange = draw;
  let width = innerWidth;
  onresize = () => innerWidth !== width && (width = innerWidth, draw());
  draw();
}
start();
