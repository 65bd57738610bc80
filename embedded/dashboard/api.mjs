// Requests to the API. The token lives in the page's session storage and goes out as a header: there is no cookie that
// another site could use.

const KEY = 'rk-token';
const BEARER = 'base64url.bearer.authorization.k8s.io.';
export const TABLE = 'application/json;as=Table;v=v1;g=meta.k8s.io,application/json';

export const session = {
  /** An unsaved draft from a closed page: `{ path, text, … }`. It is kept in memory only. */
  draft: null,
  get token() { return sessionStorage.getItem(KEY) ?? ''; },
  set token(token) { token ? sessionStorage.setItem(KEY, token) : sessionStorage.removeItem(KEY); },
};

/** An error response of the API, with its message and causes. */
export class ApiError extends Error {
  constructor(code, status) {
    super(status?.message || `the server responded with HTTP ${code}`);
    this.code = code;
    this.reason = status?.reason ?? '';
    this.causes = status?.details?.causes ?? [];
  }
}

/** Clock skew below this many milliseconds is ignored, because responses take time to arrive. */
const EQUAL = 30_000;
let ahead = 0;

/** The server's current time. Ages use it, because either clock may be wrong by years. */
export const clock = () => Date.now() + ahead;

function compare(date) {
  const difference = Date.parse(date ?? '') - Date.now();
  if (!Number.isNaN(difference)) ahead = Math.abs(difference) > EQUAL ? difference : 0;
}

/** Sends a request and resolves when the response headers arrive. */
export async function send(path, { method = 'GET', body, type = 'application/json', accept = 'application/json', signal } = {}) {
  const headers = { Accept: accept };
  if (session.token) headers.Authorization = `Bearer ${session.token}`;
  if (body !== undefined) headers['Content-Type'] = type;
  const payload = body === undefined || typeof body === 'string' ? body : JSON.stringify(body);
  let response;
  try {
    response = await fetch(path, { method, headers, body: payload, signal, credentials: 'same-origin', cache: 'no-store' });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Error('The server cannot be reached.', { cause: error });
  }
  compare(response.headers.get('date'));
  if (response.ok) return response;
  const text = await response.text();
  let status = null;
  try {
    status = JSON.parse(text);
  } catch {
    status = { message: text.slice(0, 500) };
  }
  if (response.status === 401) dispatchEvent(new Event('signed-out'));
  throw new ApiError(response.status, status);
}

export const json = async (path, options) => (await send(path, options)).json();
export const text = async (path, options) => (await send(path, options)).text();

/** The URL path of a collection, object or subresource. `group` is empty for the core group. */
export function place({ group, version, plural, namespaced }, namespace = '', name = '', part = '') {
  const parts = group ? ['apis', group, version] : ['api', version];
  if (namespaced && namespace) parts.push('namespaces', namespace);
  parts.push(plural);
  if (name) parts.push(name);
  if (part) parts.push(part);
  return `/${parts.map(encodeURIComponent).join('/')}`;
}

export function query(parameters) {
  const wanted = Object.entries(parameters).flatMap(([key, value]) =>
    [value].flat().filter((one) => one !== undefined && one !== '' && one !== false).map((one) => [key, String(one)]));
  return wanted.length ? `?${new URLSearchParams(wanted)}` : '';
}

/** Escapes a value for a field selector. The names of RBAC objects can contain the selector's operators. */
export const escapeFieldValue = (value) => value.replace(/[\\,=]/g, '\\$&');

/** A browser cannot put headers on a WebSocket: the token travels as a subprotocol, in base64url without padding. */
export function bearerProtocol(token) {
  const bytes = new TextEncoder().encode(token);
  const base64 = btoa(String.fromCharCode(...bytes));
  return BEARER + base64.replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
}

export function socket(path, protocol) {
  const protocols = session.token ? [protocol, bearerProtocol(session.token)] : [protocol];
  const opened = new WebSocket(`wss://${location.host}${path}`, protocols);
  opened.binaryType = 'arraybuffer';
  return opened;
}

const answers = new Map();

/** Why RBAC denies an action; empty if it is allowed. The result is cached briefly, because permissions change. */
export function refusal(verb, { group, plural }, namespace = '', name = '', subresource = '') {
  const attributes = { verb, group, resource: plural, subresource, namespace, name };
  const key = JSON.stringify([session.token, attributes]);
  const known = answers.get(key);
  if (known && Date.now() - known.at < 60_000) return known.answer;
  const body = {
    apiVersion: 'authorization.k8s.io/v1', kind: 'SelfSubjectAccessReview', spec: { resourceAttributes: attributes },
  };
  const answer = json('/apis/authorization.k8s.io/v1/selfsubjectaccessreviews', { method: 'POST', body }).then(
    ({ status }) => {
      if (status.allowed) return '';
      const what = subresource ? `${plural}/${subresource}` : plural;
      return `You do not have permission to ${verb} ${what}${namespace ? ` in ${namespace}` : ''}.${status.reason ? ` ${status.reason}` : ''}`;
    },
    // If the access review fails, allow the attempt: the server still authorizes it.
    () => { answers.delete(key); return ''; },
  );
  // Bound the cache, because a user may open many objects in a day.
  if (answers.size > 1000) answers.clear();
  answers.set(key, { at: Date.now(), answer });
  return answer;
}
