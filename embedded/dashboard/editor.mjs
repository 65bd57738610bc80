// The YAML editor. The server parses and renders the YAML, so errors are the API's own.

import { place, refusal, send, session, text } from './api.mjs';
import { action, forbid, h, toast } from './dom.mjs';
import { essence, withoutManagedFields } from './text.mjs';

const YAML = 'application/yaml';
const VERSION = /^ {2}resourceVersion: ['"]?(\d+)['"]?$/m;

export class Editor {
  constructor(kind, { namespace, name }) {
    this.path = place(kind, namespace, name);
    this.says = h('p', { class: 'says', role: 'status' });
    this.text = h('textarea', { class: 'code', spellcheck: 'false', 'aria-label': 'YAML', oninput: () => this.#state() });
    this.save = action('Save', () => this.#save(), { class: 'primary' });
    this.element = h('div', { class: 'editor' }, this.text,
      h('div', { class: 'bar' }, this.save, action('Reload', () => this.#read()), this.says));
    refusal('update', kind, namespace, name).then((why) => {
      this.text.readOnly = Boolean(why);
      forbid(this.save, why);
    });
  }

  /** Restores the unsaved draft, for example after the session expired. */
  start() {
    const { draft } = session;
    if (draft?.path !== this.path) {
      this.#read().catch((error) => this.#tell(error));
      return;
    }
    session.draft = null;
    Object.assign(this, { original: draft.original, version: draft.version });
    this.text.value = draft.text;
    this.#state();
  }

  stop() {
    const { path, original, version, text: { value } } = this;
    if (original !== undefined && this.isChanged) session.draft = { path, original, version, text: value };
  }

  get isChanged() {
    return this.text.value !== this.original;
  }

  /** Called when the object changes. Reloads the text unless the user has edited it. */
  update({ metadata }) {
    if (!this.version || this.version === metadata.resourceVersion) return;
    this.version = metadata.resourceVersion;
    if (!this.isChanged) this.#follow().catch((error) => this.#tell(error));
  }

  async #follow() {
    const yaml = await text(this.path, { accept: YAML });
    // The user may have started editing during the request.
    if (!this.isChanged) this.#show(yaml);
  }

  #state() {
    this.says.className = 'says';
    this.says.textContent = this.isChanged ? 'Not saved yet.' : '';
  }

  #show(yaml) {
    const { scrollTop } = this.text;
    this.original = withoutManagedFields(yaml);
    this.version = yaml.match(VERSION)?.[1] ?? '';
    this.text.value = this.original;
    this.text.scrollTop = scrollTop;
    this.#state();
  }

  async #read() {
    this.#show(await text(this.path, { accept: YAML }));
  }

  /** A change of only the status is not a conflict, because controllers update it constantly. */
  async #put(yaml) {
    const put = async (body) => (await send(`${this.path}?fieldManager=dashboard`, { method: 'PUT', type: YAML, accept: YAML, body })).text();
    try {
      return await put(yaml);
    } catch (error) {
      if (error.reason !== 'Conflict') throw error;
      const now = withoutManagedFields(await text(this.path, { accept: YAML }));
      if (essence(now) !== essence(this.original)) throw error;
      return put(yaml.replace(VERSION, now.match(VERSION)[0]));
    }
  }

  async #save() {
    try {
      this.#show(await this.#put(this.text.value));
      toast('Saved');
    } catch (error) {
      this.#tell(error);
    }
  }

  #tell(error) {
    this.says.className = 'says bad';
    this.says.textContent = error.message;
  }
}
