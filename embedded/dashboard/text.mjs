// Formats and parses table cells and manifests: ages, quantities, sorting and status colours. No I/O.

const UNITS = { s: 1, m: 60, h: 3600, d: 86_400, y: 31_536_000 };

/** Seconds of `5m3s`, as tables of the API write ages; NaN for anything else. */
export function seconds(text) {
  if (!/^(\d+[smhdy])+$/.test(text)) return NaN;
  return [...text.matchAll(/(\d+)([smhdy])/g)].reduce((sum, [, number, unit]) => sum + number * UNITS[unit], 0);
}

/** The units for each age range. The smaller unit is omitted from `enough` on. */
const SCALE = [
  { below: 10_800, unit: 'm', small: 's', enough: 600 },
  { below: 172_800, unit: 'h', small: 'm', enough: 28_800 },
  { below: 63_072_000, unit: 'd', small: 'h', enough: 691_200 },
  { below: Infinity, unit: 'y', small: 'd', enough: 252_288_000 },
];

/** Formats seconds as kubectl does. */
export function age(total) {
  const whole = Math.max(0, Math.floor(total));
  if (whole < 120) return `${whole}s`;
  const { unit, small, enough } = SCALE.find(({ below }) => whole < below);
  const rest = Math.floor((whole % UNITS[unit]) / UNITS[small]);
  return `${Math.floor(whole / UNITS[unit])}${unit}${whole < enough && rest ? `${rest}${small}` : ''}`;
}

/** The current text of a cell. Ages advance between updates. */
export function cellText(column, cell, row, now) {
  if (cell === null || cell === undefined) return '';
  if (column.name === 'Age' && row.object?.metadata?.creationTimestamp) {
    return age((now - Date.parse(row.object.metadata.creationTimestamp)) / 1000);
  }
  if (/^(Age|Last )/.test(column.name)) {
    const told = seconds(String(cell));
    return Number.isNaN(told) ? String(cell) : age(told + (now - row.at) / 1000);
  }
  return String(cell);
}

/** Formats bytes with a binary unit. */
export function bytes(count) {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(count || 1) / 10)));
  const scaled = count / 1024 ** power;
  return `${power && scaled < 10 ? Number(scaled.toFixed(1)) : Math.floor(scaled)} ${power ? `${'KMGT'[power - 1]}iB` : 'B'}`;
}

/** Formats a quantity such as `23493Mi`; other forms are returned unchanged. */
export function size(quantity) {
  const [, count, unit] = /^(\d+)(?:([KMGT])i)?$/.exec(quantity) ?? [];
  return count ? bytes(count * 1024 ** (' KMGT'.indexOf(unit ?? ' '))) : quantity;
}

const SCALES = { n: 1e-9, u: 1e-6, m: 1e-3, '': 1, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18, Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40, Pi: 2 ** 50, Ei: 2 ** 60 };

/** Parses a quantity such as `250m`, `3Gi` or `129e6`; 0 if it is invalid. */
export function quantity(text) {
  const [, number, unit] = /^([\d.]+(?:[eE][+-]?\d+)?)([a-zA-Z]*)$/.exec(text) ?? [];
  return Number(number ?? 0) * (SCALES[unit] ?? 0);
}

const GOOD = /^(Running|Ready|Active|Bound|Succeeded|Completed?|Available|True|Healthy|Normal|Upgraded)$/;
const BAD = /(Error|Err[A-Z]|BackOff|Failed|NotReady|OOMKilled|Evicted|Lost|Invalid|Unhealthy|^Warning$|DeadlineExceeded|Unschedulable)/;

/** The colour class of a status; empty if it is neutral. */
export function tone(text) {
  if (BAD.test(text)) return 'bad';
  if (GOOD.test(text.split(',')[0]) && !/SchedulingDisabled|not ready/.test(text)) return 'good';
  return /^(Pending|Terminating|Unknown|ContainerCreating|PodInitializing|Init:|Released|Suspended|Distributing|Staging|Staged|Upgrading|Offline|Unsupported|Ready,|Running,)/.test(text) ? 'wait' : '';
}

const collator = new Intl.Collator('en', { numeric: true });

/** Rows that contain every word of the filter, in the order of a column. */
export function arrange(rows, columns, { filter = '', by = -1, down = false, namespaced = false }, now) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const has = (row) => {
    const { name = '', namespace = '', labels = {} } = row.object?.metadata ?? {};
    const labelled = Object.entries(labels).map(([key, value]) => `${key}=${value}`);
    const all = [...row.cells, name, namespace, ...labelled].join(' ').toLowerCase();
    return words.every((word) => all.includes(word));
  };
  const found = words.length ? rows.filter(has) : [...rows];
  const home = ({ object }) => (namespaced ? `${object?.metadata?.namespace ?? ''}/` : '') + (object?.metadata?.name ?? '');
  if (by < 0) return found.sort((a, b) => collator.compare(home(a), home(b)));
  const column = columns[by];
  const isTime = /^(Age|Last )/.test(column.name);
  const born = (row) => Date.parse(row.object?.metadata?.creationTimestamp ?? '') || 0;
  const value = (row) => {
    if (column.name === 'Age') return now - born(row);
    const told = isTime ? seconds(String(row.cells[by])) : NaN;
    return Number.isNaN(told) ? String(row.cells[by] ?? '') : told * 1000 + now - row.at;
  };
  const keyed = found.map((row) => [value(row), row]);
  const order = ([a], [b]) => (typeof a === 'number' && typeof b === 'number' ? a - b : collator.compare(a, b));
  keyed.sort((a, b) => (down ? order(b, a) : order(a, b)));
  return keyed.map(([, row]) => row);
}

/** Removes `managedFields` from a manifest. */
export function withoutManagedFields(yaml) {
  return yaml.replace(/^ {2}managedFields:.*\n(?: {2}- .*\n| {3,}.*\n)*/m, '');
}

/** An object's YAML without its status and resourceVersion. */
export function essence(yaml) {
  return withoutManagedFields(yaml).replace(/^status:.*\n(?:[ -].*\n?)*/m, '').replace(/^ {2}(resourceVersion|generation): .*\n/gm, '');
}

/** The Deployment's pod template as recorded in an old ReplicaSet. */
export function template(replicaSet) {
  const wanted = structuredClone(replicaSet.spec.template);
  delete wanted.metadata?.labels?.['pod-template-hash'];
  return wanted;
}
