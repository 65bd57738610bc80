// Charts of a node's or pod's resource usage, from the history that nodes record.

import { json, place, query } from './api.mjs';
import { h } from './dom.mjs';
import { bytes } from './text.mjs';

const METRICS = { group: 'metrics.k8s.io', version: 'v1beta1' };
const TITLES = {
  cpuNanoCores: 'CPU', memoryBytes: 'Memory', networkBytesPerSecond: 'Network', diskBytesPerSecond: 'Disk',
  gpuPercent: 'GPU', gpuMemoryBytes: 'GPU memory', storageBytes: 'Storage',
};
/** Metrics that nearly every object has. Their charts are laid out before the data arrives. */
const USUAL = { nodes: ['cpuNanoCores', 'memoryBytes', 'networkBytesPerSecond', 'diskBytesPerSecond', 'storageBytes'], pods: ['cpuNanoCores', 'memoryBytes', 'networkBytesPerSecond', 'diskBytesPerSecond'] };
/** Time ranges: duration, label, and minutes between axis ticks. */
const LENGTHS = [['1h', 'hour', 15], ['24h', 'day', 360], ['168h', 'week', 1440]];
const POINTS = 90;

/** Merges an object's series from all nodes that recorded it. */
export function merged({ nodes }) {
  const told = nodes.map(({ history }) => history).filter(Boolean);
  const figures = {};
  for (const { machine, pods = [] } of told) {
    for (const [name, values] of Object.entries(machine ?? pods[0]?.figures ?? {})) {
      figures[name] = values.map((value, at) => value ?? figures[name]?.[at] ?? null);
    }
  }
  return { from: Date.parse(told[0]?.from ?? ''), step: (told[0]?.stepSeconds ?? 0) * 1000, figures };
}

/** Formats a value in the unit of the named metric. */
export function amount(name, value) {
  if (name === 'gpuPercent') return `${value} %`;
  if (name === 'cpuNanoCores') {
    const cores = Number((Math.ceil(value / 1e6) / 1000).toPrecision(3));
    return `${cores} ${cores === 1 ? 'core' : 'cores'}`;
  }
  return `${bytes(value)}${name.endsWith('PerSecond') ? '/s' : ''}`;
}

/** The axis maximum for `highest`: a round number whose half is also round. */
export function top(name, highest) {
  if (name === 'gpuPercent') return 100;
  const isCpu = name === 'cpuNanoCores';
  let unit = isCpu ? 1e7 : 1024;
  while (!isCpu && highest > 1000 * unit) unit *= 1024;
  for (; ; unit *= 10) {
    const found = [1, 2, 4, 6, 8, 10].find((count) => count * unit >= highest);
    if (found) return found * unit;
  }
}

/** Axis ticks in local time; midnight is labelled with the weekday. */
export function times(from, until, minutes) {
  const first = new Date(from);
  const found = [];
  for (let count = 0; ; count += 1) {
    const at = new Date(first.getFullYear(), first.getMonth(), first.getDate(), 0, count * minutes);
    if (at >= until) return found;
    const isDay = at.getHours() + at.getMinutes() === 0;
    const form = isDay ? { weekday: 'short' } : { hour: '2-digit', minute: '2-digit', hourCycle: 'h23' };
    if (at >= from) found.push({ at: at.getTime(), text: at.toLocaleString([], form) });
  }
}

/** The pods with the highest usage in one step of a node's history. */
export function busiest({ nodes }, name, at) {
  const pods = nodes.flatMap(({ history }) => history?.pods ?? []);
  return pods.map(({ namespace, name: pod, figures }) => ({ pod: `${namespace}/${pod}`, value: figures[name]?.[at] ?? 0 }))
    .filter(({ value }) => value > 0).sort((a, b) => b.value - a.value).slice(0, 3);
}

const clock = (at) => new Date(at).toLocaleString([], { weekday: 'short', hour: '2-digit', minute: '2-digit', hourCycle: 'h23' });
const highestAt = (values) => values.reduce((best, value, at) => (value !== null && value > (values[best] ?? -1) ? at : best), 0);

/** A chart, and `point(at)`, which shows the value of one step, or the peak if none is given. */
function chart(name, values, { from, step }, minutes, pods) {
  const peak = highestAt(values);
  const end = top(name, values[peak] ?? 0);
  const bars = values.map((value, at) => {
    // The current, incomplete minute is not a gap.
    const bar = h('i', { class: value === null && at < values.length - 1 ? 'gap' : null });
    if (value !== null) bar.style.height = `${100 * value / end}%`;
    return bar;
  });
  const until = from + values.length * step;
  const axis = values.length ? times(from, until, minutes) : [];
  const marks = axis.map(({ at, text }) => {
    const part = (at - from) / (until - from);
    // Labels do not fit at the edge.
    const mark = h('span', { class: 'time' }, part < 0.87 && text);
    mark.style.left = `${100 * part}%`;
    return mark;
  });
  const says = h('span', {}, values.length ? '' : '…');
  const who = pods && name !== 'storageBytes' && h('small', { class: 'who-most' });
  const cursor = h('b', { class: 'cursor-line', hidden: true });
  const plot = h('div', { class: 'plot', 'aria-hidden': 'true' }, marks, h('div', { class: 'bars' }, bars), cursor);
  const labels = h('div', { class: 'scale', 'aria-hidden': 'true' }, [end, end / 2, 0].map((value) => h('span', {}, values.length > 0 && (value ? amount(name, value) : '0'))));
  const point = (chosen) => {
    if (!values.length) return '';
    const at = chosen ?? peak;
    const value = values[at];
    const text = value === null ? 'no data' : `${chosen === undefined ? 'peak ' : ''}${amount(name, value)}`;
    says.textContent = `${text}, ${clock(from + at * step)}`;
    cursor.hidden = chosen === undefined;
    cursor.style.left = `${100 * (at + 0.5) / values.length}%`;
    if (who) {
      const most = busiest(pods, name, at).map((one) => `${one.pod} ${amount(name, one.value)}`);
      who.textContent = most.length ? `Pods: ${most.join(', ')}` : '';
      who.title = who.textContent;
    }
    return `${TITLES[name] ?? name} ${text}`;
  };
  point();
  const element = h('figure', {}, h('figcaption', {}, h('strong', {}, TITLES[name] ?? name), says), labels, plot, who);
  return { element, point };
}

/** The usage card for a node or pod; null for other kinds. */
export function used(kind, { metadata }) {
  if (kind.group !== '' || !USUAL[kind.plural]) return null;
  const isNode = kind.plural === 'nodes';
  const charts = h('div', { class: 'charts' });
  let latest = '';
  let shown = [];
  let [begun, step] = [0, 0];
  // The selected time, and the time range of the current charts.
  let moment = null;
  let drawn = '';
  const show = (figures, told, minutes, pods) => {
    shown = Object.keys(TITLES).filter((name) => figures[name]).map((name) => chart(name, figures[name], told, minutes, pods));
    [begun, step] = [told.from, told.step];
    charts.replaceChildren(...shown.map(({ element }) => element));
  };
  const time = h('input', { type: 'range', min: 0, max: 0, disabled: true, oninput: () => choose(Number(time.value)) });
  const choose = (at) => {
    const said = shown.map(({ point }) => point(at));
    moment = at === undefined ? null : begun + at * step;
    if (moment === null) return;
    time.value = at;
    time.setAttribute('aria-valuetext', [clock(begun + at * step), ...said].join(', '));
  };
  const follow = (event) => {
    const plot = event.target.closest?.('.plot');
    if (!plot || time.disabled) return;
    const { left, width } = plot.getBoundingClientRect();
    const count = Number(time.max) + 1;
    choose(Math.min(count - 1, Math.max(0, Math.floor(count * (event.clientX - left) / width))));
  };
  for (const name of ['pointermove', 'pointerdown']) charts.addEventListener(name, follow);
  charts.addEventListener('pointerleave', ({ pointerType }) => pointerType === 'mouse' && choose());
  const draw = async (length) => {
    latest = length;
    const ask = (of, namespace, name, more) => json(`${place({ ...of, ...METRICS }, namespace, name)}${query({ history: length, points: POINTS, ...more })}`);
    try {
      // A user who cannot list all pods still sees the node's own metrics.
      const [answer, pods] = await Promise.all([ask(kind, metadata.namespace, metadata.name),
        isNode ? ask({ plural: 'pods', namespaced: true }, '', '', { node: metadata.name }).catch(() => null) : null]);
      if (latest !== length) return;
      const told = merged(answer);
      const count = Math.max(0, ...Object.values(told.figures).map((values) => values.length));
      const why = answer.nodes.find(({ error }) => error)?.error;
      if (!count && why) throw new Error(why);
      show(told.figures, told, LENGTHS.find(([one]) => one === length)[2], pods);
      Object.assign(time, { max: Math.max(0, count - 1), disabled: !count });
      time.value = time.max;
      drawn = length;
      const at = Math.round((moment - begun) / step);
      if (moment !== null) choose(at >= 0 && at < count ? at : undefined);
      if (!count) charts.replaceChildren(h('small', {}, 'No data yet. Nodes take a sample once a minute.'));
    } catch (error) {
      if (latest !== length) return;
      // Keep the charts while a server or node restarts.
      if (drawn !== length || error.code < 500) {
        [time.disabled, drawn] = [true, ''];
        charts.replaceChildren(h('small', {}, error.message));
      }
    }
    charts.removeAttribute('aria-busy');
  };
  const chosen = () => {
    moment = null;
    charts.setAttribute('aria-busy', 'true');
    draw(choice.value);
  };
  const choice = h('select', { 'aria-label': 'Time range', onchange: chosen },
    LENGTHS.map(([length, text]) => h('option', { value: length, selected: length === '24h' }, text)));
  show(Object.fromEntries(USUAL[kind.plural].map((name) => [name, []])), {}, 1, isNode ? { nodes: [] } : null);
  draw('24h');
  // Nodes sample once a minute. A refresh keeps the selected time.
  const timer = setInterval(() => {
    if (!charts.isConnected) clearInterval(timer);
    else if (!document.hidden) draw(choice.value);
  }, 60_000);
  return h('section', { class: 'card' }, h('header', { class: 'used' }, h('h2', {}, 'Usage in the last ', choice), h('label', {}, 'Time ', time)), charts);
}
