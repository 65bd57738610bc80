// Lists objects, then watches them from the list's resourceVersion, and reconnects when the connection is lost.

import { ApiError, clock, json, query, send, TABLE } from './api.mjs';

const PAGE = 500;
/** Status codes that are not retried. */
const FINAL = new Set([400, 401, 403, 404, 405]);
/** The server sends a bookmark about once a minute: a connection that brings none is dead, whatever the browser thinks. */
const SILENCE = 150_000;

/** Splits chunks of text into whole lines; what is left waits for the next chunk. */
export class Lines {
  #rest = '';

  push(chunk) {
    const lines = (this.#rest + chunk).split('\n');
    this.#rest = lines.pop();
    return lines;
  }

  end() {
    const rest = this.#rest;
    this.#rest = '';
    return rest;
  }
}

/** How long to wait before the next attempt, in milliseconds; `random` is from 0 to 1. */
export function pause(failures, random) {
  return Math.min(8000, 500 * 2 ** Math.min(failures, 10)) * (0.75 + random / 2);
}

/** Rows by key, as lists and events leave them. Pure: no request is made here. */
export class Rows {
  columns = [];
  version = '';
  rows = new Map();
  /** Whether further pages are on their way. */
  more = false;

  static key = ({ metadata }) => metadata?.uid || `${metadata?.namespace ?? ''}/${metadata?.name}`;

  /** Adds the content of a list or an event: a Table or a plain object. */
  #each(object, at, act) {
    if (object.kind !== 'Table') return act({ cells: [], object, at });
    if (object.columnDefinitions?.length) this.columns = object.columnDefinitions;
    for (const row of object.rows ?? []) act({ ...row, at });
  }

  page(list, at) {
    if (list.kind === 'Table') this.#each(list, at, (row) => this.rows.set(Rows.key(row.object), row));
    else for (const object of list.items ?? []) this.rows.set(Rows.key(object), { cells: [], object, at });
    this.version = list.metadata?.resourceVersion ?? '';
    this.more = Boolean(list.metadata?.continue);
  }

  /** Applies a watch event and returns whether anything visible changed. */
  event({ type, object }, at) {
    if (type === 'ERROR') throw new ApiError(object.code ?? 500, object);
    let changed = false;
    if (object.kind === 'Table' && object.metadata?.resourceVersion) this.version = object.metadata.resourceVersion;
    this.#each(object, at, (row) => {
      this.version = row.object?.metadata?.resourceVersion || this.version;
      if (type === 'BOOKMARK') return;
      changed = true;
      if (type === 'DELETED') this.rows.delete(Rows.key(row.object));
      else this.rows.set(Rows.key(row.object), row);
    });
    return changed;
  }
}

/** Watches `path`. `changed(rows, error)` is called at most once per frame; `error` is the current failure, if any. */
export class Watch {
  #abort = new AbortController();
  #changed;
  #frame = 0;
  #state = new Rows();
  #error = null;

  constructor(path, changed, { table = true, parameters = {} } = {}) {
    this.path = path;
    this.accept = table ? TABLE : 'application/json';
    this.parameters = parameters;
    this.#changed = changed;
    this.#run();
  }

  stop() {
    this.#abort.abort();
    cancelAnimationFrame(this.#frame);
  }

  #tell(error = null) {
    this.#error = error;
    this.#frame ||= requestAnimationFrame(() => {
      this.#frame = 0;
      if (!this.#abort.signal.aborted) this.#changed(this.#state, this.#error);
    });
  }

  async #run() {
    const { signal } = this.#abort;
    for (let failures = 0; !signal.aborted;) {
      const began = Date.now();
      try {
        // A list that failed between two pages has a resourceVersion but only some of the rows.
        if (!this.#state.version || this.#state.more) await this.#list(signal);
        await this.#follow(signal);
        failures = Date.now() - began > 5000 ? 0 : failures + 1;
      } catch (error) {
        if (signal.aborted) return;
        // The resourceVersion has been compacted.
        if (error.code === 410) this.#state.version = '';
        else this.#tell(error);
        if (FINAL.has(error.code)) return;
        failures = Date.now() - began > 5000 ? 1 : failures + 1;
      }
      if (failures) await rest(pause(failures - 1, Math.random()), signal);
    }
  }

  async #list(signal) {
    const fresh = new Rows();
    const isFirst = this.#state.rows.size === 0;
    let next = '';
    do {
      const asked = query({ ...this.parameters, limit: PAGE, continue: next });
      const list = await json(this.path + asked, { accept: this.accept, signal });
      fresh.page(list, clock());
      next = list.metadata?.continue ?? '';
      // Show the first page while the others load. A relist replaces the old rows only when it is complete.
      if (isFirst || !next) {
        this.#state = fresh;
        this.#tell();
      }
    } while (next);
  }

  async #follow(signal) {
    const asked = query({
      ...this.parameters, watch: 1, allowWatchBookmarks: true, resourceVersion: this.#state.version,
    });
    const response = await send(this.path + asked, { accept: this.accept, signal });
    if (this.#error) this.#tell();
    const lines = new Lines();
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let timer = 0;
    let give = () => {};
    // The browser does not close connections of a network that is gone.
    const moved = () => give('The network has changed.');
    for (const name of ['offline', 'online']) addEventListener(name, moved);
    try {
      for (;;) {
        const trouble = new Promise((_, fail) => {
          give = (why) => fail(new Error(why));
          timer = setTimeout(give, SILENCE, 'The server stopped responding.');
        });
        const next = reader.read().catch((cause) => { throw new Error('The connection was lost.', { cause }); });
        const { done, value } = await Promise.race([next, trouble]);
        clearTimeout(timer);
        if (done) return;
        let changed = false;
        for (const line of lines.push(value)) changed = (line && this.#state.event(JSON.parse(line), clock())) || changed;
        if (changed) this.#tell();
      }
    } finally {
      clearTimeout(timer);
      for (const name of ['offline', 'online']) removeEventListener(name, moved);
      reader.cancel().catch(() => {});
    }
  }
}

/** Waits, but returns early when the browser comes back online. */
export function rest(milliseconds, signal = new AbortController().signal) {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      removeEventListener('online', done);
      signal.removeEventListener('abort', done);
      resolve();
    };
    const timer = setTimeout(done, milliseconds);
    addEventListener('online', done);
    signal.addEventListener('abort', done);
  });
}
