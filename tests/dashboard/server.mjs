// An API server, as far as the dashboard asks one: discovery, rights, tables, and watches that end when it does.

const failure = (code, message) => Response.json({ kind: 'Status', status: 'Failure', code, message }, { status: code });
const COLUMNS = ['Name', 'Status', 'Age'].map((name) => ({ name, type: 'string', priority: 0 }));
const SERVED = [['', 'pods', 'Pod', true], ['', 'nodes', 'Node', false], ['', 'namespaces', 'Namespace', false], ['', 'events', 'Event', true]];

/** A custom kind without printer columns has only a name and an age. */
const isPlain = (plural) => plural === 'databases';

function columns(plural) {
  if (isPlain(plural)) return [COLUMNS[0], COLUMNS[2]];
  return plural === 'pods' ? [...COLUMNS, { name: 'Node', type: 'string', priority: 1 }] : COLUMNS;
}

/** `include` is the `includeObject` parameter. */
function tableRow(plural, { cells, object }, include) {
  const all = { Name: cells[0], Status: cells[1], Age: cells[2], Node: object.spec?.nodeName ?? '<none>' };
  return { cells: columns(plural).map(({ name }) => all[name]), object: include === 'Object' ? object : { metadata: object.metadata } };
}

/** Whether an object matches a field selector. Throws if the selector is invalid. */
function matches(object, selector) {
  return (selector?.match(/(?:\\.|[^,])+/g) ?? []).every((term) => {
    const [, path, operator, value] = /^([\w.]+)(!?=)((?:\\.|[^=\\])*)$/.exec(term);
    const actual = path.split('.').reduce((parent, key) => parent?.[key], object) ?? '';

    return (actual === value.replace(/\\(.)/g, '$1')) === (operator === '=');
  });
}

let servers = 0;

export class Server {
  isUp = true;
  /** @type {(verb: string, plural: string, namespace: string) => boolean} RBAC. It allows everything by default. */
  may = () => true;
  /** Each server has its own token, because the dashboard caches access reviews by token. */
  token = `secret-${servers += 1}`;
  username = 'jane';
  /** @type {Record<string, object>} Usage history by duration. Other durations get `history`. */
  histories = {};
  /** What nodes remember. */
  history = { nodes: [] };
  /** @type {{ nodes: object[], pods: object[] }} The current usage. */
  metrics = { nodes: [], pods: [] };
  /** Logs, by pod and container. */
  logs = {};
  #served = [...SERVED];
  #objects = new Map();
  #watches = new Set();
  isBehindProxy = false;
  #version = 1;

  constructor() {
    globalThis.fetch = (path, options) => this.#answer(path, options);
  }

  /** One more kind, as a definition brings it. */
  serve(kind) { this.#served.push(kind); }

  /** Everybody who watches hears of it; who cannot be reached does not. */
  put(plural, name, status, namespace = '', more = {}) {
    this.#version += 1;
    const creationTimestamp = '2026-01-02T03:04:05Z';
    const metadata = { name, namespace, creationTimestamp, uid: `${plural}/${namespace}/${name}`, resourceVersion: String(this.#version), ...more.metadata };
    const row = { cells: [name, status, ''], object: { ...more, metadata } };
    this.#objects.set(metadata.uid, { plural, namespace, row, version: this.#version });
    for (const watch of this.#watches) {
      if (watch.plural === plural && (!watch.namespace || watch.namespace === namespace)) watch.tell(row);
    }
  }

  take(plural, name, namespace = '') {
    const uid = `${plural}/${namespace}/${name}`;
    const { row } = this.#objects.get(uid);
    this.#objects.delete(uid);
    for (const watch of this.#watches) if (watch.plural === plural) watch.tell(row, 'DELETED');
  }

  /** Stops with all connections. */
  stop() {
    this.isUp = false;
    for (const watch of this.#watches) watch.end();
    this.#watches.clear();
  }

  async #answer(path, { method, headers, body, signal }) {
    signal?.throwIfAborted();
    if (!this.isUp) throw new TypeError('fetch failed');
    const { pathname, searchParams } = new URL(path, 'https://server');
    if (pathname === '/icon.svg') return new Response(null, { headers: this.isBehindProxy ? { 'rk-behind-proxy': 'true' } : {} });
    const isKnown = headers.Authorization === `Bearer ${this.token}`;
    if (pathname.endsWith('/selfsubjectreviews')) return Response.json({ status: { userInfo: { username: isKnown ? this.username : 'system:anonymous' } } });
    if (!isKnown) return failure(401, 'Unauthorized');
    if (method === 'POST' && pathname.endsWith('/selfsubjectaccessreviews')) {
      const { verb, resource, namespace } = JSON.parse(body).spec.resourceAttributes;
      return Response.json({ status: { allowed: this.may(verb, resource, namespace) } });
    }
    if (pathname === '/version') return Response.json({ gitVersion: 'v1.37.0' });
    if (pathname === '/api' || pathname === '/apis') return this.#discovery(pathname === '/api');
    const [, scope = ''] = /\/namespaces\/([^/]+)/.exec(pathname) ?? [];
    if (pathname.startsWith('/apis/metrics.k8s.io/') && !this.may('list', 'metrics', scope)) return failure(403, 'metrics are forbidden');
    if (searchParams.has('history')) return Response.json(this.histories[searchParams.get('history')] ?? this.history);
    const one = /^\/api\/v1\/namespaces\/([^/]+)\/pods\/([^/]+)(?:\/(log|eviction))?$/.exec(pathname);
    if (one) return this.#pod(method, one.slice(1), searchParams);
    const [, measured] = /^\/apis\/metrics\.k8s\.io\/.*\/(nodes|pods)$/.exec(pathname) ?? [];
    if (measured) return Response.json({ items: this.metrics[measured] });
    const [, namespace = '', plural, name] = /^\/(?:api|apis\/[^/]+)\/v1\/(?:namespaces\/([^/]+)\/)?([a-z]+)(?:\/([^/]+))?$/.exec(pathname) ?? [];
    if (!plural) return failure(404, 'the server could not find the requested resource');
    if (name) return this.#get(plural, namespace, name);
    if (!this.may('list', plural, namespace)) return failure(403, `${plural} is forbidden: User "jane" cannot list resource "${plural}"`);
    if (pathname.startsWith('/apis/') && !this.#served.some((kind) => kind[1] === plural)) return failure(404, 'the server could not find the requested resource');
    const table = headers.Accept.includes('as=Table') && (searchParams.get('includeObject') ?? 'Metadata');
    const selector = searchParams.get('fieldSelector');
    if (searchParams.has('watch')) return this.#watch(plural, namespace, Number(searchParams.get('resourceVersion')), signal, table, selector);
    return this.#list(plural, namespace, table, Number(searchParams.get('continue')), selector);
  }

  #discovery(isCore) {
    const groups = [...new Set(this.#served.map(([group]) => group))].filter((group) => !group === isCore);
    const resources = (name) => this.#served.filter(([group]) => group === name).map(([, resource, kind, namespaced]) => (
      { resource, responseKind: { kind }, scope: namespaced ? 'Namespaced' : 'Cluster', verbs: ['get', 'list', 'watch', 'create', 'delete'] }));
    return Response.json({ items: groups.map((name) => ({ metadata: { name }, versions: [{ version: 'v1', resources: resources(name) }] })) });
  }

  #get(plural, namespace, name) {
    if (!this.may('get', plural, plural === 'namespaces' ? name : namespace)) return failure(403, `${plural} "${name}" is forbidden`);
    const known = this.#objects.get(`${plural}/${namespace}/${name}`);
    return known ? Response.json(known.row.object) : failure(404, `${plural} "${name}" not found`);
  }

  /** Budgets that allow no eviction now. */
  budget = 0;

  #pod(method, [namespace, name, part], asked) {
    if (part === 'log') return new Response(this.logs[`${name}/${asked.get('container')}${asked.has('previous') ? '/previous' : ''}`] ?? '');
    if (part === 'eviction' && this.budget > 0) {
      this.budget -= 1;
      return failure(429, 'Cannot evict pod as it would violate the pod\'s disruption budget.');
    }
    const known = this.#objects.get(`pods/${namespace}/${name}`);
    if (!part && method === 'GET') return known ? Response.json(known.row.object) : failure(404, `pods "${name}" not found`);
    if (part !== 'eviction' && method !== 'DELETE') return failure(405, 'no such method');
    this.take('pods', name, namespace);
    return Response.json({ kind: 'Status', status: 'Success' });
  }

  #rows(plural, namespace, since = 0) {
    const found = [...this.#objects.values()].filter((one) => one.plural === plural && (!namespace || one.namespace === namespace));
    return found.filter(({ version }) => version > since).map(({ row }) => row);
  }

  /** What the server's clock shows; that of the browser if it is not set. */
  time = undefined;

  /** How many rows one answer has, and how often no further ones come. */
  page = Infinity;
  breaks = 0;

  #list(plural, namespace, table, from, selector) {
    if (from && this.breaks > 0) {
      this.breaks -= 1;
      throw new TypeError('terminated');
    }
    const headers = { date: new Date(this.time ?? Date.now()).toUTCString() };
    const all = this.#rows(plural, namespace).filter(({ object }) => matches(object, selector));
    const next = from + this.page;
    const metadata = { resourceVersion: String(this.#version), ...(next < all.length ? { continue: String(next) } : {}) };
    const rows = all.slice(from, next);
    if (!table) return Response.json({ kind: 'List', metadata, items: rows.map(({ object }) => object) });
    return Response.json({ kind: 'Table', metadata, columnDefinitions: columns(plural), rows: rows.map((row) => tableRow(plural, row, table)) }, { headers });
  }

  /** What has changed since, and what changes. */
  #watch(plural, namespace, since, signal, table, selector) {
    const watch = { plural, namespace };
    const body = new ReadableStream({
      start: (stream) => {
        watch.tell = (row, type = 'MODIFIED') => matches(row.object, selector) && stream.enqueue(new TextEncoder().encode(`${JSON.stringify({ type, object: table ? { kind: 'Table', rows: [tableRow(plural, row, table)] } : row.object })}\n`));
        watch.end = () => stream.error(new TypeError('terminated'));
        this.#watches.add(watch);
        for (const row of this.#rows(plural, namespace, since)) watch.tell(row);
        signal.addEventListener('abort', () => this.#watches.delete(watch) && stream.error(signal.reason));
      },
      cancel: () => { this.#watches.delete(watch); },
    });
    return new Response(body);
  }
}
